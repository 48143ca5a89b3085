//! Bootstraps a cluster by proposing its first log entry, and registers the nodes listed in this node's configuration.

use crate::{
    core::Core,
    error::{ApiError, IntoApi},
    keys::{NewKek, stored_recipient},
    request::call::own_call,
};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use ::enrol::BootstrapData;
use keeper::{KeeperError, KeyName};
use runtime::{
    config::{ControlConfig, Registered, RegisteredRole},
    tls::PeerCertificate,
};
use seal::{KekName, NodePublicKey, RootProvider, SealError, seal_authority};
use state::{
    CommandBody, FEATURE_LEVEL_MAX, InitCluster, NewNode, Principal,
    record::{AuthorityRecord, EnvelopeRecord, MemberKey, NodeRole, RecoveryRecord, SettingsRecord},
};
use types::{ClusterId, KekEpoch, NameError, NodeId, PrincipalName, TokenId};

/// Lists this node, followed by the nodes under `[[register]]`.
pub(crate) fn list_configured_nodes(
    config: &ControlConfig,
    certificate: &PeerCertificate,
    envelope_key: &NodePublicKey,
) -> Result<Vec<NewNode>, BootstrapError> {
    let own = NewNode {
        id: certificate.identity.node().unwrap_or_default(),
        name: config.node.name.clone(),
        role: NodeRole::Control,
        public_key: certificate.public_key.clone(),
        envelope_key: envelope_key.encode(),
        labels: BTreeMap::new(),
        address: Some(config.advertise().to_string()),
        feature_level: FEATURE_LEVEL_MAX,
    };

    let cluster = certificate.identity.cluster();
    let mut nodes = vec![own];
    for node in &config.register {
        nodes.push(load_configured_node(cluster, node)?);
    }
    Ok(nodes)
}

/// Reads the certificate and envelope key of a `[[register]]` entry.
fn load_configured_node(cluster: ClusterId, node: &Registered) -> Result<NewNode, BootstrapError> {
    let unreadable = |path: &Path, source: std::io::Error| BootstrapError::File { path: path.to_owned(), source };

    let certificate =
        PeerCertificate::read_pem(&node.certificate).map_err(|source| unreadable(&node.certificate, source))?;
    if certificate.identity.cluster() != cluster || certificate.identity.node() != Some(node.id) {
        return Err(BootstrapError::Certificate {
            path: node.certificate.clone(),
            names: certificate.identity.to_string(),
            node: node.id,
        });
    }

    let envelope_key = match node.envelope_key.as_deref() {
        Some(path) => std::fs::read(path).map_err(|source| unreadable(path, source))?,
        None => Vec::new(),
    };

    Ok(NewNode {
        id: node.id,
        name: node.name.clone(),
        role: match node.role {
            RegisteredRole::Edge => NodeRole::Edge,
            RegisteredRole::Relay => NodeRole::Relay,
        },
        public_key: certificate.public_key,
        envelope_key,
        labels: BTreeMap::new(),
        address: None,
        feature_level: FEATURE_LEVEL_MAX,
    })
}

/// The Raft log's directory, relative to the data directory.
pub(crate) const LOG_DIR: &str = "raft";
pub(crate) const FIRST_OPERATOR: &str = "first-operator";

