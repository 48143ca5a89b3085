//! Configuration sections shared by control nodes and edges.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use types::{ClusterId, NodeId, NodeName};

use super::{
    InvalidSetting, check_range, check_range_ms,
    units::{FileMode, HostPort, duration, is_host},
};

/// Maximum number of names in a certificate: enough for any node, while the certificate still fits in one packet.
pub const CERTIFICATE_NAMES_MAX: usize = 32;

/// The default subdirectory of `node.data_dir` for a node's keys and certificate.
pub const IDENTITY_DIR: &str = "identity";

/// This section is required, and must set `name` and `data_dir`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// Numeric node id. Defaults to the id in the node's certificate, and must match it if set.
    ///
    /// Example: `1`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<NodeId>,
    /// Human-readable node name.
    pub name: NodeName,
    /// Directory for all of the node's data, including encrypted values and their keys. Without a `[[keeper]]`, anyone
    /// who can read this directory can decrypt every value. It is created with mode 0700 if missing.
    pub data_dir: PathBuf,
    /// Cluster id. Defaults to the id in the node's certificate.
    ///
    /// Example: `"00112233445566778899aabbccddeeff"`
    #[serde(default, skip_serializing_if = "Option::is_none", with = "hex_id")]
    pub cluster: Option<ClusterId>,
}

impl Node {
    /// Makes `data_dir` absolute, so that it stays valid if the process changes its working directory.
    pub(super) fn resolve(&mut self) {
        if let Ok(absolute) = std::path::absolute(&self.data_dir) {
            self.data_dir = absolute;
        }
    }

    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        if self.data_dir.as_os_str().is_empty() {
            return Err(("node.data_dir", "is empty: set it to the node's data directory".into()));
        }
        match self.id {
            Some(id) => check_range("node.id", id.get(), 1, u64::MAX),
            None => Ok(()),
        }
    }
}

/// Reads and writes a cluster id as 32 hex digits. The type itself serialises to bytes, for stored formats.
mod hex_id {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};
    use types::ClusterId;

    pub(super) fn serialize<S: Serializer>(id: &Option<ClusterId>, serializer: S) -> Result<S::Ok, S::Error> {
        match id {
            Some(id) => serializer.collect_str(id),
            None => serializer.serialize_none(),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<ClusterId>, D::Error> {
        String::deserialize(deserializer)?.parse().map(Some).map_err(D::Error::custom)
    }
}

/// PEM files for mTLS: the node's certificate, private key and trusted CAs. Relative paths are resolved against
/// `node.data_dir`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsFiles {
    /// Node certificate, followed by any intermediate certificates. It must have exactly one URI SAN,
    /// `spiffe://CLUSTER/node/ID`.
    pub cert: PathBuf,
    /// Private key for the certificate, with mode 0600. With a `[[keeper]]`, it is stored in the encrypted key file
    /// instead.
    pub key: PathBuf,
    /// CA certificates used to verify other nodes.
    pub ca: PathBuf,
}

impl Default for TlsFiles {
    fn default() -> Self {
        Self { cert: identity_path("node.pem"), key: identity_path("node.key"), ca: identity_path("ca.pem") }
    }
}

impl TlsFiles {
    pub(super) fn resolve(&mut self, data_dir: &Path) {
        resolve_paths(data_dir, [&mut self.cert, &mut self.key, &mut self.ca]);
    }
}

/// The relative path of a file in the identity directory.
pub(super) fn identity_path(file: &str) -> PathBuf {
    Path::new(IDENTITY_DIR).join(file)
}

/// Resolves relative paths against the data directory.
pub(super) fn resolve_paths<'a>(data_dir: &Path, paths: impl IntoIterator<Item = &'a mut PathBuf>) {
    for path in paths {
        *path = data_dir.join(&*path);
    }
}

