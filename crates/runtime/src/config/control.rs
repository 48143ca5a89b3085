//! The configuration of a control node: its sections, their defaults, and the checks between them.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use types::{NodeId, NodeName};

use super::{
    AuditConfig, ByteSize, Checks, ConnectionLimits, DashboardConfig, DurationOrNever, Fault, HostPort, Join, KeeperConfig, LogConfig,
    Node, PeerRule, Rates, Shutdown, SnapshotsConfig, TlsFiles, UnixListen, check_range, check_range_ms,
    keepers::check_keepers,
    sections::{check_names, identity_path, resolve_paths},
    units::duration,
};

/// The configuration of a control node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlConfig {
    pub node: Node,
    pub listen: ControlListen,
    /// The first control node does not need this section, because `cinnabar cluster init` sets it up.
    pub join: Join,
    #[serde(default)]
    pub tls: TlsFiles,
    #[serde(default)]
    pub keys: ControlKeys,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keeper: Vec<KeeperConfig>,
    pub certificates: ControlCertificates,
    pub cluster: NewCluster,
    pub voters: Voters,
    pub connections: ConnectionLimits,
    pub limits: ControlLimits,
    pub rates: Rates,
    pub lookups: ControlLookups,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dashboard: Option<DashboardConfig>,
    pub audit: AuditConfig,
    pub snapshots: SnapshotsConfig,
    pub log: LogConfig,
    pub shutdown: Shutdown,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub register: Vec<Registered>,
    /// These rules apply to the socket `lookups.unix`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peer: Vec<PeerRule>,
}

/// A control node answers lookups like an edge if `lookups.unix` or `lookups.grpc` is set. Without contact to its majority, its copy gets
/// older, and the limits for edges apply to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlLookups {
    /// The UNIX socket for services on this machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unix: Option<UnixListen>,
    /// HTTP and gRPC over TLS, for services on other machines.
    ///
    /// Example: `"127.0.0.1:7402"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grpc: Option<SocketAddr>,
    /// The most bindings in one `GetMany`, and the most lookups in progress on one stream.
    pub pipelined_max: usize,
    /// The most open watches.
    pub watches_max: usize,
    /// The node reports this often which consumer has read which secret here. `"never"` turns the reports off.
    pub reads_every: DurationOrNever,
}

impl ControlLookups {
    /// True if this node answers lookups.
    pub const fn enabled(&self) -> bool {
        self.unix.is_some() || self.grpc.is_some()
    }

    fn check(&self, listen: &ControlListen, peer: &[PeerRule]) -> Result<(), Fault> {
        let taken = |at: SocketAddr| at.port() != 0 && (at == listen.grpc || at == listen.health);
        if self.grpc.is_some_and(taken) {
            return Err(("lookups.grpc", "is the address of listen.grpc or listen.health; give it another port".into()));
        }
        if self.unix.is_none() && !peer.is_empty() {
            return Err(("peer", "has rules, but there is no socket: give lookups.unix too".into()));
        }
        if let Some(rule) = peer.iter().find(|rule| rule.consumers.is_empty()) {
            return Err((
                "peer.consumers",
                format!("is empty for uid {}; list the consumers that this user may act as, or remove the rule", rule.uid),
            ));
        }
        self.unix.as_ref().map_or(Ok(()), |unix| unix.check("lookups.unix.path"))?;
        check_range("lookups.pipelined_max", self.pipelined_max, 1, 4096)?;
        check_range("lookups.watches_max", self.watches_max, 1, 1 << 20)?;
        super::edge::check_reads_every("lookups.reads_every", self.reads_every)
    }
}

impl Default for ControlLookups {
    fn default() -> Self {
        Self {
            unix: None,
            grpc: None,
            pipelined_max: super::edge::LOOKUPS_PIPELINED_MAX,
            watches_max: super::edge::WATCHES_MAX,
            reads_every: super::edge::READS_EVERY,
        }
    }
}

