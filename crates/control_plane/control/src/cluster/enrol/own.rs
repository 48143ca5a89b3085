//! Renews this node's own certificate. The node issues the certificate itself if it can, and otherwise requests it from
//! another control node.

use std::sync::{Arc, atomic::Ordering};

use ::enrol::{EnrolError, KeyHolder, KeyReplacement, Layout, Peers, Reload, Remote, Renewal, Renewed, Source, Trust};
use futures::future::BoxFuture;
use runtime::{
    config::ControlConfig,
    health::Readiness,
    tls::{Endorsements, ServerTls, TlsIdentity},
};
use state::record::NodeRole;
use tonic::transport::Channel;

use super::{
    authority, node_keys,
    registry::{certificate_request, control_nodes},
};
use crate::{core::Core, error::ApiError};

/// Sets up the renewal of this node's certificate, for its server and for its calls to other nodes. `peers_at_join`
/// lists the control nodes that it knew when it joined.
pub(crate) fn set_up_renewal(
    core: &Arc<Core>,
    config: &ControlConfig,
    identity: TlsIdentity,
    server_tls: ServerTls,
    peers_at_join: Peers,
    readiness: Readiness,
) -> Renewal {
    let source_core = core.clone();
    let others = Remote::over(move || open_peer_channels(&source_core, &peers_at_join), core.clock.clone());

    let transport = core.transport.clone();
    let users: Vec<Reload> = vec![
        Box::new(move |identity| server_tls.reload(identity)),
        Box::new(move |_| {
            transport.reload();
            Ok(())
        }),
    ];

    Renewal {
        layout: Layout::control(config),
        identity: identity.clone(),
        name: config.node.name.clone(),
        names: config.certificate_names(),
        readiness,
        clock: core.clock.clone(),
        entropy: core.entropy.clone(),
        source: Arc::new(CertificateSource { core: core.clone(), layout: Layout::control(config), others }),
        users,
        trust: Some(Box::new(trust_reader(core.clone(), identity))),
        offload: |work| drop(tokio::task::spawn_blocking(work)),
        doubted: Arc::default(),
        replacement: Some(KeyReplacement {
            keys: core.node_keys.clone(),
            holder: Box::new(OwnKeyHolder(core.clone())),
        }),
    }
}

/// Returns the address of each other known control node, with a channel to it.
fn open_peer_channels(core: &Core, peers_at_join: &Peers) -> Vec<(String, Channel)> {
    let mut known = Vec::new();
    let registered = control_nodes(&core.consensus.local_state()).unwrap_or_default();
    known.extend(registered.into_iter().map(|node| (types::NodeId::new(node.node), node.address)));
    known.extend(peers_at_join.0.iter().map(|peer| (peer.node, peer.address.clone())));

    known.retain(|(node, address)| *node != core.node && !address.is_empty());
    known.sort_unstable();
    known.dedup();

    let channel = |(node, address): (_, String)| Some((address.clone(), core.transport.channel(node, &address).ok()?));
    known.into_iter().filter_map(channel).collect()
}

/// Returns a function that reads the trusted CAs from this node's state. If the current CA issued this node's
/// certificate and the registry has not recorded that, the function also flags it for reporting.
fn trust_reader(core: Arc<Core>, identity: TlsIdentity) -> impl Fn() -> Option<Trust> {
    move || {
        let state = core.consensus.local_state();
        let record = state.trust().ok().flatten()?;
        let trust = Trust::from_record(&record, core.now());

        let recorded = state.certified_by(core.node).unwrap_or(record.issuing);
        if recorded < record.issuing && trust.has_issued(&identity).unwrap_or(false) {
            core.enrolment.certified_by.store(record.issuing, Ordering::Relaxed);
        }
        Some(trust)
    }
}

struct OwnKeyHolder(Arc<Core>);

impl KeyHolder for OwnKeyHolder {
    /// Returns `None` during startup, when the node is still replaying old log entries and its state is out of date.
    fn read_state(&self) -> Option<state::Propagated> {
        self.0.is_open().then(|| self.0.consensus.local_state().propagated().clone())
    }

    fn use_envelope_key(&self, key: seal::NodeKeyPair) {
        *self.0.enrolment.envelope_key.lock() = Arc::new(key);
    }

    fn make_signing_key(&self) -> Option<zeroize::Zeroizing<Vec<u8>>> {
        let key = feed::SigningKey::generate(&*self.0.entropy);
        let bytes = key.to_file_bytes();
        self.0.publisher.signers().add(key);
        Some(bytes)
    }
}

struct CertificateSource {
    core: Arc<Core>,
    layout: Layout,
    others: Remote,
}

impl CertificateSource {
    /// Issues the certificate locally, if this node can decrypt the CA key. This lets a cluster restart after all of
    /// its certificates have expired.
    fn issue_locally(&self, request: &[u8], endorsements: Endorsements) -> Result<Vec<Vec<u8>>, ApiError> {
        let core = &*self.core;
        let request = certificate_request(request)?;
        let state = core.consensus.local_state();

        let certificates = authority::certify(
            core,
            &state,
            core.node,
            NodeRole::Control,
            &request.public_key,
            endorsements,
            &request.names,
        )?;
        Ok(certificates.chain.iter().map(|der| der.to_vec()).collect())
    }
}

impl Source for CertificateSource {
    fn agreed_time(&self) -> Option<types::UnixMillis> {
        Some(self.core.now())
    }

    fn register_keys(&self, envelope_key: Vec<u8>) -> BoxFuture<'_, Result<(), EnrolError>> {
        Box::pin(async move {
            let registered = node_keys::register_own(&self.core, self.layout.certificate()?, envelope_key).await;
            registered.map_err(|error| EnrolError::Rejected {
                endpoint: self.core.advertised.clone(),
                message: error.into_public().message,
            })
        })
    }

    fn renew(&self, request: Vec<u8>, endorsements: Endorsements) -> BoxFuture<'_, Result<Renewed, EnrolError>> {
        Box::pin(async move {
            match self.issue_locally(&request, endorsements.clone()) {
                Ok(certificates) => Ok(Renewed { certificates, ..Renewed::default() }),
                Err(error) => {
                    tracing::info!(
                        reason = error.message,
                        "this node cannot renew its own certificate; trying the other control nodes"
                    );
                    self.others.renew(request, endorsements).await
                }
            }
        })
    }
}
