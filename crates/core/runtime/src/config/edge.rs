//! The configuration of an edge: its sections, their defaults, and the checks between them.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{
    AccessLogConfig, ByteSize, Checks, ConnectionLimits, ConsumerPattern, DurationOrNever, FileMode, HostPort,
    InvalidSetting, Join, KeeperConfig, LogConfig, Node, PeerRule, RelayConfig, Shutdown, TlsFiles, UnitRule,
    UnixListen, check_range, check_range_ms,
    control::{CHANGE_SET_BYTES_MAX, LOG_SEGMENT_BYTES_MAX, node_name, strip_trailing_dot},
    keepers::check_keepers,
    sections::{MAX_WAIT_MS, check_names, identity_path, resolve_paths, socket_mode},
    units::duration,
};

/// Edge configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EdgeConfig {
    pub node: Node,
    pub control: ControlPlane,
    pub listen: EdgeListen,

    pub vault: VaultMounts,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub relay: Option<RelayConfig>,
    /// If `join.endpoints` is empty, the edge uses `control.relays` and `control.endpoints`.
    pub join: Join,
    #[serde(default)]
    pub tls: TlsFiles,
    #[serde(default)]
    pub keys: EdgeKeys,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keeper: Vec<KeeperConfig>,
    pub certificates: EdgeCertificates,
    pub connections: ConnectionLimits,
    pub limits: EdgeLimits,
    pub log: LogConfig,
    pub access_log: AccessLogConfig,
    pub shutdown: Shutdown,
    pub peer: Vec<PeerRule>,
    pub unit: Vec<UnitRule>,
}

/// Connection to the control plane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ControlPlane {
    /// Control node addresses, tried in order. The edge checks each server against its replica of the node registry. If
    /// `relays` is set, these addresses are only a fallback and this key has no default.
    pub endpoints: Vec<HostPort>,
    /// Also connect to the other control nodes in the edge's replica, at the addresses they advertise. Disable this if
    /// the edge must use only `endpoints`, such as a load balancer. It has no effect if `endpoints` is empty.
    pub discover: bool,
    /// Relay addresses, in order of preference. The edge replicates from the first working relay and reaches the
    /// control nodes through it.
    pub relays: Vec<HostPort>,
    /// Initial reconnect delay. It doubles after each failed attempt, with jitter.
    #[serde(with = "duration")]
    pub reconnect_min: Duration,
    /// Maximum reconnect delay.
    #[serde(with = "duration")]
    pub reconnect_max: Duration,
    /// The edge fails over from an unresponsive or lagging upstream within this time, if another upstream has newer
    /// data. A healthy upstream sends a checkpoint every second.
    #[serde(with = "duration")]
    pub silence_max: Duration,
    /// How often the edge reports who reads and holds which secrets. `"never"` disables these reports.
    pub reads_every: DurationOrNever,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EdgeListen {
    /// UNIX socket for local services.
    pub unix: UnixListen,
    /// UNIX socket from which systemd loads credentials. Without its socket unit, it is created only once a `[[unit]]`
    /// rule exists. It serves only root, but that includes root in a container, so never mount its directory into one.
    /// If you include this section, also set `mode`, which otherwise becomes 0660.
    pub credentials: UnixListen,
    /// TLS listener (HTTP and gRPC) for services on other machines.
    pub grpc: SocketAddr,
    /// Plain HTTP listener for `/livez`, `/readyz` and `/metrics`. It is unauthenticated, so keep it on loopback or a
    /// private network.
    pub health: SocketAddr,
    /// TLS listener for Vault's read-only KV API. It is off by default. Example: `"127.0.0.1:8200"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vault: Option<SocketAddr>,
}

/// Mounts of `listen.vault`. They take precedence over those that an import has recorded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct VaultMounts {
    /// Mounts that clients read as KV version 1.
    pub kv1_mounts: Vec<String>,
    /// Mounts of KV version 2 that contain a slash, such as `"teams/kv"`.
    pub kv2_mounts: Vec<String>,
}