/// A failure to bootstrap a cluster or register a node.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error("could not {what}: {message}")]
    Rejected {
        /// The purpose of the command, such as "bootstrap the cluster".
        what: &'static str,
        message: String,
    },
    #[error("cannot generate the initial keys")]
    Seal(#[from] SealError),
    #[error("cannot update this node's key file")]
    Keeper(#[from] KeeperError),
    #[error("cannot read {} (listed in [[register]])", path.display())]
    File {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error(
        "the log in {} is empty, and there is no `founding` file next to it. If this node was a member before, \
         mount or restore its data. To join a cluster, configure a join token. To create a new cluster, run \
         `cinnabar cluster init`",
        path.display()
    )]
    NotBootstrapped {
        /// The data directory, which should contain the log or the `founding` file.
        path: PathBuf,
    },
    #[error("{} is for cluster {bootstrap}, but this node's certificate is for cluster {own}: run `cinnabar cluster \
         init` again", path.display())]
    OtherBootstrap {
        path: PathBuf,
        bootstrap: ClusterId,
        /// The cluster that this node's certificate names.
        own: ClusterId,
    },
    #[error("cannot use the files written by `cinnabar cluster init`")]
    BootstrapData(#[from] ::enrol::EnrolError),
    #[error("the certificate {} is for {names}, not node {node}", path.display())]
    Certificate {
        path: PathBuf,
        names: String,
        /// The node for which `[[register]]` names this certificate.
        node: NodeId,
    },
    #[error("invalid built-in name")]
    Name(#[from] NameError),
}

fn rejection_for(what: &'static str) -> impl Fn(ApiError) -> BootstrapError {
    move |error| BootstrapError::Rejected { what, message: error.into_public().message }
}

/// The inputs to a bootstrap, apart from the file written by `cluster init`.
pub(crate) struct BootstrapOptions<'a> {
    pub(crate) signing_key: [u8; 32],
    pub(crate) settings: SettingsRecord,
    pub(crate) root: Option<&'a dyn RootProvider>,
    /// The nodes to register, starting with this one.
    pub(crate) nodes: &'a [NewNode],
    /// The data directory, which contains the file written by `cluster init`.
    pub(crate) data: &'a Path,
}

/// Fails if there is no Raft log. Only a node that bootstraps or joins a cluster may create one.
pub(crate) fn require_log(data: &Path) -> Result<(), BootstrapError> {
    if data.join(LOG_DIR).exists() { Ok(()) } else { Err(BootstrapError::NotBootstrapped { path: data.to_owned() }) }
}

/// Proposes the command that bootstraps the cluster. It contains the settings, the signer set, the nodes, the
/// certificate authority, key epoch 1 and the first operator. Once the log has it, the file from `cluster init` is
/// removed, because it holds the certificate authority's private key in plaintext. If the node crashes in between, the
/// next start removes the file.
///
/// Without that file, an empty log never becomes a new cluster. The disk may be lost or not mounted, or the node should
/// join an existing cluster. Otherwise two clusters with the same name could both accept writes.
pub(crate) async fn bootstrap_cluster(core: &Core, options: BootstrapOptions<'_>) -> Result<(), BootstrapError> {
    let bytes = core
        .node_keys
        .get(KeyName::Bootstrap)
        .map_err(|_| BootstrapError::NotBootstrapped { path: options.data.to_owned() })?;
    let path = core.node_keys.path(KeyName::Bootstrap);
    let bootstrap = BootstrapData::decode(&path, bytes.expose())?;
    if bootstrap.cluster != core.cluster {
        return Err(BootstrapError::OtherBootstrap { path, bootstrap: bootstrap.cluster, own: core.cluster });
    }

    // Generate the first KEK, wrapped for the recovery key and for every node except relays.
    let recovery_key = NodePublicKey::decode(&bootstrap.recovery.envelope)?;
    let holders = options.nodes.iter().filter(|node| node.role != NodeRole::Relay);
    let recipients = holders.map(|node| Ok((node.id.into(), NodePublicKey::decode(&node.envelope_key)?)));
    let recovery = std::iter::once(Ok((seal::Recipient::Recovery, recovery_key.clone())));
    let recipients = recipients.chain(recovery).collect::<Result<Vec<_>, SealError>>()?;
    let domain = types::KeyDomain::global();
    let name = KekName { cluster: core.cluster, domain: &domain, epoch: KekEpoch::new(1) };
    let epoch = NewKek::generate(&*core.entropy, options.root, &name, recipients)?;

    let init = InitCluster {
        cluster: core.cluster,
        settings: options.settings,
        signers: vec![MemberKey { node: core.node, key: options.signing_key }],
        threshold: 1,
        operator_token: bootstrap.operator_token,
        operator_token_id: TokenId::from_bytes(core.entropy.id()),
        operator: PrincipalName::new(FIRST_OPERATOR)?,
        domain,
        commitment: epoch.commitment,
        envelopes: epoch.envelopes,
        nodes: options.nodes.to_vec(),
        authority: build_authority_record(core, &bootstrap, &recovery_key)?,
        recovery: Some(RecoveryRecord {
            signing_key: bootstrap.recovery.signing,
            envelope_key: bootstrap.recovery.envelope.clone(),
            first_set: bootstrap.recovery.first_set.clone(),
        }),
    };
    core.propose(&own_call(core), Principal::System, CommandBody::InitCluster(Box::new(init)))
        .await
        .map_err(rejection_for("bootstrap the cluster"))?;

    core.node_keys.forget_bootstrap().await?;
    tracing::info!(cluster = %core.cluster, "bootstrapped a new cluster");
    Ok(())
}

/// Builds the record of the certificate authority. Its key is sealed for this node and for the recovery key.
fn build_authority_record(
    core: &Core,
    bootstrap: &BootstrapData,
    recovery: &NodePublicKey,
) -> Result<AuthorityRecord, BootstrapError> {
    let sealed = |recipient: seal::Recipient, key: &NodePublicKey| {
        let bytes = seal_authority(&*core.entropy, core.cluster, recipient, key, &bootstrap.authority_key)?;
        Ok::<_, SealError>((stored_recipient(recipient), EnvelopeRecord { bytes }))
    };

    let own = sealed(core.node.into(), core.enrolment.envelope_key().public())?;
    let envelopes = vec![own, sealed(seal::Recipient::Recovery, recovery)?];
    Ok(AuthorityRecord { certificate: bootstrap.authority_certificate.clone(), envelopes })
}

/// Registers the nodes that are not in the registry yet. [`epochs`](crate::keys::epochs) adds their missing envelopes
/// later.
pub(crate) async fn register(core: &Core, nodes: &[NewNode]) -> Result<(), BootstrapError> {
    let own = Principal::Node { node: core.node };
    let call = own_call(core);

    for node in nodes {
        let known = core
            .consensus
            .local_state()
            .node_even_former(node.id)
            .into_api()
            .map_err(rejection_for("register a node"))?;

        match known {
            None => {
                core.propose(&call, own, CommandBody::RegisterNode { node: node.clone() })
                    .await
                    .map_err(rejection_for("register a node"))?;
                tracing::info!(node = %node.id, name = %node.name, "registered a node");
            }
            Some(record) if record.public_key != node.public_key && !has_replaced_keys(core, node.id) => {
                tracing::error!(
                    node = %node.id,
                    name = %node.name,
                    "the node's configured key differs from its registered key, which remains in effect. Restore \
                     the old key, or assign a new node id"
                );
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Whether `node` might have replaced its keys, so that a mismatch with the registry is expected. After a replacement,
/// the configuration can still list the old key. During one, this node's certificate can have a key that is not yet
/// registered.
fn has_replaced_keys(core: &Core, node: NodeId) -> bool {
    node == core.node || matches!(core.consensus.local_state().replaced_keys(node), Ok(Some(_)))
}
