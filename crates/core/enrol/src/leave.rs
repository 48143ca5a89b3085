//! Leaving: an edge or relay requests its own removal, using its node identity. TLS is end to end, so a relay can
//! forward the request but cannot forge it or the response.

use std::{sync::Arc, time::Duration};

use runtime::{
    config::HostPort,
    tls::{ClientTls, Expect, PeerCertificate, ServerCheck, TlsIdentity},
};
use seams::{Clock, timeout};
use types::{Backoff, ClusterId};
use wire::internal::{LeaveRequest, enrol_client::EnrolClient};

use crate::{
    EnrolError, Layout, Peers,
    attempt::{AttemptError, await_response},
};

/// The initial retry delay when no endpoint can be reached. The delay doubles with each retry.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(2);
/// How long to wait for one endpoint. Short, because a machine that is shutting down needs time to try the others.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Tries the endpoints in order until one has removed this node or `time_limit` expires. Returns the node's name.
///
/// # Errors
/// [`EnrolError::Rejected`] if the control plane rejects, and [`EnrolError::Nowhere`] if it was not reached. Reading
/// files can fail, too.
pub async fn leave(
    layout: &Layout,
    identity: &TlsIdentity,
    endpoints: &[HostPort],
    clock: &dyn Clock,
    time_limit: Duration,
) -> Result<String, EnrolError> {
    let verifier =
        AnyControlNode { cluster: layout.certificate()?.identity.cluster(), peers: Peers::read(&layout.peers)? };
    let tls = ClientTls::load(identity, Expect::AcceptedBy(Arc::new(verifier)))?.for_node_calls();

    let deadline = clock.monotonic().saturating_add(time_limit);
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
    loop {
        let mut attempts = Vec::new();
        for endpoint in endpoints {
            let mut client = EnrolClient::new(tls.channel(endpoint));
            match timeout(clock, ATTEMPT_TIMEOUT.min(time_limit), await_response(clock, client.leave(LeaveRequest {})))
                .await
            {
                Some(Ok(reply)) => return Ok(reply.name),
                Some(Err(AttemptError::Rejected(_, message))) => {
                    return Err(EnrolError::Rejected { endpoint: endpoint.to_string(), message });
                }
                Some(Err(failed)) => attempts.push(failed.describe(endpoint)),
                None => attempts.push(format!("{endpoint}: timed out")),
            }
        }

        let pause = backoff.next_pause();
        if clock.monotonic() + pause >= deadline {
            return Err(EnrolError::Nowhere { what: "leaving the cluster", attempts: attempts.join("; ") });
        }
        clock.sleep(pause).await;
    }
}

/// Accepts any control node of the cluster, based on its certificate. The node registry cannot be checked: it is stored
/// in the replica, which a running edge may have open.
struct AnyControlNode {
    cluster: ClusterId,
    peers: Peers,
}

impl ServerCheck for AnyControlNode {
    fn check_server(&self, server: &PeerCertificate, expired: bool) -> Result<(), String> {
        let node = match server.identity.node() {
            Some(node) if server.identity.cluster() == self.cluster && server.may_control() => node,
            _ => return Err("the server is not a control node of this cluster".to_owned()),
        };

        if expired && self.peers.find(node).is_none_or(|peer| !server.continues(&peer.public_key)) {
            return Err(format!("the certificate of node {node} has expired, or its CA is not trusted here"));
        }
        Ok(())
    }
}