/// How the node joins a cluster and obtains its first certificate. Only `voter` applies once the node has a
/// certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Join {
    /// File containing the join token, with mode 0600. If it is missing or empty, the node waits for it. Delete it
    /// after joining, because an attacker could join with a token that has uses left. The environment variable
    /// `CINNABAR_JOIN_TOKEN_FILE` overrides this path.
    ///
    /// Example: `"/etc/cinnabar/join.token"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// Addresses of existing control nodes, tried in order.
    pub endpoints: Vec<HostPort>,
    /// Control nodes only: become a learner after joining, and a voter once caught up, without `cluster add` and
    /// `cluster promote`. A node that was removed does not add itself again.
    pub voter: bool,
    /// Edges only: replace a registered edge with the same name, for example when a machine is rebuilt. The new edge
    /// waits until the old one has been unreachable for a minute, then removes it. The new edge must get the same
    /// labels, unless it joins with a pod token, and all of the old edge's environments and key domains.
    pub replace: bool,
    /// Kubernetes edges only: file containing the pod's service account token. If it matches an issuer rule, the edge
    /// joins without a join token. Requires `pin_file`.
    ///
    /// Example: `"/run/cinnabar-identity/token"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_token_file: Option<PathBuf>,
    /// File containing the pin printed by `cinnabar issuer audiences`. The edge joins only a cluster whose CA and
    /// initial signers match the pin. While the file is missing, the edge uses `token_file`, or waits if there is none.
    ///
    /// Example: `"/etc/cinnabar/pin"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pin_file: Option<PathBuf>,
}

impl Join {
    /// Overrides `join.token_file`.
    pub const TOKEN_FILE_VARIABLE: &str = "CINNABAR_JOIN_TOKEN_FILE";

    pub fn locate_token(&self) -> Option<PathBuf> {
        crate::variable(Self::TOKEN_FILE_VARIABLE).map(PathBuf::from).or_else(|| self.token_file.clone())
    }

    /// Validates the pod token settings, which only an edge may use.
    pub(super) fn check(&self, is_edge: bool) -> Result<(), InvalidSetting> {
        match (&self.pod_token_file, &self.pin_file) {
            (Some(_), _) if !is_edge => {
                Err(("join.pod_token_file", "is only for edges; this node needs join.token_file".into()))
            }
            (Some(_), None) => {
                Err(("join.pin_file", "is missing; the edge needs it to verify the cluster's identity".into()))
            }
            (None, Some(_)) => Err(("join.pod_token_file", "is missing, but join.pin_file requires it".into())),
            _ => Ok(()),
        }
    }
}

/// Checks that the names fit into a certificate.
pub(super) fn check_names(key: &'static str, names: &[String]) -> Result<(), InvalidSetting> {
    check_range(key, names.len(), 0, CERTIFICATE_NAMES_MAX - 8)?;
    match names.iter().find(|name| !is_host(name)) {
        Some(wrong) => Err((key, format!("contains {wrong:?}, which is neither a DNS name nor an address"))),
        None => Ok(()),
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnixListen {
    /// Socket path. The parent directory must exist.
    ///
    /// Example: `"/run/cinnabar/control.sock"`
    pub path: PathBuf,
    /// Socket permissions, which control who can connect. The socket belongs to the group that the node runs as.
    #[serde(default = "socket_mode")]
    pub mode: FileMode,
}

/// The maximum length of a socket path. Linux allows 107 bytes, and the temporary name used during startup adds four.
const SOCKET_PATH_MAX: usize = 103;

impl UnixListen {
    pub fn check(&self, key: &'static str) -> Result<(), InvalidSetting> {
        match self.path.as_os_str().len() {
            0..=SOCKET_PATH_MAX => Ok(()),
            length => Err((
                key,
                format!("has {length} bytes, but socket paths are limited to {SOCKET_PATH_MAX}: choose a shorter one"),
            )),
        }
    }
}

/// The default socket mode, which lets the owner and group connect. Service users are expected to be in the group.
pub(super) const fn socket_mode() -> FileMode {
    FileMode::new(0o660)
}

/// These limits apply to each listener separately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConnectionLimits {
    /// Maximum number of open connections. At the limit, a new connection evicts the oldest one that has not made a
    /// successful request, or else one from an address or client that holds more than a quarter of all connections. If
    /// there is neither, the new connection is closed.
    pub connections_max: usize,
    /// Maximum number of concurrent TLS handshakes. At the limit, a new handshake evicts the oldest once that is a
    /// second old.
    pub handshakes_max: usize,
    /// Timeout for the TLS handshake, measured from when the connection is accepted.
    #[serde(with = "duration")]
    pub handshake_timeout: Duration,
    /// Timeout for a request, including its upload. Slower requests fail with `deadline_exceeded`. Uploads also need at
    /// least 32 kbit/s.
    #[serde(with = "duration")]
    pub request_timeout: Duration,
    /// Maximum number of requests that wait, such as watches, per connection. Further ones fail with `busy`. A connection
    /// has room for a quarter more, so that other requests still pass.
    pub streams_max: u32,
    /// Maximum connection age, after which the client must reconnect and present its certificate again. An edge's
    /// replication stream from a control node is exempt.
    #[serde(with = "duration")]
    pub connection_age_max: Duration,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self {
            // An idle connection costs about 50 KiB, with its HTTP/2 windows.
            connections_max: 4096,
            // A handshake costs about 1 ms of CPU time and as much memory as an open connection. At this limit, a
            // stalled handshake is evicted after a second. An attacker must therefore start more than 1,024 handshakes
            // per second to delay other clients.
            handshakes_max: 1024,
            // A handshake takes two round trips. A client that needs more than 5 s is only wasting a slot.
            handshake_timeout: Duration::from_secs(5),
            // Longer than any call except `--wait` and streams, which have their own deadlines.
            request_timeout: Duration::from_secs(30),
            // Enough for a client that keeps 64 writes or lookups in progress on one connection.
            streams_max: 256,
            // One hour. A connection can outlive a replaced certificate by at most this time.
            connection_age_max: Duration::from_secs(3600),
        }
    }
}

