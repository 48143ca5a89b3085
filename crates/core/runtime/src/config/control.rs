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
    AccessLogConfig, AuditConfig, BackupsConfig, ByteSize, Checks, ConnectionLimits, DashboardConfig, DurationOrNever,
    HostPort, InvalidSetting, Join, KeeperConfig, LogConfig, Node, PeerRule, Rates, Shutdown, TlsFiles, UnixListen,
    check_range, check_range_ms,
    keepers::check_keepers,
    sections::{check_names, identity_path, resolve_paths},
    to_table,
    units::duration,
};

/// Control node configuration.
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
    pub audiences: Audiences,
    pub voters: Voters,
    pub connections: ConnectionLimits,
    pub limits: ControlLimits,
    pub rates: Rates,
    pub lookups: ControlLookups,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dashboard: Option<DashboardConfig>,
    pub audit: AuditConfig,
    // Kept for the upgrade from 0.4.0, whose files have `[snapshots]`.
    #[serde(alias = "snapshots")]
    pub backups: BackupsConfig,
    pub log: LogConfig,
    pub access_log: AccessLogConfig,
    pub shutdown: Shutdown,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub register: Vec<Registered>,
    /// These rules apply to the socket `lookups.unix`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peer: Vec<PeerRule>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub key_source: Vec<KeySource>,
}

/// Use the same setting on all control nodes, because the leader's applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Audiences {
    /// A name that JWT audiences may have instead of the cluster's id, as in `cinnabar:prod:lookup`. Clusters must not
    /// share a name. An empty one removes the name. Without this key, the cluster keeps the name that it has.
    ///
    /// Example: `"prod"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// Fetches an issuer's keys from a URL that requires a bearer token, instead of through OIDC discovery. If the URL ends
/// in `/openid/v1/jwks`, it is a Kubernetes API server, and the edges of its deleted Nodes are removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeySource {
    /// Name of an issuer that was created without `--keys` and `--client-id`.
    ///
    /// Example: `"kubernetes"`
    pub issuer: String,
    /// URL of the JSON Web Key Set (JWKS).
    ///
    /// Example: `"https://kubernetes.default.svc/openid/v1/jwks"`
    pub url: String,
    /// File containing the bearer token. It is read for each request.
    ///
    /// Example: `"/var/run/secrets/kubernetes.io/serviceaccount/token"`
    pub token_file: PathBuf,
    /// CA certificates for the server. Defaults to the system trust store.
    ///
    /// Example: `"/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// The labels that edges take from their Kubernetes Nodes, for rollout plans. A kubelet can set any label of its own
    /// Node that does not begin with `node-restriction.kubernetes.io/`.
    ///
    /// Example: `["topology.kubernetes.io/zone"]`
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub node_labels: Vec<String>,
}

/// Set `lookups.unix` or `lookups.grpc` to serve lookups from this control node. If the node loses contact with the
/// quorum, the same staleness limits apply as on an edge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlLookups {
    /// UNIX socket for local services.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unix: Option<UnixListen>,
    /// TLS listener (HTTP and gRPC) for services on other machines.
    ///
    /// Example: `"127.0.0.1:7402"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grpc: Option<SocketAddr>,
    /// Maximum number of bindings in one `GetMany`, and of concurrent lookups on one stream.
    pub pipelined_max: usize,
    /// Maximum number of open watches.
    pub watches_max: usize,
    /// How often the node reports who reads and holds which secrets. `"never"` disables these reports.
    pub reads_every: DurationOrNever,
}

impl ControlLookups {
    /// Whether this node serves lookups.
    pub const fn enabled(&self) -> bool {
        self.unix.is_some() || self.grpc.is_some()
    }

    fn check(&self, listen: &ControlListen, peer: &[PeerRule]) -> Result<(), InvalidSetting> {
        let taken = |at: SocketAddr| at.port() != 0 && (at == listen.grpc || at == listen.health);
        if self.grpc.is_some_and(taken) {
            return Err(("lookups.grpc", "conflicts with listen.grpc or listen.health; use another port".into()));
        }

        if self.unix.is_none() && !peer.is_empty() {
            return Err(("peer", "has rules, but no socket is configured: set lookups.unix".into()));
        }
        peer.iter().try_for_each(PeerRule::check)?;
        if let Some(unix) = &self.unix {
            unix.check("lookups.unix.path")?;
        }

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
            reads_every: super::edge::READS_INTERVAL,
        }
    }
}

