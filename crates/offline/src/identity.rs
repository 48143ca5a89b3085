//! Makes the keys and certificates that are needed before any control node runs. `cluster init` and `dev` found their clusters with
//! [`found_cluster`], and `snapshot restore` uses the same parts.

use std::path::Path;

use anyhow::{Context, Result};
use enrol::{AUTHORITY_LIFETIME, CertifiedRole, Founding, Issuer, Layout, Leaf, NodeKey, RecoveryKeys, Validity, certificates_pem};
use feed::SigningKey;
use runtime::{OsEntropy, RealClock, RealDisk, config::ControlConfig, tls::PeerIdentity};
use seal::{FileRoot, OperatorToken, Plaintext, RecoveryKey};
use seams::{Clock, Disk, Entropy};
use state::record::{MemberKey, SignerSetRecord};
use types::{ClusterId, Hash, NodeId};

/// The first control node's number, unless the configuration names another.
pub const FIRST_NODE: NodeId = NodeId::new(1);

/// A cluster whose first node has its keys and its certificate. It cannot start until the caller has written `founding`.
pub struct NewCluster {
    pub founding: Founding,
    pub node: NodeId,
    /// The hash of the first signer set.
    pub signers: Hash,
    pub recovery: RecoveryKey,
    pub operator: OperatorToken,
}

/// Makes a new cluster's root key and CA, and writes the files of its first control node, like those of a node that joins.
pub fn found_cluster(config: &ControlConfig) -> Result<NewCluster> {
    let cluster = config.node.cluster.unwrap_or_else(|| ClusterId::from_bytes(OsEntropy.id()));
    let node = config.node.id.unwrap_or(FIRST_NODE);
    let layout = Layout::control(config);
    RealDisk.create_dir_all(&config.node.data_dir)?;
    layout.make_folders(&RealDisk)?;
    open_or_create_root_key(&config.keys.root)?;

    let key = NodeKey::read_or_create(&layout.tls.key)?;
    enrol::envelope_key(&layout.envelope_key, &OsEntropy)?;
    let signing_key = SigningKey::generate(&OsEntropy);
    runtime::write_secret_file(&config.keys.signing, &signing_key.to_file_bytes())?;
    let keys = vec![MemberKey { node, key: signing_key.public() }];
    let first_set = SignerSetRecord { version: 1, threshold: 1, keys, signatures: Vec::new() };
    let signers = first_set.hash(cluster);
    runtime::write_checked_file(&layout.signers, format!("{signers}\n").as_bytes())?;

    let authority = Authority::create(cluster)?;
    runtime::write_checked_file(&layout.tls.ca, authority.certificate_pem().as_bytes())?;
    runtime::write_checked_file(&layout.tls.cert, authority.certify_control(config, cluster, node, &key)?.as_bytes())?;

    let (recovery, operator) = (RecoveryKey::generate(&OsEntropy)?, OperatorToken::generate(&OsEntropy));
    let public = recovery.public();
    let founding = Founding {
        cluster,
        operator_token: operator.hash(),
        authority_certificate: authority.issuer.certificate().to_vec(),
        authority_key: authority.key.expose().to_vec(),
        recovery: RecoveryKeys {
            signing: public.signing,
            envelope: public.opening.encode(),
            // With this signature, an archive proves to the owner of the recovery key that it belongs to this cluster.
            first_set: recovery.sign(&first_set.signing_bytes(cluster)).to_vec(),
        },
    };
    Ok(NewCluster { founding, node, signers, recovery, operator })
}

/// Creates the root key, unless the operator has brought one.
pub(crate) fn open_or_create_root_key(path: &Path) -> Result<FileRoot> {
    if path.exists() {
        return FileRoot::open(&RealDisk, path).with_context(|| format!("{} exists, but cannot be used", path.display()));
    }
    if let Some(folder) = path.parent() {
        RealDisk.create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    }
    Ok(FileRoot::create(&RealDisk, &OsEntropy, path)?)
}

/// A certificate authority (CA) with its private key.
pub(crate) struct Authority {
    pub(crate) issuer: Issuer,
    pub(crate) key: Plaintext,
}

impl Authority {
    pub(crate) fn create(cluster: ClusterId) -> Result<Self> {
        let validity = Validity::lease(RealClock::new().wall(), AUTHORITY_LIFETIME);
        let (issuer, key) = Issuer::create(&format!("cinnabar CA {cluster}"), validity)?;
        Ok(Self { issuer, key: Plaintext::from_vec(key) })
    }

    pub(crate) fn certificate_pem(&self) -> String {
        certificates_pem([self.issuer.certificate()])
    }

    /// Returns the text of a control node's certificate file: its own certificate, then the CA's.
    pub(crate) fn certify_control(&self, config: &ControlConfig, cluster: ClusterId, node: NodeId, key: &NodeKey) -> Result<String> {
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