/// The control node registers this node when it starts, if it is not in the registry yet. Nodes that join with a token do not need this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Registered {
    /// The node's number in the registry. Its certificate has the same number.
    ///
    /// Example: `101`
    pub id: NodeId,
    /// The node's name, for people.
    ///
    /// Example: `"edge-1"`
    pub name: NodeName,
    /// An edge holds keys and answers lookups. A relay holds no keys.
    ///
    /// Example: `"edge"`
    pub role: RegisteredRole,
    /// The node's certificate in PEM form. The key in it is the node's identity.
    ///
    /// Example: `"/etc/cinnabar/nodes/edge-1.pem"`
    pub certificate: PathBuf,
    /// The public half of the key that opens the node's envelopes. An edge needs it, and a relay has none.
    ///
    /// Example: `"/etc/cinnabar/nodes/edge-1.pub"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub envelope_key: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RegisteredRole {
    /// The node holds keys and answers lookups.
    Edge,
    /// The node feeds other nodes, and holds no keys.
    Relay,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlListen {
    /// gRPC and REST over TLS, for operators, edges and other control nodes. Callers need a certificate or a token.
    pub grpc: SocketAddr,
    /// The address at which others reach this node. By default, it is `listen.grpc`. A DNS name lets the node move.
    ///
    /// Example: `"control-1.example:7400"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<HostPort>,
    /// Plain HTTP for `/livez`, `/readyz` and `/metrics`. It needs no credentials, so keep it on loopback or in a closed network.
    pub health: SocketAddr,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlCertificates {
    /// The lifetime of certificates that this node issues. Nodes renew them after two thirds of it.
    #[serde(with = "duration")]
    pub lifetime: Duration,
    /// More DNS names and addresses for this node's own certificate. The host of `listen.advertise` is always in it.
    pub names: Vec<String>,
}

/// The files with a control node's keys. All must have mode 0600. A relative path starts at `node.data_dir`. With a
/// `[[keeper]]`, `keys.signing` and `keys.node` are in the locked file instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlKeys {
    /// The root key, which encrypts the other keys. Only the node that created or restored the cluster has it. After the first start, you
    /// can take it offline. With a `[[keeper]]`, none is made. One that is left on the disk opens all values, so move it away.
    pub root: PathBuf,
    /// This key signs everything that is sent to edges.
    pub signing: PathBuf,
    /// This key opens the envelopes in which the node gets key-encryption keys.
    pub node: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Voters {
    /// The time between two heartbeats of the leader. Each must be answered within the same time, so it must be longer than a round trip
    /// between any two control nodes. Set it alike on all of them. If the leader fails, another one takes over after five to six
    /// heartbeats.
    #[serde(with = "duration")]
    pub heartbeat: Duration,
    /// The new addresses of other control nodes, by name. You need this only if so many have moved that they cannot find each other. Remove
    /// it when `cinnabar cluster status` shows the new addresses.
    ///
    /// Example: `{ control-2 = "10.0.0.12:7400", control-3 = "10.0.0.13:7400" }`
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub moved: BTreeMap<NodeName, HostPort>,
}

/// These settings count only when the cluster is created. Later changes have no effect, nor do settings at other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NewCluster {
    /// An edge without contact to the control plane serves for this long. `"never"` means no limit.
    pub edge_offline_max: DurationOrNever,
    /// A control node without contact to the majority accepts operators' tokens for this long. It then shows only what it knows itself, and
    /// takes no writes.
    #[serde(with = "duration")]
    pub lease: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlLimits {
    /// The most commands that may wait for the log. Further ones are refused with `unavailable`.
    pub proposals_queued_max: usize,
    /// The memory for recent change sets, for edges that are behind. An edge that needs older ones gets a snapshot.
    pub window_bytes: ByteSize,
    /// The most edges that may subscribe at a time. Further ones are sent to another control node.
    pub subscribers_max: usize,
    /// The most snapshots that are sent at a time. Further edges wait.
    pub snapshots_sent_max: usize,
    /// The size of one segment file of the log.
    pub log_segment_bytes: ByteSize,
    /// After this many log entries, the node considers writing a snapshot file. With a large state it waits up to eight times as long,
    /// because each file holds all of it. A log that grows quickly in bytes gets one earlier.
    pub snapshot_entries: u64,
    /// The most data keys that are kept decrypted in memory.
    pub deks_cached_max: usize,
}

/// 7 days, enough for a long weekend without a control plane.
const EDGE_OFFLINE_MAX: DurationOrNever = DurationOrNever::after(Duration::from_secs(7 * 86_400));
/// 400 ms is longer than a round trip between continents, which takes about 300 ms.
const HEARTBEAT: Duration = Duration::from_millis(400);
/// 60 seconds, the time of sixty missed checkpoints.
const LEASE: Duration = Duration::from_secs(60);
/// 24 hours. That covers a night without any control node, and a stolen key is soon useless.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(86_400);
pub(super) const GRPC_PORT: u16 = 7400;
const HEALTH_PORT: u16 = 7401;

impl Default for ControlConfig {
    fn default() -> Self {
        Self {
            node: Node { id: None, name: node_name("control-1"), data_dir: "/var/lib/cinnabar/control".into(), cluster: None },
            listen: ControlListen::default(),
            join: Join::default(),
            tls: TlsFiles::default(),
            keys: ControlKeys::default(),
            keeper: Vec::new(),
            certificates: ControlCertificates::default(),
            cluster: NewCluster::default(),
            voters: Voters::default(),
            connections: ConnectionLimits::default(),
            limits: ControlLimits::default(),
            rates: Rates::default(),
            lookups: ControlLookups::default(),
            dashboard: None,
            audit: AuditConfig::default(),
            snapshots: SnapshotsConfig::default(),
            log: LogConfig::default(),
            shutdown: Shutdown::default(),
            register: Vec::new(),
            peer: Vec::new(),
        }
        .resolved()
    }
}

impl ControlConfig {
    /// The address at which others reach this node's gRPC.
    pub fn advertise(&self) -> HostPort {
        self.listen.advertise.clone().unwrap_or_else(|| self.listen.grpc.into())
    }

    /// The names that this node requests for its certificate.
    pub fn certificate_names(&self) -> Vec<String> {
        let host = self.advertise().host().to_owned();
        std::iter::once(host).chain(self.certificates.names.iter().cloned()).map(without_last_dot).collect()
    }
}

impl Default for ControlCertificates {
    fn default() -> Self {
        Self { lifetime: CERTIFICATE_LIFETIME, names: Vec::new() }
    }
}

/// Certificates have names without the dot that may end a DNS name.
pub(super) fn without_last_dot(mut name: String) -> String {
    if name.ends_with('.') {
        name.pop();
    }
    name
}

/// Parses a default name from this crate.
pub(super) fn node_name(text: &'static str) -> NodeName {
    #[expect(clippy::expect_used, reason = "a literal, covered by the test of the defaults")]
    text.parse().expect("a default node name is a node name")
}

impl Default for ControlListen {
    fn default() -> Self {
        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Self { grpc: at(GRPC_PORT), advertise: None, health: at(HEALTH_PORT) }
    }
}

impl Default for ControlKeys {
    fn default() -> Self {
        Self { root: identity_path("root.key"), signing: identity_path("signing.key"), node: identity_path("envelope.key") }
    }
}

impl Default for NewCluster {
    fn default() -> Self {
        Self { edge_offline_max: EDGE_OFFLINE_MAX, lease: LEASE }
    }
}

impl Default for Voters {
    fn default() -> Self {
        Self { heartbeat: HEARTBEAT, moved: BTreeMap::new() }
    }
}

impl Default for ControlLimits {
    fn default() -> Self {
        Self {
            // About a quarter of a second at the measured write rate. A longer queue would hide an overload.
            proposals_queued_max: 4096,
            // 64 MiB, which holds about a minute of writes of 1 KiB at the full rate.
            window_bytes: ByteSize::from_mib(64),
            // Each edge costs two tasks and a flow-control window.
            subscribers_max: 4096,
            // Each snapshot reads the whole state. More at a time would slow each other down.
            snapshots_sent_max: 8,
            // A purge deletes only whole segments, so at most this much is freed late.
            log_segment_bytes: ByteSize::from_mib(64),
            // Replaying this many entries takes about a second.
            snapshot_entries: 100_000,
            // An account has one or two data keys.
            deks_cached_max: 10_000,
        }
    }
}

/// The largest segment that the log accepts.
pub(super) const LOG_SEGMENT_BYTES_MAX: ByteSize = ByteSize::from_mib(2048);

/// The largest change set. A window must hold at least two.
pub(super) const CHANGE_SET_BYTES_MAX: u64 = 8 << 20;

impl Checks for ControlConfig {
    const NEEDED: Option<(&'static str, &'static str)> = Some((
        "node",
        "is missing. Give the node its name and folder: [node] with `name` and `data_dir`, as in the sample deploy/control.toml",
    ));

    fn doubts(&self) -> Vec<String> {
        let cannot_join = self.join.token_file.is_some() && self.join.endpoints.is_empty();
        let doubt = "join.endpoints is empty, so this node cannot join a cluster: name control nodes there, as HOST:PORT";
        cannot_join.then(|| doubt.to_owned()).into_iter().collect()
    }

    fn resolved(mut self) -> Self {
        self.node.resolve();
        let data = &self.node.data_dir;
        self.tls.resolve(data);
        resolve_paths(data, [&mut self.keys.root, &mut self.keys.signing, &mut self.keys.node]);
        self
    }

    fn check(&self) -> Result<(), Fault> {
        self.node.check()?;
        self.join.check(false)?;
        check_keepers(&self.keeper, &self.node.data_dir)?;
        if self.listen.grpc == self.listen.health && self.listen.grpc.port() != 0 {
            return Err(("listen.health", "is the address of listen.grpc; give it another port".into()));
        }
        if self.listen.grpc.ip().is_unspecified() && self.listen.advertise.is_none() {
            return Err((
                "listen.advertise",
                "is needed because listen.grpc is not a specific address: set it to the HOST:PORT at which others reach this node".into(),
            ));
        }
        check_range_ms("certificates.lifetime", self.certificates.lifetime, 1000, 365 * 86_400_000)?;
        check_names("certificates.names", &self.certificates.names)?;
        check_range_ms("voters.heartbeat", self.voters.heartbeat, 50, 10_000)?;
        check_range_ms("cluster.lease", self.cluster.lease, 3000, 86_400_000)?;
        if let Some(offline) = self.cluster.edge_offline_max.duration()
            && offline < self.cluster.lease
        {
            return Err(("cluster.edge_offline_max", "is shorter than cluster.lease; it must be at least as long".into()));
        }
        let limits = &self.limits;
        check_range("limits.proposals_queued_max", limits.proposals_queued_max, 1, 1 << 20)?;
        check_range(
            "limits.window_bytes",
            limits.window_bytes,
            ByteSize::from_bytes(2 * CHANGE_SET_BYTES_MAX),
            ByteSize::from_bytes(1 << 40),
        )?;
        check_range("limits.subscribers_max", limits.subscribers_max, 1, 1 << 20)?;
        check_range("limits.snapshots_sent_max", limits.snapshots_sent_max, 1, 1 << 10)?;
        check_range("limits.log_segment_bytes", limits.log_segment_bytes, ByteSize::from_mib(1), LOG_SEGMENT_BYTES_MAX)?;
        check_range("limits.snapshot_entries", limits.snapshot_entries, 100, 1 << 32)?;
        check_range("limits.deks_cached_max", limits.deks_cached_max, 1, 1 << 24)?;
        for node in &self.register {
            if (node.role == RegisteredRole::Edge) != node.envelope_key.is_some() {
                return Err((
                    "register.envelope_key",
                    format!("is wrong for node {}: an edge needs this key, and a relay must not have one", node.id),
                ));
            }
        }
        self.lookups.check(&self.listen, &self.peer)?;
        if let Some(dashboard) = &self.dashboard {
            dashboard.check([self.listen.grpc, self.listen.health].into_iter().chain(self.lookups.grpc))?;
        }
        self.connections.check()?;
        self.rates.check()?;
        self.snapshots.check()?;
        self.audit.check()?;
        self.log.check()?;
        self.shutdown.check()
    }
}