/// A node to add to the registry at startup, unless it is already registered. Not needed for nodes that join with a
/// token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Registered {
    /// Numeric node id. It must match the id in the node's certificate.
    ///
    /// Example: `101`
    pub id: NodeId,
    /// Human-readable node name.
    ///
    /// Example: `"edge-1"`
    pub name: NodeName,
    /// `"edge"` holds keys and serves lookups. `"relay"` holds no keys.
    ///
    /// Example: `"edge"`
    pub role: RegisteredRole,
    /// The node's PEM certificate. Its public key identifies the node.
    ///
    /// Example: `"/etc/cinnabar/nodes/edge-1.pem"`
    pub certificate: PathBuf,
    /// Public key used to wrap key-encryption keys (KEKs) for the node. Required for an edge, and not allowed for a
    /// relay.
    ///
    /// Example: `"/etc/cinnabar/nodes/edge-1.pub"`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub envelope_key: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RegisteredRole {
    /// Holds keys and serves lookups.
    Edge,
    /// Replicates to other nodes and holds no keys.
    Relay,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlListen {
    /// TLS listener (gRPC and REST) for operators, edges and other control nodes. Clients authenticate with a
    /// certificate or a token.
    pub grpc: SocketAddr,
    /// Address that other nodes and clients use to reach this node. Defaults to `listen.grpc`. Use a DNS name if the IP
    /// address may change.
    ///
    /// Example: `"control-1.example:7400"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<HostPort>,
    /// Plain HTTP listener for `/livez`, `/readyz` and `/metrics`. It is unauthenticated, so keep it on loopback or a
    /// private network.
    pub health: SocketAddr,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlCertificates {
    /// Lifetime of the certificates that this node issues. Nodes renew a certificate after two thirds of its lifetime.
    #[serde(with = "duration")]
    pub lifetime: Duration,
    /// Additional DNS names and IP addresses (SANs) for this node's certificate. The host in `listen.advertise` is
    /// always included.
    pub names: Vec<String>,
}

/// Key files, which must all have mode 0600. Relative paths are resolved against `node.data_dir`. With a `[[keeper]]`,
/// `keys.signing` and `keys.node` are stored in the encrypted key file instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlKeys {
    /// Root key, which encrypts the other keys. It exists only on the node that bootstrapped or restored the cluster,
    /// and is not created with a `[[keeper]]`. It can decrypt every value, so move it offline after the first start.
    pub root: PathBuf,
    /// Private key that signs everything sent to edges.
    pub signing: PathBuf,
    /// Private key that unwraps this node's key-encryption keys (KEKs).
    pub node: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Voters {
    /// Interval between leader heartbeats. It must exceed the round-trip time between any two control nodes. Use the
    /// same value on all of them. A leader that is silent for three intervals is replaced.
    #[serde(with = "duration")]
    pub heartbeat: Duration,
    /// Interval between background checks of this node's Raft log and snapshot files, from 1 second to 30 days. A check
    /// reads 8 MiB per second on average, and replaces corrupt files.
    #[serde(with = "duration")]
    pub scrub_every: Duration,
    /// Address overrides for other control nodes, by name. Needed only if so many addresses have changed that the nodes
    /// cannot find each other. Remove it once `cinnabar cluster status` shows the new addresses.
    ///
    /// Example: `{ control-2 = "10.0.0.12:7400", control-3 = "10.0.0.13:7400" }`
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub moved: BTreeMap<NodeName, HostPort>,
}

/// These settings are read once, by the node that bootstraps the cluster. Changing them later or on another node has no
/// effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NewCluster {
    /// How long an edge keeps serving lookups while the control plane is unreachable. `"never"` means no limit.
    pub edge_offline_max: DurationOrNever,
    /// How long a control node keeps accepting operator tokens after losing contact with the quorum. During this time
    /// it shows only local information and rejects writes.
    #[serde(with = "duration")]
    pub lease: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlLimits {
    /// Maximum number of commands queued for the Raft log. Additional commands are rejected with `unavailable`.
    pub proposals_queued_max: usize,
    /// Memory for buffering recent change sets. An edge that lags beyond this buffer receives a snapshot.
    pub window_bytes: ByteSize,
    /// Maximum number of edges replicating from this node. Additional edges must use another control node.
    pub subscribers_max: usize,
    /// Maximum number of concurrent snapshot transfers. Additional edges wait.
    pub snapshots_sent_max: usize,
    /// Size of each Raft log segment file.
    pub log_segment_bytes: ByteSize,
    /// Number of log entries between Raft snapshots. Each snapshot contains the whole state, so the interval is up to
    /// eight times longer when the state is large. It is shorter when the log grows quickly in bytes.
    pub snapshot_entries: u64,
    /// Maximum number of decrypted data keys cached in memory.
    pub deks_cached_max: usize,
}

/// The default `edge_offline_max`: 7 days, enough for a long weekend without a control plane.
const EDGE_OFFLINE_MAX: DurationOrNever = DurationOrNever::after(Duration::from_secs(7 * 86_400));
/// The default Raft heartbeat interval. It exceeds a round trip between continents, which takes about 300 ms.
const HEARTBEAT: Duration = Duration::from_millis(400);
/// The default time for which a control node accepts operator tokens without a quorum: sixty missed checkpoints.
const LEASE: Duration = Duration::from_secs(60);
/// The default certificate lifetime, 24 hours: long enough for an overnight control plane outage, and short enough to
/// limit the use of a stolen key.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(86_400);

/// Settings that a new control node does not inherit, because they are specific to one machine.
const LOCAL_KEYS: [&str; 3] = ["folder", "moved", "names"];

pub(super) const GRPC_PORT: u16 = 7400;
const HEALTH_PORT: u16 = 7401;

impl Default for ControlConfig {
    fn default() -> Self {
        Self {
            node: Node {
                id: None,
                name: node_name("control-1"),
                data_dir: "/var/lib/cinnabar/control".into(),
                cluster: None,
            },
            listen: ControlListen::default(),
            join: Join::default(),
            tls: TlsFiles::default(),
            keys: ControlKeys::default(),
            keeper: Vec::new(),
            certificates: ControlCertificates::default(),
            cluster: NewCluster::default(),
            audiences: Audiences::default(),
            voters: Voters::default(),
            connections: ConnectionLimits::default(),
            limits: ControlLimits::default(),
            rates: Rates::default(),
            lookups: ControlLookups::default(),
            dashboard: None,
            key_source: Vec::new(),
            audit: AuditConfig::default(),
            backups: BackupsConfig::default(),
            log: LogConfig::default(),
            access_log: AccessLogConfig::default(),
            shutdown: Shutdown::default(),
            register: Vec::new(),
            peer: Vec::new(),
        }
        .resolved()
    }
}

impl ControlConfig {
    pub fn backup_directory(&self) -> PathBuf {
        self.backups.choose_directory(&self.node.data_dir)
    }

    pub const SHARED_SECTIONS: [&str; 6] = ["backups", "dashboard", "voters", "certificates", "audit", "audiences"];

    /// The advertised address of this node's gRPC listener.
    pub fn advertise(&self) -> HostPort {
        self.listen.advertise.clone().unwrap_or_else(|| self.listen.grpc.into())
    }

    /// Returns the settings that a new control node inherits, as TOML. Defaults are left out.
    pub fn render_shared_settings(&self) -> String {
        // Omit a dashboard URL that names this node's host, because it would be wrong for the new node.
        let mut own = self.clone();
        let host = self.advertise().host().to_owned();
        let names_this_host = |url: &mut String| {
            url.split(['/', '[', ']']).chain(url.split(['/', ':'])).any(|part| part.eq_ignore_ascii_case(&host))
        };
        if let Some(dashboard) = &mut own.dashboard {
            drop(dashboard.url.take_if(names_this_host));
        }

        let mut shared = to_table(&own);
        let defaults = to_table(&Self::default());
        shared.retain(|section, keys| {
            if !Self::SHARED_SECTIONS.contains(&section) {
                return false;
            }
            let Some(keys) = keys.as_table_mut() else { return false };

            let defaults = defaults.get(section);
            keys.retain(|key, value| {
                !LOCAL_KEYS.contains(&key) && defaults.and_then(|defaults| defaults.get(key)) != Some(value)
            });
            !keys.is_empty()
        });
        // Kept for the upgrade from 0.4.0, whose `join` would drop `[backups]`.
        shared.to_string().replace("[backups]", "[snapshots]")
    }

    /// The names that this node requests for its certificate.
    pub fn certificate_names(&self) -> Vec<String> {
        let host = self.advertise().host().to_owned();
        [host, types::CONTROL_SERVER_NAME.to_owned()]
            .into_iter()
            .chain(self.certificates.names.iter().cloned())
            .map(strip_trailing_dot)
            .collect()
    }
}

impl Default for ControlCertificates {
    fn default() -> Self {
        Self { lifetime: CERTIFICATE_LIFETIME, names: Vec::new() }
    }
}

/// Removes the optional trailing dot of a DNS name, because certificates list names without it.
pub(super) fn strip_trailing_dot(mut name: String) -> String {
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
        Self {
            root: identity_path("root.key"),
            signing: identity_path("signing.key"),
            node: identity_path("envelope.key"),
        }
    }
}

