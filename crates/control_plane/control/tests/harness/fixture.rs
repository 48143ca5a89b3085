//! The files of a control node, and everything else that survives its restarts.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use consensus::{AuditLog, AuditOptions, Bootstrap, Consensus, Limits, Options, Timing, Unconnected};
use control::{Control, ControlError, ControlOptions};
use enrol::{BootstrapData, Peer, Peers, RecoveryKeys};
use feed::SigningKey;
use runtime::{
    OsEntropy, RealClock, RealDisk,
    config::{ByteSize, ControlConfig, Registered, RegisteredRole},
    test_pki::TestPki,
    tls::PeerCertificate,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use seal::{FileRoot, Kek, KekName, NodeKeyPair, OperatorToken, RecoveryKey, RootProvider, commitment};
use seams::{Clock, Entropy};
use state::{
    CommandBody, EnvelopeHolder, Grant, InitCluster, NewNode, Principal,
    record::{AuthorityRecord, EnvelopeRecord, MemberKey, NodeRole, SettingsRecord},
};
use storage::Drive;
use tempfile::TempDir;
use types::{ClusterId, FeatureLevel, KekEpoch, KeyDomain, NodeId, TokenId};

use super::{Log, Node, metrics};

pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([0xc1; 16]);
pub(crate) const CONTROL: NodeId = NodeId::new(1);
pub(crate) const EDGE: NodeId = NodeId::new(101);

pub(crate) struct Fixture {
    /// Several nodes may share this directory. It is removed with the last of them.
    dir: Arc<TempDir>,
    node_dir: PathBuf,
    pub(crate) pki: TestPki,
    node: NodeId,
}

impl Fixture {
    /// Creates the files with which node 1 bootstraps a cluster when it starts.
    pub(crate) fn new() -> Self {
        raise_open_file_limit();

        let dir = Arc::new(tempfile::tempdir().unwrap());
        let pki = TestPki::ensure(&dir.path().join("pki"), CLUSTER, RealClock::new().wall()).unwrap();
        let node_dir = dir.path().to_owned();
        let fixture = Self { dir, node_dir, pki, node: CONTROL };

        FileRoot::create(&RealDisk, &OsEntropy, &fixture.at("root.key")).unwrap();
        fixture.generate_keys();

        let token = OperatorToken::generate(&OsEntropy);
        runtime::write_secret_file(&fixture.at("operator.token"), token.text().expose().as_bytes()).unwrap();
        fixture.write_bootstrap(token.hash());
        fixture
    }

    /// Creates the files of another node of this cluster, as after a join that listed `peers`.
    pub(crate) fn joined_peer(&self, node: NodeId, peers: &Peers) -> Self {
        let node_dir = self.dir.path().join(format!("node-{node}"));
        let fixture = Self { dir: self.dir.clone(), node_dir, pki: self.pki.clone(), node };

        std::fs::create_dir_all(fixture.data().join("identity")).unwrap();
        runtime::write_secret_file(&fixture.at("root.key"), &runtime::read_secret_file(&self.at("root.key")).unwrap())
            .unwrap();
        fixture.generate_keys();

        peers.write(&fixture.data().join("identity/peers")).unwrap();
        fixture
    }

    pub(crate) fn describe_as_peer(&self, address: String) -> Peer {
        Peer { node: self.node, address, public_key: self.certificate(self.node).public_key }
    }

    fn generate_keys(&self) {
        runtime::write_secret_file(&self.at("signing.key"), &SigningKey::generate(&OsEntropy).to_file_bytes()).unwrap();
        runtime::write_secret_file(&self.at("node.key"), &NodeKeyPair::generate(&OsEntropy).unwrap().to_file_bytes())
            .unwrap();
    }

    /// Writes the file that `cluster init` leaves for the first start, and returns the recovery key that the operator
    /// keeps.
    pub(crate) fn write_bootstrap(&self, operator_token: [u8; 32]) -> RecoveryKey {
        std::fs::create_dir_all(self.data()).unwrap();
        let (authority_certificate, authority_key) = self.pki.authority().unwrap();
        let key = RecoveryKey::generate(&OsEntropy).unwrap();
        let recovery = key.public();
        let recovery =
            RecoveryKeys { signing: recovery.signing, envelope: recovery.opening.encode(), first_set: Vec::new() };

        let bootstrap =
            BootstrapData { cluster: CLUSTER, operator_token, authority_certificate, authority_key, recovery };
        runtime::write_secret_file(&self.data().join("founding"), &bootstrap.encode().unwrap()).unwrap();
        key
    }

    /// Makes the node unable to open any KEK: removes its root key, and replaces its envelope key by one that is not in
    /// the registry.
    pub(crate) fn lock(&self) {
        std::fs::remove_file(self.at("root.key")).unwrap();
        std::fs::remove_file(self.at("node.key")).unwrap();
        runtime::write_secret_file(&self.at("node.key"), &NodeKeyPair::generate(&OsEntropy).unwrap().to_file_bytes())
            .unwrap();
    }

    pub(crate) fn at(&self, name: &str) -> PathBuf {
        self.node_dir.join(name)
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.at("data")
    }

    pub(crate) fn signing_key(&self) -> SigningKey {
        SigningKey::from_file_bytes(&runtime::read_secret_file(&self.at("signing.key")).unwrap()).unwrap()
    }

    pub(crate) fn envelope_key(&self) -> NodeKeyPair {
        NodeKeyPair::from_file_bytes(&runtime::read_secret_file(&self.at("node.key")).unwrap()).unwrap()
    }

    pub(crate) fn certificate(&self, node: NodeId) -> PeerCertificate {
        PeerCertificate::read_pem(&self.pki.node(node).unwrap().cert).unwrap()
    }

    pub(crate) fn config(&self) -> ControlConfig {
        let mut config = ControlConfig::default();
        config.backups.every = runtime::config::DurationOrNever::NEVER;
        config.node.id = Some(self.node);
        config.node.name = format!("control-{}", self.node).parse().unwrap();
        config.node.data_dir = self.data();
        config.node.cluster = Some(CLUSTER);

        config.listen.grpc = "127.0.0.1:0".parse().unwrap();
        // The advertised address must stay the same across restarts.
        config.listen.advertise = Some("control-1.example:7400".parse().unwrap());
        config.listen.health = "127.0.0.1:0".parse().unwrap();

        config.tls = self.pki.node(self.node).unwrap();
        config.keys.root = self.at("root.key");
        config.keys.signing = self.at("signing.key");
        config.keys.node = self.at("node.key");

        // Use a short heartbeat interval for fast elections. That is safe because all nodes run in one process.
        config.voters.heartbeat = Duration::from_millis(150);
        // Each new segment is filled with zeros, so keep it small.
        config.limits.log_segment_bytes = ByteSize::from_mib(1);
        config
    }

    pub(crate) fn config_with_edge(&self) -> ControlConfig {
        let public = self.at("edge.pub");
        if !public.exists() {
            std::fs::write(&public, NodeKeyPair::generate(&OsEntropy).unwrap().public().encode()).unwrap();
        }

        let certificate = self.pki.node(EDGE).unwrap().cert;
        let name = "edge-1".parse().unwrap();
        let row = Registered { id: EDGE, name, role: RegisteredRole::Edge, certificate, envelope_key: Some(public) };
        ControlConfig { register: vec![row], ..self.config() }
    }

    pub(crate) async fn try_start(&self, config: ControlConfig) -> Result<Control, ControlError> {
        Control::start(ControlOptions::new(config, metrics())).await
    }

    pub(crate) async fn start(&self) -> Node<'_> {
        self.start_with(self.config()).await
    }

    pub(crate) async fn start_with(&self, config: ControlConfig) -> Node<'_> {
        self.node(self.try_start(config).await.unwrap())
    }

    pub(crate) fn node(&self, control: Control) -> Node<'_> {
        Node::new(control, self, None)
    }

    pub(crate) fn first_token(&self) -> String {
        std::fs::read_to_string(self.at("operator.token")).unwrap().trim().to_owned()
    }

    /// The principal for commands that a test proposes directly to the log.
    pub(crate) fn first_operator(&self) -> Principal {
        Principal::Operator { token: OperatorToken::parse(&self.first_token()).unwrap().hash() }
    }

    /// The log and state of a stopped node that is the only voter.
    pub(crate) async fn log(&self) -> Log {
        let log = self.read().await;
        log.consensus.recovered().await.unwrap();
        log
    }

    /// The log and state of a stopped node. It has only entries that the node itself knows to be committed.
    pub(crate) async fn read(&self) -> Log {
        let data = self.data();
        let clock: Arc<dyn Clock> = Arc::new(RealClock::new());
        let options = Options {
            node: self.node,
            disk: Arc::new(RealDisk),
            dir: data.join("raft"),
            drive: Drive::Thread,
            clock: clock.clone(),
            transport: Arc::new(Unconnected),
            applied: Arc::new(()),
            audit: Arc::new(AuditLog::open(Arc::new(RealDisk), AuditOptions::new(data.join("audit"))).unwrap()),
            integrity: consensus::IntegrityOptions::new(data.join("identity/voter")),
            bootstrap: Some(Bootstrap::alone(self.node, "127.0.0.1:0")),
            timing: Timing::default(),
            limits: Limits { segment_bytes: 1 << 20, ..Limits::default() },
        };
        Log { consensus: Consensus::start(options).await.unwrap(), clock }
    }

    /// Bootstraps the cluster as a node does, but with other settings, because the configuration cannot change them.
    pub(crate) async fn bootstrap_with(&self, settings: SettingsRecord) {
        let root = FileRoot::open(&RealDisk, &self.at("root.key")).unwrap();
        let domain = KeyDomain::global();
        let epoch = KekEpoch::new(1);
        let name = KekName { cluster: CLUSTER, domain: &domain, epoch };
        let kek = Kek::generate(&OsEntropy);
        let wrapped = root.wrap_kek(&OsEntropy, &name, &kek).unwrap().as_bytes().to_vec();

        let token = OperatorToken::generate(&OsEntropy);
        runtime::write_secret_file(&self.at("operator.token"), token.text().expose().as_bytes()).unwrap();

        let init = InitCluster {
            cluster: CLUSTER,
            settings,
            signers: vec![MemberKey { node: self.node, key: self.signing_key().public() }],
            threshold: 1,
            operator_token: token.hash(),
            operator_token_id: TokenId::from_bytes(OsEntropy.id()),
            operator: "first-operator".parse::<types::PrincipalName>().unwrap(),
            domain: domain.clone(),
            commitment: *commitment(&name, &kek).unwrap().as_bytes(),
            envelopes: vec![(EnvelopeHolder::Root(root.root_key_id()), EnvelopeRecord { bytes: wrapped })],
            nodes: vec![NewNode {
                id: self.node,
                name: "control-1".parse().unwrap(),
                role: NodeRole::Control,
                public_key: self.certificate(self.node).public_key,
                envelope_key: self.envelope_key().public().encode(),
                labels: BTreeMap::new(),
                address: None,
                feature_level: FeatureLevel::new(1),
            }],
            authority: AuthorityRecord { certificate: vec![1], envelopes: Vec::new() },
            recovery: None,
        };

        let log = self.log().await;
        log.propose(Principal::System, CommandBody::InitCluster(Box::new(init))).await;
        log.close().await;
    }

    /// Creates one operator token per list of grants, as the first operator. The node must be stopped.
    pub(crate) async fn operators<const N: usize>(&self, grants: [Vec<Grant>; N]) -> [String; N] {
        let log = self.log().await;
        let tokens = grants.each_ref().map(|_| OperatorToken::generate(&OsEntropy));
        for (token, grants) in tokens.iter().zip(grants) {
            let id = TokenId::from_bytes(OsEntropy.id());
            let hash = token.hash();
            let name = "tester".parse().unwrap();
            log.propose(
                self.first_operator(),
                CommandBody::CreateOperatorToken { token: id, hash, name, grants, expires: None },
            )
            .await;
        }

        log.close().await;
        tokens.map(|token| token.text().expose().to_owned())
    }
}

/// All files below a directory, with their contents.
pub(crate) fn files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            let bytes = std::fs::read(&path).unwrap();
            found.push((path, bytes));
        }
    }
    found
}

/// Raises the limit as the server does at startup. A stopped node keeps a few files open until its process exits, and
/// `cargo test` runs hundreds of nodes in one process, so the common default of 1,024 is too low.
fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
}
