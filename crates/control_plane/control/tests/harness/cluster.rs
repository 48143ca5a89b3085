//! Several control nodes in one process. The first bootstraps the cluster. The others have joined and wait to be added
//! as members.

use std::{
    net::{SocketAddr, TcpListener},
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use client::{Client, Retries};
use control::{Control, ControlOptions};
use runtime::{
    OsEntropy, RealClock, TokioSpawn,
    config::{ConnectionLimits, ControlConfig},
    listen::{AcceptLimits, accept_tls},
    tls::{ClientCertificates, ClientTls, Expect, ServerTls},
};
use seal::NodeKeyPair;
use seams::{BoxFuture, Clock};
use state::{
    CommandBody, NewNode, NewSignerSet, State,
    record::{MemberKey, NodeRole, SignerSetRecord},
};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use types::{FeatureLevel, NodeId, Position, UnixMillis};
use wire::v1;

use super::{CLUSTER, Fixture, Node, TIMEOUT, metrics, node::client_config, pause};

/// The files of all nodes, and the faults injected into each. Nodes are numbered from 1.
pub(crate) struct Cluster {
    members: Vec<Member>,
    /// The number of log entries between two snapshot files.
    snapshot_entries: AtomicU64,
    /// Whether each node's configuration lists the addresses of the others (`[voters] moved`).
    configures_peer_addresses: AtomicBool,
    level_max: Mutex<FeatureLevel>,
}

struct Member {
    fixture: Fixture,
    address: Mutex<SocketAddr>,
    clock: Arc<NodeClock>,
    apply_gate: Arc<ApplyGate>,
}

/// Pauses a node at its next change set. The node still receives log entries and heartbeats, but applies nothing more.
#[derive(Default)]
struct ApplyGate {
    paused: Mutex<bool>,
    released: Condvar,
}

impl control::ControlObserver for ApplyGate {
    fn applied(&self, _: Position) {
        let paused = self.paused.lock().unwrap();
        if *paused {
            tokio::task::block_in_place(|| drop(self.released.wait_while(paused, |paused| *paused).unwrap()));
        }
    }
}

/// One node's view of the system clock. A test can skew its wall clock and advance its monotonic clock.
struct NodeClock {
    real: RealClock,
    ahead_ms: AtomicI64,
    advanced_ms: AtomicU64,
}

impl NodeClock {
    fn new() -> Self {
        Self { real: RealClock::new(), ahead_ms: AtomicI64::new(0), advanced_ms: AtomicU64::new(0) }
    }

    fn monotonic(&self) -> Duration {
        self.real.monotonic() + Duration::from_millis(self.advanced_ms.load(Ordering::Relaxed))
    }
}

/// The clock of one run of a node. As in a process, its monotonic time starts at zero.
struct ProcessClock {
    node: Arc<NodeClock>,
    start: Duration,
}

impl ProcessClock {
    fn start(node: Arc<NodeClock>) -> Arc<dyn Clock> {
        Arc::new(Self { start: node.monotonic(), node })
    }
}

/// Returns a clock that is this far behind the machine's.
pub(crate) fn clock_behind(by: Duration) -> Arc<dyn Clock> {
    ProcessClock::start(Arc::new(NodeClock { ahead_ms: AtomicI64::new(-(by.as_millis() as i64)), ..NodeClock::new() }))
}

impl Clock for ProcessClock {
    fn wall(&self) -> UnixMillis {
        UnixMillis::new(self.node.real.wall().get().saturating_add_signed(self.node.ahead_ms.load(Ordering::Relaxed)))
    }

    fn monotonic(&self) -> Duration {
        self.node.monotonic() - self.start
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.node.real.sleep(duration)
    }
}

impl Cluster {
    /// Bootstraps a cluster at node 1. All nodes are registered and sign the feed, as they would after joining.
    pub(crate) async fn new(nodes: u64) -> Self {
        Self::at_level(nodes, state::FEATURE_LEVEL_MAX).await
    }

    /// Like [`Self::new`], with nodes that support feature levels up to `level_max`.
    pub(crate) async fn at_level(nodes: u64, level_max: FeatureLevel) -> Self {
        let addresses: Vec<_> = (0..nodes).map(|_| claim_port()).collect();

        let mut fixtures = vec![Fixture::new()];
        for node in 2..=nodes {
            // Any earlier node may be the leader when this one is added.
            let earlier = fixtures.iter().zip(&addresses);
            let peers = earlier.map(|(fixture, address)| fixture.describe_as_peer(address.to_string())).collect();
            fixtures.push(fixtures[0].joined_peer(NodeId::new(node), &enrol::Peers(peers)));
        }
        let member = |(fixture, address)| Member {
            fixture,
            address: Mutex::new(address),
            clock: Arc::new(NodeClock::new()),
            apply_gate: Arc::default(),
        };
        let cluster = Self {
            members: fixtures.into_iter().zip(addresses).map(member).collect(),
            snapshot_entries: AtomicU64::new(100_000),
            configures_peer_addresses: AtomicBool::new(false),
            level_max: Mutex::new(level_max),
        };

        let first = cluster.start(1).await;
        first.ready().await;
        first.stop().await;
        cluster.join((2..=nodes).map(|node| cluster.new_control(node)).collect()).await;
        cluster
    }

    /// Does the work of enrolment: registers nodes, and lets all control nodes sign the feed. Node 1 must be stopped
    /// and the only voter.
    async fn join(&self, nodes: Vec<NewNode>) {
        let log = self.fixture(1).log().await;
        for node in nodes {
            log.propose(self.fixture(1).first_operator(), CommandBody::RegisterNode { node }).await;
        }

        let members = self
            .members
            .iter()
            .zip(1..)
            .map(|(member, node)| MemberKey { node: NodeId::new(node), key: member.fixture.signing_key().public() });
        let version = log.state().settings().unwrap().unwrap().signer_set + 1;
        let mut set = SignerSetRecord { version, threshold: 1, keys: members.collect(), signatures: Vec::new() };
        let signature = feed::sign_signer_set(&self.fixture(1).signing_key(), NodeId::new(1), CLUSTER, &set);
        set.signatures.push(signature);

        let SignerSetRecord { version, threshold, keys, signatures } = set;
        let set = NewSignerSet { version, threshold, keys, signatures };
        log.propose(self.fixture(1).first_operator(), CommandBody::SetSignerSet { set }).await;
        log.close().await;
    }

    /// Makes all control nodes signers again, even removed ones. Node 1 must be stopped and the only voter.
    pub(crate) async fn restore_signers(&self) {
        self.join(Vec::new()).await;
    }

    /// Registers edges. Node 1 must be stopped and the only voter.
    pub(crate) async fn register_edges(&self, edges: &[u64]) {
        let log = self.fixture(1).log().await;
        for edge in edges {
            log.propose(self.fixture(1).first_operator(), CommandBody::RegisterNode { node: self.new_edge(*edge) })
                .await;
        }
        log.close().await;
    }

    fn new_control(&self, node: u64) -> NewNode {
        NewNode {
            name: format!("control-{node}").parse().unwrap(),
            role: NodeRole::Control,
            envelope_key: self.fixture(node).envelope_key().public().encode(),
            address: Some(self.address(node).to_string()),
            ..self.new_edge(node)
        }
    }

    pub(crate) fn new_edge(&self, node: u64) -> NewNode {
        NewNode {
            id: NodeId::new(node),
            name: format!("edge-{node}").parse().unwrap(),
            role: NodeRole::Edge,
            public_key: self.fixture(1).certificate(NodeId::new(node)).public_key,
            envelope_key: NodeKeyPair::generate(&OsEntropy).unwrap().public().encode(),
            labels: Default::default(),
            address: None,
            feature_level: FeatureLevel::new(1),
        }
    }

    fn member(&self, node: u64) -> &Member {
        &self.members[node as usize - 1]
    }

    pub(crate) fn fixture(&self, node: u64) -> &Fixture {
        &self.member(node).fixture
    }

    pub(crate) fn address(&self, node: u64) -> SocketAddr {
        *self.member(node).address.lock().unwrap()
    }

    /// Sets the number of log entries between snapshot files, for nodes that start later.
    pub(crate) fn snapshots_every(&self, entries: u64) {
        self.snapshot_entries.store(entries, Ordering::Relaxed);
    }

    /// Sets a node's wall clock. The node may be running.
    pub(crate) fn set_clock(&self, node: u64, ahead_ms: i64) {
        self.member(node).clock.ahead_ms.store(ahead_ms, Ordering::Relaxed);
    }

    /// Adds `time` to a node's monotonic clock, and leaves its wall clock as it is.
    pub(crate) fn advance_time(&self, node: u64, time: Duration) {
        self.member(node).clock.advanced_ms.fetch_add(time.as_millis() as u64, Ordering::Relaxed);
    }

    /// Pauses or resumes a node's state machine ([`ApplyGate`]).
    pub(crate) fn pause_apply(&self, node: u64, paused: bool) {
        let apply_gate = &self.member(node).apply_gate;
        *apply_gate.paused.lock().unwrap() = paused;
        apply_gate.released.notify_all();
    }

    /// Gives a stopped node another port, and returns its old address.
    pub(crate) fn change_address(&self, node: u64) -> String {
        let other = claim_port();
        std::mem::replace(&mut *self.member(node).address.lock().unwrap(), other).to_string()
    }

    /// Sets whether nodes that start later have the addresses of the others in their configuration.
    pub(crate) fn configure_peer_addresses(&self, enabled: bool) {
        self.configures_peer_addresses.store(enabled, Ordering::Relaxed);
    }

    /// The state of node 1, which must be stopped.
    pub(crate) async fn state(&self) -> State {
        let log = self.fixture(1).read().await;
        let state = log.state();
        log.close().await;
        state
    }

    /// The nodes whose signatures edges accept. Node 1 must be stopped.
    pub(crate) async fn signers(&self) -> Vec<u64> {
        self.state().await.signer_set().unwrap().unwrap().keys.iter().map(|member| member.node.get()).collect()
    }

    fn config(&self, node: u64) -> ControlConfig {
        let mut config = self.fixture(node).config();
        config.listen.grpc = self.address(node);
        config.listen.advertise = None;
        config.limits.snapshot_entries = self.snapshot_entries.load(Ordering::Relaxed);

        if self.configures_peer_addresses.load(Ordering::Relaxed) {
            let others = (1..=self.members.len() as u64).filter(|other| *other != node);
            config.voters.moved = others
                .map(|other| {
                    (format!("control-{other}").parse().unwrap(), self.address(other).to_string().parse().unwrap())
                })
                .collect();
        }
        config
    }

    /// Sets the highest feature level of the nodes that start from now on.
    pub(crate) fn install_level(&self, level_max: FeatureLevel) {
        *self.level_max.lock().unwrap() = level_max;
    }

    /// Starts a node, and returns when its port is open.
    pub(crate) async fn start(&self, node: u64) -> Node<'_> {
        let threads = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let member = self.member(node);
        let clock = ProcessClock::start(member.clock.clone());
        let observer: Option<Arc<dyn control::ControlObserver>> = Some(member.apply_gate.clone());
        let options = ControlOptions {
            level_max: Some(*self.level_max.lock().unwrap()),
            clock,
            observer,
            ..ControlOptions::new(self.config(node), metrics())
        };

        let control = threads.spawn(Control::start(options)).await.unwrap().unwrap();
        Node::new(control, &member.fixture, Some(threads))
    }

    /// Starts nodes 1 to 3, and returns when all of them are voters.
    pub(crate) async fn start_three_voters(&self) -> Vec<Node<'_>> {
        let mut nodes = Vec::new();
        for node in 1..=3 {
            nodes.push(self.start(node).await);
        }

        nodes[0].ready().await;
        let operator = self.client(&[1]);
        for node in [2, 3] {
            self.add_voter(&operator, node).await;
        }

        for node in &nodes {
            node.ready().await;
        }
        nodes
    }

    pub(crate) async fn add_voter(&self, operator: &Client, node: u64) {
        let name = format!("control-{node}");
        operator.cluster_add(v1::ClusterAddRequest { node: name.clone(), address: String::new() }).await.unwrap();
        operator.cluster_promote(v1::ClusterPromoteRequest { node: name }).await.unwrap();
    }

    /// A client of the first operator that tries these nodes in turn.
    pub(crate) fn client(&self, nodes: &[u64]) -> Client {
        self.client_with(nodes, &self.fixture(1).first_token())
    }

    /// A client with this token that tries these nodes in turn.
    pub(crate) fn client_with(&self, nodes: &[u64], token: &str) -> Client {
        let addresses = nodes.iter().map(|node| self.address(*node).to_string());
        Client::new(client_config(&self.fixture(1).pki, addresses, token)).unwrap()
    }

    /// A client of the first operator that calls one node and does not retry.
    pub(crate) fn client_without_retries(&self, node: u64) -> Client {
        self.token_client_without_retries(node, &self.fixture(1).first_token())
    }

    /// A client with this token that calls one node and does not retry.
    pub(crate) fn token_client_without_retries(&self, node: u64, token: &str) -> Client {
        Client::new(client_config(&self.fixture(1).pki, [self.address(node).to_string()], token).retries(Retries::NONE))
            .unwrap()
    }

    pub(crate) fn channel(&self, edge: u64, node: u64) -> Channel {
        let expect = Expect::Node { cluster: CLUSTER, node: NodeId::new(node) };
        let tls = ClientTls::load(&self.fixture(1).pki.node(NodeId::new(edge)).unwrap(), expect).unwrap();
        tls.channel(&self.address(node).into())
    }

    /// Runs `service` with the certificate and port of a stopped node.
    pub(crate) async fn serve_fake<S>(&self, node: u64, service: S) -> FakeNode
    where
        S: tower::Service<
                http::Request<tonic::body::Body>,
                Response = http::Response<tonic::body::Body>,
                Error = std::convert::Infallible,
            >,
        S: tonic::server::NamedService + Clone + Send + Sync + 'static,
        S::Future: Send,
    {
        let tls = ServerTls::load(&self.fixture(node).config().tls, ClientCertificates::Required).unwrap();
        let at = self.address(node);
        let bind = async move {
            loop {
                match tokio::net::TcpListener::bind(at).await {
                    Ok(listener) => return listener,
                    // A killed node frees its port only once its threads have exited.
                    Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => pause().await,
                    Err(error) => panic!("{error}"),
                }
            }
        };

        let threads = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let serving = threads.spawn(async move {
            let listener = tokio::time::timeout(TIMEOUT, bind).await.expect("the port is given back");
            let tasks = TokioSpawn::new(Handle::current(), CancellationToken::new());
            let incoming = accept_tls(listener, tls, AcceptLimits::from(&ConnectionLimits::default()), &tasks);
            tokio::spawn(tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming));
        });
        serving.await.unwrap();
        FakeNode(Some(threads))
    }
}