impl Default for NewCluster {
    fn default() -> Self {
        Self { edge_offline_max: EDGE_OFFLINE_MAX, lease: LEASE }
    }
}

impl Default for Voters {
    fn default() -> Self {
        Self { heartbeat: HEARTBEAT, scrub_every: Duration::from_secs(3600), moved: BTreeMap::new() }
    }
}

impl Default for ControlLimits {
    fn default() -> Self {
        Self {
            // A full queue takes about a quarter of a second to process. A longer queue would only add latency under
            // overload.
            proposals_queued_max: 4096,
            // 64 MiB, which holds about a minute of writes of 1 KiB at the full rate.
            window_bytes: ByteSize::from_mib(64),
            // Subscribers are limited, because each needs two tasks and memory for a flow-control window.
            subscribers_max: 4096,
            // Each snapshot reads the whole state. More at a time would slow each other down.
            snapshots_sent_max: 8,
            // Log compaction deletes only whole segments, so up to this much obsolete data stays on disk.
            log_segment_bytes: ByteSize::from_mib(64),
            // Replaying this many entries takes about a second.
            snapshot_entries: 100_000,
            // Enough for thousands of accounts, each of which has one or two data keys.
            deks_cached_max: 10_000,
        }
    }
}

/// The largest segment that the log accepts.
pub(super) const LOG_SEGMENT_BYTES_MAX: ByteSize = ByteSize::from_mib(2048);