impl ConnectionLimits {
    /// The number of streams that a client may open on an HTTP/2 connection, or cancel at once.
    pub const fn http2_streams_max(&self) -> u32 {
        self.streams_max + self.streams_max.div_ceil(4)
    }

    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        check_range("connections.connections_max", self.connections_max, 1, 1 << 20)?;
        check_range("connections.handshakes_max", self.handshakes_max, 1, 1 << 16)?;
        check_range("connections.streams_max", self.streams_max, 1, 1 << 16)?;
        check_range_ms("connections.handshake_timeout", self.handshake_timeout, 1, MAX_WAIT_MS)?;
        check_range_ms("connections.request_timeout", self.request_timeout, 1, MAX_WAIT_MS)?;
        check_range_ms("connections.connection_age_max", self.connection_age_max, 1, MAX_WAIT_MS)
    }
}

/// The upper limit for configured timeouts and intervals: 30 days.
pub(super) const MAX_WAIT_MS: u128 = 30 * 86_400_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One JSON object per line, for machines.
    #[default]
    Json,
    /// Readable text, for a terminal.
    Pretty,
}

/// Logs are written to standard error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// `"json"` for structured logs, or `"pretty"` for human-readable text.
    pub format: LogFormat,
    /// Log level, with optional per-module overrides such as `"info,feed=debug"`. Uses the `EnvFilter` syntax of the
    /// tracing crate.
    pub filter: String,
}

impl LogConfig {
    pub fn check(&self) -> Result<(), InvalidSetting> {
        crate::telemetry::parse_filter(&self.filter).map(drop).map_err(|error| ("log.filter", error.to_string()))
    }
}

/// The default log filter. It limits openraft to warnings, because its `info` messages are verbose and of no use to an
/// operator.
const DEFAULT_FILTER: &str = "info,openraft=warn";

impl Default for LogConfig {
    fn default() -> Self {
        Self { format: LogFormat::Json, filter: DEFAULT_FILTER.into() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Shutdown {
    /// Grace period for in-flight work after SIGTERM. Keep it shorter than the systemd unit's `TimeoutStopSec`.
    #[serde(with = "duration")]
    pub deadline: Duration,
}

/// The default shutdown grace period. Accepted writes normally take milliseconds, so this leaves room for a slow disk.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(20);

impl Default for Shutdown {
    fn default() -> Self {
        Self { deadline: SHUTDOWN_DEADLINE }
    }
}

impl Shutdown {
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        check_range_ms("shutdown.deadline", self.deadline, 100, 600_000)
    }
}
