//! Renews this node's own certificate. The node issues it itself, or asks another control node if it cannot.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

use ::enrol::{EnrolError, Layout, Peers, Reload, Remote, Renewal, Renewed, Source, Trust};
use futures::future::BoxFuture;
use runtime::{
    config::ControlConfig,
    health::Readiness,
    tls::{ServerTls, TlsIdentity},
};
use state::record::NodeRole;
use wire::PublicError;

use super::{
    authority,
    registry::{certificate_request, control_nodes},
};
use crate::core::Core;

/// Sets up the renewal of this node's certificate, for its server and for its calls to other nodes. `peers_at_join` lists the control nodes
/// that it knew when it joined.
pub(crate) fn set_up_renewal(
    core: &Arc<Core>,
    config: &ControlConfig,
    identity: TlsIdentity,
    server_tls: ServerTls,
    peers_at_join: Peers,
    readiness: Readiness,
) -> Renewal {
    let asking = core.clone();
    let others = Remote::over(
        move || {
            let mut known = Vec::new();
            let state = control_nodes(&asking.consensus.local_state()).unwrap_or_default();
            known.extend(state.into_iter().map(|node| (types::NodeId::new(node.node), node.address)));
            known.extend(peers_at_join.0.iter().map(|peer| (peer.node, peer.address.clone())));
            known.retain(|(node, address)| *node != asking.node && !address.is_empty());
            known.sort_unstable();
            known.dedup();
            let channel = |(node, address): (_, String)| Some((address.clone(), asking.transport.channel(node, &address).ok()?));
            known.into_iter().filter_map(channel).collect()
        },
        core.clock.clone(),
    );
    let calling = core.transport.clone();
    let users: Vec<Reload> = vec![
        Box::new(move |identity| server_tls.reload(identity)),
        Box::new(move |_| {
            calling.reload();
            Ok(())
        }),
    ];
    Renewal {
        layout: Layout::control(config),
        identity,
        name: config.node.name.clone(),
        names: config.certificate_names(),
        readiness,
        clock: core.clock.clone(),
        entropy: core.entropy.clone(),
        source: Arc::new(CertificateSource { core: core.clone(), others }),
        users,
        trust: Some(Box::new(trust_reader(core.clone(), config.tls.cert.clone()))),
        doubted: Arc::default(),
    }
}

/// Returns the certificate authorities (CAs) that this node's state names. If this node's certificate comes from the CA that issues now,
/// and the registry does not know it yet, this also remembers to report it.
fn trust_reader(core: Arc<Core>, certificate: PathBuf) -> impl Fn() -> Option<Trust> {
    move || {
        let state = core.consensus.local_state();
        let record = state.trust().ok().flatten()?;
        let trust = Trust::from_record(&record, core.now());
        let noted = state.certified_by(core.node).unwrap_or(record.issuing);
        if noted < record.issuing && trust.has_issued(&certificate).unwrap_or(false) {
            core.enrolment.certified_by.store(record.issuing, Ordering::Relaxed);
        }
        Some(trust)
    }
}

struct CertificateSource {
    core: Arc<Core>,
    others: Remote,
}

impl CertificateSource {
    /// Issues the certificate here, if this node can open the CA's key. So a cluster that was off until every certificate had expired can
    /// start again.
    fn issue_locally(&self, request: &[u8]) -> Result<Vec<Vec<u8>>, PublicError> {
        let core = &*self.core;
        let request = certificate_request(request)?;
        let state = core.consensus.local_state();
        let certificates = authority::certify(core, &state, (core.node, NodeRole::Control), &request.public_key, &request.names)?;
        Ok(certificates.iter().map(|der| der.to_vec()).collect())
    }
}

impl Source for CertificateSource {
    fn agreed_time(&self) -> Option<types::UnixMillis> {
        Some(self.core.now())
    }

    fn renew(&self, request: Vec<u8>) -> BoxFuture<'_, Result<Renewed, EnrolError>> {
        Box::pin(async move {
            match self.issue_locally(&request) {
                Ok(certificates) => Ok(Renewed { certificates, peers: None, trust: None }),
                Err(error) => {
                    tracing::info!(
                        reason = error.message,
                        "this node cannot renew its own certificate, so it is asking the other control nodes"
                    );
                    self.others.renew(request).await
                }
            }
        })
    }
}