/// The maximum size of a change set. `window_bytes` must be at least twice this size.
pub(super) const CHANGE_SET_BYTES_MAX: u64 = 8 << 20;

crate::toml_file!(ControlConfig);

impl Checks for ControlConfig {
    const REQUIRED_KEY: Option<(&'static str, &'static str)> = Some((
        "node",
        "is missing. Add a [node] section with `name` and `data_dir`, as in the sample deploy/control.toml",
    ));

    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.join.token_file.is_some() && self.join.endpoints.is_empty() {
            let warning =
                "join.endpoints is empty, so this node cannot join a cluster: list existing control nodes as HOST:PORT";
            warnings.push(warning.to_owned());
        }
        warnings.extend(super::peers::find_unknown_users(&self.peer));
        warnings
    }

    fn resolved(mut self) -> Self {
        self.node.resolve();
        let data = &self.node.data_dir;
        self.tls.resolve(data);
        resolve_paths(data, [&mut self.keys.root, &mut self.keys.signing, &mut self.keys.node]);
        self
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        self.node.check()?;
        self.join.check(false)?;
        check_keepers(&self.keeper, &self.node.data_dir)?;

        if self.listen.grpc == self.listen.health && self.listen.grpc.port() != 0 {
            return Err(("listen.health", "conflicts with listen.grpc; use another port".into()));
        }
        if self.listen.grpc.ip().is_unspecified() && self.listen.advertise.is_none() {
            return Err((
                "listen.advertise",
                "is required because listen.grpc is a wildcard address: set it to the HOST:PORT that other nodes \
                 use to reach this node"
                    .into(),
            ));
        }

        if let Some(name) = self.audiences.name.as_ref().filter(|name| !name.is_empty()) {
            name.parse::<types::ClusterName>().map_err(|error| ("audiences.name", format!("is invalid: {error}")))?;
        }

        check_range_ms("certificates.lifetime", self.certificates.lifetime, 1000, 365 * 86_400_000)?;
        check_names("certificates.names", &self.certificates.names)?;
        check_range_ms("voters.heartbeat", self.voters.heartbeat, 50, 10_000)?;
        check_range_ms("voters.scrub_every", self.voters.scrub_every, 1000, 30 * 86_400_000)?;
        check_range_ms("cluster.lease", self.cluster.lease, 3000, 86_400_000)?;
        if let Some(offline) = self.cluster.edge_offline_max.duration()
            && offline < self.cluster.lease
        {
            return Err((
                "cluster.edge_offline_max",
                "is shorter than cluster.lease; it must be at least as long".into(),
            ));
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
        check_range(
            "limits.log_segment_bytes",
            limits.log_segment_bytes,
            ByteSize::from_mib(1),
            LOG_SEGMENT_BYTES_MAX,
        )?;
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
        self.backups.check()?;
        self.audit.check()?;
        self.log.check()?;
        self.access_log.check()?;
        self.shutdown.check()
    }
}
