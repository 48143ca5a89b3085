//! Leaving: an edge or relay asks the control plane to remove it, with its own identity. The call has end-to-end TLS,
//! so a relay can pass it on, but can neither make it up nor confirm it.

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

/// The first wait when no endpoint could be reached. It doubles each time.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(2);
/// A machine that shuts down has little time, so one silent endpoint may not take all of it.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks the endpoints in turn until one has removed this node, or until `within` is over. Returns the name that the
/// node had.
///
/// # Errors
/// [`EnrolError::Rejected`] if the control plane rejects, and [`EnrolError::Nowhere`] if it was not reached. Reading
/// files can fail, too.
pub async fn leave(
    layout: &Layout,
    identity: &TlsIdentity,
    endpoints: &[HostPort],
    clock: &dyn Clock,
    within: Duration,
) -> Result<String, EnrolError> {
    let judge =
        AnyControlNode { cluster: layout.certificate()?.identity.cluster(), peers: Peers::read(&layout.peers)? };
    let tls = ClientTls::load(identity, Expect::AcceptedBy(Arc::new(judge)))?.for_node_calls();
    let end = clock.monotonic().saturating_add(within);
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
    loop {
        let mut attempts = Vec::new();
        for endpoint in endpoints {
            let mut client = EnrolClient::new(tls.channel(endpoint));
            match timeout(clock, ATTEMPT_TIMEOUT.min(within), await_response(clock, client.leave(LeaveRequest {})))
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
        if clock.monotonic() + pause >= end {
            return Err(EnrolError::Nowhere { what: "leaving the cluster", attempts: attempts.join("; ") });
        }
        clock.sleep(pause).await;
    }
}

/// Accepts the control nodes of a cluster. The edge may be running and hold its copy of the registry, so this goes by
/// certificates.
struct AnyControlNode {
    cluster: ClusterId,
    peers: Peers,
}

impl ServerCheck for AnyControlNode {
    fn check_server(&self, server: &PeerCertificate, expired: bool) -> Result<(), String> {
        let node = server.identity.node().filter(|_| server.identity.cluster() == self.cluster && server.may_control());
        let node = node.ok_or("the server is not a control node of this cluster")?;
        if expired && self.peers.find(node).is_none_or(|peer| !server.continues(&peer.public_key)) {
            return Err(format!("the certificate of node {node} has expired, or its CA is not trusted here"));
        }
        Ok(())
    }
}