impl VaultMounts {
    fn check(&self) -> Result<(), InvalidSetting> {
        for (key, mounts) in [("vault.kv1_mounts", &self.kv1_mounts), ("vault.kv2_mounts", &self.kv2_mounts)] {
            if let Some(mount) = mounts.iter().find(|mount| !types::vault_path::is_valid(mount)) {
                return Err((key, format!("contains {mount:?}; write a path without a leading or trailing slash")));
            }
        }

        if let Some(mount) = self.kv2_mounts.iter().find(|mount| self.kv1_mounts.contains(mount)) {
            return Err(("vault.kv2_mounts", format!("contains {mount:?}, which is also in kv1_mounts")));
        }
        Ok(())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EdgeCertificates {
    /// Additional DNS names and IP addresses (SANs) that services use to reach this edge. The certificate always
    /// includes the `listen.grpc` address.
    pub names: Vec<String>,
}

/// Key files. Relative paths are resolved against `node.data_dir`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EdgeKeys {
    /// Private key that unwraps this edge's key-encryption keys (KEKs). The edge generates it before joining. The file
    /// must have mode 0600. With a `[[keeper]]`, the key is stored in the encrypted key file instead.
    pub node: PathBuf,
    /// The control plane's initial public signing keys, which are the only ones that the edge trusts on first start.
    /// The edge writes this file when it joins.
    pub signers: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EdgeLimits {
    /// Size of the cache of the edge's replica. A replica that fits is served even while the disk hangs, except for
    /// values over 2 KiB. `cinnabar init` and `cinnabar join` write 128 MiB.
    pub index_bytes_max: ByteSize,
    /// Memory limit for cached lookups. One counts about 700 bytes, and also holds its encrypted value of up to 1 KiB.
    /// Lookups that do not fit are slower.
    pub lookup_cache_bytes: ByteSize,
    /// Memory limit for change sets received but not yet applied. At the limit, the edge pauses reading the replication
    /// stream.
    pub received_bytes_max: ByteSize,
    /// Size of each log segment file.
    pub log_segment_bytes: ByteSize,
    /// When the log exceeds this size, the edge writes a snapshot and truncates the log.
    pub log_bytes_max: ByteSize,
    /// Maximum number of decrypted data keys cached in memory.
    pub deks_cached_max: usize,
    /// Maximum number of bindings in one `GetMany`, and of concurrent lookups on one stream.
    pub lookups_pipelined_max: usize,
    /// Maximum number of open watches.
    pub watches_max: usize,
    // Ignored. The sample `edge.toml` of 0.4.0 sets this key, and a copy of that file must still load.
    #[serde(skip_serializing)]
    table_cache_bytes: Option<ByteSize>,
}

/// The default limit on lookups per batch or stream. This many take about a millisecond.
pub(super) const LOOKUPS_PIPELINED_MAX: usize = 256;
/// The default limit on open watches. Each costs a task, and an entry in the list of waiters to wake on a state change.
pub(super) const WATCHES_MAX: usize = 4096;
/// The default interval between read reports. A minute is enough, because the control plane records reads by the day.
pub(super) const READS_INTERVAL: DurationOrNever = DurationOrNever::after(Duration::from_secs(60));
/// The lowest allowed `reads_every`. Each report costs a connection or a Raft command, so reporting without a pause
/// would overload the node.
const READS_INTERVAL_MIN_MS: u128 = 100;
/// The lowest allowed `silence_max`. It must exceed the one second between checkpoints.
const SILENCE_MIN_MS: u128 = 1500;
const GRPC_PORT: u16 = 7500;
const HEALTH_PORT: u16 = 7501;

impl Default for EdgeConfig {
    fn default() -> Self {
        Self {
            node: Node {
                id: None,
                name: node_name("edge-1"),
                data_dir: "/var/lib/cinnabar/edge".into(),
                cluster: None,
            },
            control: ControlPlane::default(),
            listen: EdgeListen::default(),
            relay: None,
            join: Join::default(),
            tls: TlsFiles::default(),
            keys: EdgeKeys::default(),
            keeper: Vec::new(),
            certificates: EdgeCertificates::default(),
            connections: ConnectionLimits::default(),
            limits: EdgeLimits::default(),
            log: LogConfig::default(),
            access_log: AccessLogConfig::default(),
            shutdown: Shutdown::default(),
            peer: Vec::new(),
            unit: Vec::new(),
            vault: VaultMounts::default(),
        }
        .resolved()
    }
}

impl EdgeConfig {
    /// The names that this node requests for its certificate.
    pub fn certificate_names(&self) -> Vec<String> {
        let addresses = BTreeSet::from_iter(self.listen.vault.iter().chain([&self.listen.grpc]).map(SocketAddr::ip));
        // Every certificate includes the loopback names, so they need not be requested.
        let own = addresses
            .iter()
            .filter(|address| !address.is_unspecified() && !address.is_loopback())
            .map(ToString::to_string);
        own.chain(self.certificates.names.iter().cloned()).map(strip_trailing_dot).collect()
    }

    /// Where this node sends its join request: `join.endpoints`, or else its upstreams.
    pub fn join_endpoints(&self) -> Vec<HostPort> {
        if self.join.endpoints.is_empty() { self.control.upstreams() } else { self.join.endpoints.clone() }
    }

    /// Returns true if this node has the role `relay`.
    pub fn only_relays(&self) -> bool {
        self.relay.as_ref().is_some_and(|relay| relay.only)
    }
}

impl ControlPlane {
    /// Whether the edge may connect to control nodes that it finds in its replica. False if only relays are configured,
    /// because such an edge may have no route to the control nodes.
    pub const fn may_discover(&self) -> bool {
        self.discover && !self.endpoints.is_empty()
    }

    /// Lists the relays, and then the control nodes.
    pub fn upstreams(&self) -> Vec<HostPort> {
        self.relays.iter().chain(&self.endpoints).cloned().collect()
    }
}

impl Default for ControlPlane {
    fn default() -> Self {
        let endpoint = SocketAddr::from((Ipv4Addr::LOCALHOST, super::control::GRPC_PORT));
        Self {
            endpoints: vec![endpoint.into()],
            discover: true,
            relays: Vec::new(),
            // Roughly how soon a restarted control node can respond.
            reconnect_min: Duration::from_millis(100),
            // This bounds how long an edge takes to reconnect once the control plane has recovered from an outage.
            reconnect_max: Duration::from_secs(10),
            // Checkpoints arrive every second, so this timeout expires after three are missed.
            silence_max: Duration::from_secs(3),
            reads_every: READS_INTERVAL,
        }
    }
}

impl Default for EdgeListen {
    fn default() -> Self {
        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let unix = UnixListen { path: "/run/cinnabar/edge.sock".into(), mode: socket_mode() };
        let credentials = UnixListen { path: "/run/cinnabar-credentials/socket".into(), mode: FileMode::new(0o600) };
        Self { unix, credentials, grpc: at(GRPC_PORT), health: at(HEALTH_PORT), vault: None }
    }
}

impl Default for EdgeKeys {
    fn default() -> Self {
        Self { node: identity_path("envelope.key"), signers: identity_path("signers") }
    }
}

impl Default for EdgeLimits {
    fn default() -> Self {
        Self {
            // Large enough that an edge without this key can serve its whole replica while its disk hangs.
            index_bytes_max: ByteSize::from_mib(1024),
            // Enough for about 20,000 distinct lookups.
            lookup_cache_bytes: ByteSize::from_mib(16),
            // 32 MiB, the size of four change sets of the maximum size.
            received_bytes_max: ByteSize::from_mib(32),
            // Smaller than a voter's segments, because an edge writes less. Log compaction deletes only whole segments,
            // so up to this much obsolete data stays on disk.
            log_segment_bytes: ByteSize::from_mib(16),
            // Replaying this much at startup takes a few seconds at most.
            log_bytes_max: ByteSize::from_mib(256),
            // Enough for thousands of accounts, each of which has one or two data keys.
            deks_cached_max: 10_000,
            lookups_pipelined_max: LOOKUPS_PIPELINED_MAX,
            watches_max: WATCHES_MAX,
            table_cache_bytes: None,
        }
    }
}

crate::toml_file!(EdgeConfig);

impl Checks for EdgeConfig {
    const REQUIRED_KEY: Option<(&'static str, &'static str)> = Some((
        "node",
        "is missing. Add a [node] section with `name` and `data_dir`, as in the sample deploy/edge.toml",
    ));

    fn drop_defaults(&mut self, file: &toml::Table) {
        if !self.control.relays.is_empty() && file.get("control").and_then(|control| control.get("endpoints")).is_none()
        {
            self.control.endpoints.clear();
        }
    }

    fn warnings(&self) -> Vec<String> {
        let default = ControlPlane::default().endpoints;
        let shared_gateways = super::peers::find_shared_gateways(&self.peer);

        let mut warnings = Vec::new();
        if self.control.endpoints == default {
            warnings.push(format!(
                "control.endpoints is the default, so this edge looks for a control node at {}",
                default[0]
            ));
        }
        warnings.extend(super::peers::find_unknown_users(&self.peer));
        warnings.extend(shared_gateways);
        warnings
    }

    fn resolved(mut self) -> Self {
        self.node.resolve();
        let data = &self.node.data_dir;
        self.tls.resolve(data);
        resolve_paths(data, [&mut self.keys.node, &mut self.keys.signers]);
        self
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        self.node.check()?;
        self.join.check(!self.only_relays())?;
        check_keepers(&self.keeper, &self.node.data_dir)?;
        check_names("certificates.names", &self.certificates.names)?;
        self.listen.unix.check("listen.unix.path")?;
        self.listen.credentials.check("listen.credentials.path")?;
        self.check_control()?;

        if self.listen.grpc == self.listen.health && self.listen.grpc.port() != 0 {
            return Err(("listen.health", "conflicts with listen.grpc; use another port".into()));
        }
        if let Some(relay) = &self.relay {
            relay.check(self)?;
        }
        if let Some(vault) = self.listen.vault
            && vault.port() != 0
            && [self.listen.grpc, self.listen.health].contains(&vault)
        {
            return Err(("listen.vault", "conflicts with listen.grpc or listen.health; use another port".into()));
        }

        self.vault.check()?;
        self.check_limits()?;

        self.peer.iter().try_for_each(PeerRule::check)?;
        for rule in &self.unit {
            if !matches!(rule.consumer, ConsumerPattern::One(..)) {
                return Err((
                    "unit.consumer",
                    format!(
                        "is {} for {}; specify a single consumer, such as \"worker/shop\"",
                        rule.consumer, rule.name
                    ),
                ));
            }
        }

        self.connections.check()?;
        self.log.check()?;
        self.access_log.check()?;
        self.shutdown.check()
    }
}

/// Validates `reads_every`, the interval at which a node reports who read which secrets.
pub(super) fn check_reads_every(key: &'static str, every: DurationOrNever) -> Result<(), InvalidSetting> {
    every.duration().map_or(Ok(()), |every| check_range_ms(key, every, READS_INTERVAL_MIN_MS, MAX_WAIT_MS))
}

impl EdgeConfig {
    fn check_control(&self) -> Result<(), InvalidSetting> {
        let control = &self.control;
        if control.endpoints.is_empty() && control.relays.is_empty() {
            let message = "is empty; list at least one control node, such as \"control-1.example:7400\", or a relay in \
                 control.relays";
            return Err(("control.endpoints", message.into()));
        }

        let upstreams = control.upstreams();
        if let Some(duplicate) =
            control.relays.iter().find(|relay| upstreams.iter().filter(|other| other == relay).count() > 1)
        {
            return Err((
                "control.relays",
                format!("contains {duplicate}, which is repeated here or in control.endpoints; remove the duplicate"),
            ));
        }

        check_range_ms("control.reconnect_min", control.reconnect_min, 1, MAX_WAIT_MS)?;
        if control.reconnect_max < control.reconnect_min {
            return Err(("control.reconnect_max", "is shorter than control.reconnect_min".into()));
        }
        check_range_ms("control.reconnect_max", control.reconnect_max, 1, MAX_WAIT_MS)?;
        check_range_ms("control.silence_max", control.silence_max, SILENCE_MIN_MS, MAX_WAIT_MS)?;
        check_reads_every("control.reads_every", control.reads_every)
    }

    fn check_limits(&self) -> Result<(), InvalidSetting> {
        let limits = &self.limits;
        let mib = ByteSize::from_mib(1);
        let tib = ByteSize::from_bytes(1 << 40);

        check_range("limits.index_bytes_max", limits.index_bytes_max, mib, tib)?;
        check_range("limits.lookup_cache_bytes", limits.lookup_cache_bytes, mib, ByteSize::from_mib(4096))?;
        check_range(
            "limits.received_bytes_max",
            limits.received_bytes_max,
            ByteSize::from_bytes(2 * CHANGE_SET_BYTES_MAX),
            tib,
        )?;

        check_range("limits.log_segment_bytes", limits.log_segment_bytes, mib, LOG_SEGMENT_BYTES_MAX)?;
        if limits.log_bytes_max < limits.log_segment_bytes {
            return Err((
                "limits.log_bytes_max",
                "is smaller than limits.log_segment_bytes; it must fit at least one segment".into(),
            ));
        }

        check_range("limits.deks_cached_max", limits.deks_cached_max, 1, 1 << 24)?;
        check_range("limits.lookups_pipelined_max", limits.lookups_pipelined_max, 1, 1 << 16)?;
        check_range("limits.watches_max", limits.watches_max, 1, 1 << 20)
    }
}
