//! Creates the keys and certificates that are needed before any control node runs. `cluster init` and `dev` call
//! [`bootstrap_cluster`], and `backup restore` reuses its parts.

use std::path::Path;

use anyhow::{Context, Result};
use feed::SigningKey;
use keeper::{KeyName, KeyStore, PrivateKeys};
use runtime::{OsEntropy, RealClock, RealDisk, config::ControlConfig, tls::PeerIdentity};
use seal::{FileRoot, NodeKeyPair, OperatorToken, Plaintext, RecoveryKey};
use seams::{Clock, Disk, Entropy};
use state::record::{MemberKey, SignerSetRecord};
use types::{ClusterId, Hash, NodeId};

use crate::{
    AUTHORITY_LIFETIME, BootstrapData, CertifiedRole, Issuer, Layout, Leaf, NodeKey, RecoveryKeys, Validity,
    certificates_pem,
};

/// The first control node's default id.
pub const FIRST_NODE: NodeId = NodeId::new(1);

/// A cluster whose first node has its certificate. It cannot start until the caller has stored `keys`.
pub struct NewCluster {
    /// The node's private keys and the encoded bootstrap data.
    pub keys: PrivateKeys,
    pub bootstrap: BootstrapData,
    pub node: NodeId,
    /// The hash of the first signer set.
    pub signers: Hash,
    pub recovery: RecoveryKey,
    pub operator: OperatorToken,
}

/// Creates a new cluster's CA and the keys of its first control node, and writes the node's non-secret files.
pub fn bootstrap_cluster(config: &ControlConfig) -> Result<NewCluster> {
    let cluster = config.node.cluster.unwrap_or_else(|| ClusterId::from_bytes(OsEntropy.id()));
    let node = config.node.id.unwrap_or(FIRST_NODE);
    let layout = Layout::control(config);
    RealDisk.create_dir_all(&config.node.data_dir)?;
    layout.make_dirs(&RealDisk)?;
    open_or_create_root_key(config)?;

    let own = OwnKeys::generate()?;
    let keys = vec![MemberKey { node, key: own.signing.public() }];
    let first_set = SignerSetRecord { version: 1, threshold: 1, keys, signatures: Vec::new() };
    let signers = first_set.hash(cluster);
    runtime::write_checked_file(&layout.signers, format!("{signers}\n").as_bytes())?;

    let authority = Authority::create(cluster)?;
    runtime::write_checked_file(&layout.tls.ca, authority.certificate_pem().as_bytes())?;
    runtime::write_checked_file(
        &layout.tls.cert,
        authority.certify_control(config, cluster, node, &own.identity)?.as_bytes(),
    )?;

    let recovery = RecoveryKey::generate(&OsEntropy)?;
    let operator = OperatorToken::generate(&OsEntropy);
    let public = recovery.public();
    let bootstrap = BootstrapData {
        cluster,
        operator_token: operator.hash(),
        authority_certificate: authority.issuer.certificate().to_vec(),
        authority_key: authority.key.expose().to_vec(),
        recovery: RecoveryKeys {
            signing: public.signing,
            envelope: public.opening.encode(),
            // Sign the first signer set with the recovery key. The key's owner can then verify that a backup came from
            // this cluster.
            first_set: recovery.sign(&first_set.signing_bytes(cluster)).to_vec(),
        },
    };

    let keys = own.encode_for_control().with(KeyName::Bootstrap, &bootstrap.encode()?);
    Ok(NewCluster { keys, bootstrap, node, signers, recovery, operator })
}

/// New private keys for one node.
pub struct OwnKeys {
    pub identity: NodeKey,
    pub envelope: NodeKeyPair,
    pub signing: SigningKey,
}

impl OwnKeys {
    pub fn generate() -> Result<Self> {
        Ok(Self {
            identity: NodeKey::generate()?,
            envelope: NodeKeyPair::generate(&OsEntropy)?,
            signing: SigningKey::generate(&OsEntropy),
        })
    }

    pub fn encode_for_edge(&self) -> PrivateKeys {
        PrivateKeys::default()
            .with(KeyName::Identity, self.identity.expose_pem().as_bytes())
            .with(KeyName::Envelope, &self.envelope.to_file_bytes())
    }

    pub fn encode_for_control(&self) -> PrivateKeys {
        self.encode_for_edge().with(KeyName::Signing, &self.signing.to_file_bytes())
    }
}

/// Fails unless every keeper works. Call it before anything is written, so that a mistake leaves nothing to clean up.
pub async fn require_working_keepers(store: &KeyStore) -> Result<()> {
    let results = store.try_keepers().await?;
    match results.into_iter().find_map(|result| Some((result.name, result.problem?))) {
        Some((keeper, problem)) => anyhow::bail!("keeper {keeper} failed, so nothing was written: {problem}"),
        None => Ok(()),
    }
}

/// Opens the root key file that the operator supplied, or creates one. No file is created for a node with a keeper,
/// because anyone who stole the disk could use the file to decrypt every value.
pub fn open_or_create_root_key(config: &ControlConfig) -> Result<Option<FileRoot>> {
    let path: &Path = &config.keys.root;
    if path.exists() {
        return FileRoot::open(&RealDisk, path)
            .map(Some)
            .with_context(|| format!("{} exists, but cannot be used", path.display()));
    }
    if !config.keeper.is_empty() {
        return Ok(None);
    }

    if let Some(dir) = path.parent() {
        RealDisk.create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    Ok(Some(FileRoot::create(&RealDisk, &OsEntropy, path)?))
}

/// Describes the node's keepers and its encrypted key file, for a summary. Returns `None` if it has no keeper.
pub fn describe_keepers(config: &ControlConfig) -> Option<String> {
    let names: Vec<_> = config.keeper.iter().map(|keeper| format!("{} ({})", keeper.name, keeper.kind)).collect();
    if names.is_empty() {
        return None;
    }
    Some(format!("{}, for {}", names.join(", "), KeyStore::control(config).files().locked().display()))
}

/// A certificate authority (CA) with its private key.
pub struct Authority {
    pub issuer: Issuer,
    pub key: Plaintext,
}

impl Authority {
    pub fn create(cluster: ClusterId) -> Result<Self> {
        let validity = Validity::lease(RealClock::new().wall(), AUTHORITY_LIFETIME);
        let (issuer, key) = Issuer::create(&format!("cinnabar CA {cluster}"), validity)?;
        Ok(Self { issuer, key: Plaintext::from_vec(key) })
    }

    pub fn certificate_pem(&self) -> String {
        certificates_pem([self.issuer.certificate()])
    }

    /// Returns the text of a control node's certificate file: its own certificate, then the CA's.
    pub fn certify_control(
        &self,
        config: &ControlConfig,
        cluster: ClusterId,
        node: NodeId,
        key: &NodeKey,
    ) -> Result<String> {
        let leaf = self.issuer.issue(&Leaf {
            identity: &PeerIdentity::Node { cluster, node },
            role: Some(CertifiedRole::Control),
            public_key: &key.public_key(),
            names: &config.certificate_names(),
            validity: Validity::lease(RealClock::new().wall(), config.certificates.lifetime),
        })?;
        Ok(certificates_pem([leaf.as_slice(), self.issuer.certificate()]))
    }
}