/// A server that replaces a node. Dropping it closes its connections as if the node had been killed.
pub(crate) struct FakeNode(Option<Runtime>);

impl Drop for FakeNode {
    fn drop(&mut self) {
        if let Some(threads) = self.0.take() {
            threads.shutdown_background();
        }
    }
}

/// The leader's node id, as seen by the node that responds.
pub(crate) async fn leader(operator: &Client) -> u64 {
    super::until("a leader is known", async || {
        let members = operator.cluster_members(v1::ClusterMembersRequest {}).await.unwrap().members;
        members.iter().find(|member| member.leader).map(|member| member.node_id)
    })
    .await
}

/// Claims a port until the process exits. A node's port is free while the node is down, so it must not be an ephemeral
/// one, which any connection could take. The other launchers respect the same lock: a listener on 127.0.0.2.
fn claim_port() -> SocketAddr {
    const PORTS: std::ops::Range<u16> = 10_081..30_000;
    static CLAIMS: Mutex<Vec<TcpListener>> = Mutex::new(Vec::new());

    for port in PORTS.cycle().skip(std::process::id() as usize % PORTS.len()).take(PORTS.len()) {
        if let Ok(claim) = TcpListener::bind(("127.0.0.2", port))
            && let Ok(free) = TcpListener::bind(("127.0.0.1", port))
        {
            CLAIMS.lock().unwrap().push(claim);
            return free.local_addr().unwrap();
        }
    }
    panic!("no free loopback port");
}
