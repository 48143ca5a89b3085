//! The sections that the configurations of both servers have.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use types::{ClusterId, NodeId, NodeName};

use super::{
    Fault, check_range, check_range_ms,
    units::{FileMode, HostPort, duration, is_host},
};

/// The most names in a certificate. No node has more, and the certificate still fits into one packet.
pub const CERTIFICATE_NAMES_MAX: usize = 32;

/// The folder in `node.data_dir` for a node's keys and certificate, unless the configuration names other paths.
pub const IDENTITY_FOLDER: &str = "identity";

/// Every file needs this section, with `name` and `data_dir`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// The node's number in the registry. By default, it is the number in its certificate. If you set it, the two must be equal.
    ///
    /// Example: `1`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<NodeId>,
    /// The node's name, for people.
    pub name: NodeName,
    /// The folder for everything that the node stores: encrypted values, and the keys that open them. Without a `[[keeper]]`, anyone who
    /// has this folder can read all values. If it is missing, the node creates it with mode 0700.
    pub data_dir: PathBuf,
    /// The id of the cluster. By default, it is the one in the node's certificate.
    ///
    /// Example: `"00112233445566778899aabbccddeeff"`
    #[serde(default, skip_serializing_if = "Option::is_none", with = "hex_id")]
    pub cluster: Option<ClusterId>,
}

impl Node {
    /// Makes the path of the data folder absolute, so that it stays valid if the process changes its working directory.
    pub(super) fn resolve(&mut self) {
        if let Ok(absolute) = std::path::absolute(&self.data_dir) {
            self.data_dir = absolute;
        }
    }

    pub(super) fn check(&self) -> Result<(), Fault> {
        if self.data_dir.as_os_str().is_empty() {
            return Err(("node.data_dir", "is empty: name the folder for everything that the node stores".into()));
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

/// The node's certificate, its key, and the CAs that it trusts, all as PEM files. A relative path starts at `node.data_dir`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsFiles {
    /// The node's certificate, followed by those that link it to the CA. It has exactly one URI name, `spiffe://CLUSTER/node/ID`.
    pub cert: PathBuf,
    /// The certificate's private key, with mode 0600. With a `[[keeper]]`, it is in the locked file instead.
    pub key: PathBuf,
    /// The CA certificates with which other nodes are verified.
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

/// The relative path of a file in the identity folder.
pub(super) fn identity_path(file: &str) -> PathBuf {
    Path::new(IDENTITY_FOLDER).join(file)
}

/// Makes relative paths absolute, starting at the data folder.
pub(super) fn resolve_paths<'a>(data_dir: &Path, paths: impl IntoIterator<Item = &'a mut PathBuf>) {
    for path in paths {
        *path = data_dir.join(&*path);
    }
}

/// A node gets its first certificate with these settings. Once it has one, it ignores them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Join {
    /// The file with the join token, with mode 0600. If it is missing or empty, the node waits for it. Delete it after the join: a
    /// token with uses left admits a thief. The variable `CINNABAR_JOIN_TOKEN_FILE` can name another file.
    ///
    /// Example: `"/etc/cinnabar/join.token"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// Existing control nodes, which the node asks in turn.
    pub endpoints: Vec<HostPort>,
    /// Only for edges whose machines are made anew under the same name. If an edge of this name is registered, the new one waits until
    /// that has been silent for a minute, and then removes it. Both must have the same labels and key domains.
    pub replace: bool,
    /// Only for edges on Kubernetes. The file with the token of the edge's pod, which admits it in place of a join token if a rule
    /// matches. It needs `pin_file`.
    ///
    /// Example: `"/run/cinnabar-identity/token"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_token_file: Option<PathBuf>,
    /// The file with the pin that `cinnabar issuer audiences` shows. The edge joins only the cluster that has this CA and these first
    /// signers. While the file is missing, the edge uses `token_file`, or waits if there is none.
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

    /// Checks the keys for a pod's token, which can admit only an edge.
    pub(super) fn check(&self, is_edge: bool) -> Result<(), Fault> {
        match (&self.pod_token_file, &self.pin_file) {
            (Some(_), _) if !is_edge => Err(("join.pod_token_file", "admits only edges; this node needs join.token_file".into())),
            (Some(_), None) => Err(("join.pin_file", "is missing, so the edge could not recognise its cluster".into())),
            (None, Some(_)) => Err(("join.pod_token_file", "is missing, but join.pin_file is of use only with it".into())),
            _ => Ok(()),
        }
    }
}

/// Checks that the names fit into a certificate.
pub(super) fn check_names(key: &'static str, names: &[String]) -> Result<(), Fault> {
    check_range(key, names.len(), 0, CERTIFICATE_NAMES_MAX - 8)?;
    match names.iter().find(|name| !is_host(name)) {
        Some(wrong) => Err((key, format!("contains {wrong:?}, which is neither a DNS name nor an address"))),
        None => Ok(()),
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnixListen {
    /// The path of the socket. Its folder must exist.
    ///
    /// Example: `"/run/cinnabar/control.sock"`
    pub path: PathBuf,
    /// The mode and the group of the socket decide who may connect. The group is that of the node's user.
    #[serde(default = "socket_mode")]
    pub mode: FileMode,
}

/// The longest path of a socket. Linux takes 107 bytes, and while a server starts, its socket has four more at the end.
const SOCKET_PATH_MAX: usize = 103;

impl UnixListen {
    pub fn check(&self, key: &'static str) -> Result<(), Fault> {
        match self.path.as_os_str().len() {
            0..=SOCKET_PATH_MAX => Ok(()),
            length => {
                Err((key, format!("has {length} bytes, but the path of a socket has at most {SOCKET_PATH_MAX}: choose a shorter one")))
            }
        }
    }
}

/// Lets owner and group connect. Put the users of the services into the group.
pub(super) const fn socket_mode() -> FileMode {
    FileMode::new(0o660)
}

/// Each listener has these limits for itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConnectionLimits {
    /// The most open connections. When all are in use, a new connection replaces the oldest one that has not made a successful call yet. If
    /// there is none, it replaces a connection of an address or caller that holds more than a quarter of all, or it is closed.
    pub connections_max: usize,
    /// The most TLS handshakes in progress. When all are taken, a new one replaces the oldest, once that has lasted a second.
    pub handshakes_max: usize,
    /// The time from accepting a connection to the end of its TLS handshake.
    #[serde(with = "duration")]
    pub handshake_timeout: Duration,
    /// A call that takes longer ends with `deadline_exceeded`. This includes its upload, which also needs a link of at least 32 kbit/s.
    #[serde(with = "duration")]
    pub request_timeout: Duration,
    /// The most calls at a time on one connection.
    pub streams_max: u32,
    /// After this time, a client has to connect again and show its certificate again. An edge's stream from a control node lasts as long as
    /// the edge's certificate.
    #[serde(with = "duration")]
    pub connection_age_max: Duration,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self {
            // An idle connection costs about 50 KiB, with its HTTP/2 windows.
            connections_max: 4096,
            // A handshake costs about 1 ms of a core, and as much memory as an open connection. A few cores cannot do this many in a
            // second. So someone who sends only half a handshake has to open more than this many in a second to get in anyone's way.
            handshakes_max: 1024,
            // A handshake takes two round trips. A client that needs more than 5 s only blocks a place.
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
    pub(super) fn check(&self) -> Result<(), Fault> {
        check_range("connections.connections_max", self.connections_max, 1, 1 << 20)?;
        check_range("connections.handshakes_max", self.handshakes_max, 1, 1 << 16)?;
        check_range("connections.streams_max", self.streams_max, 1, 1 << 16)?;
        check_range_ms("connections.handshake_timeout", self.handshake_timeout, 1, MAX_WAIT_MS)?;
        check_range_ms("connections.request_timeout", self.request_timeout, 1, MAX_WAIT_MS)?;
        check_range_ms("connections.connection_age_max", self.connection_age_max, 1, MAX_WAIT_MS)
    }
}

/// 30 days. No wait in a server should be longer.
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

/// Log lines go to standard error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// `"json"` is for machines, and `"pretty"` for people.
    pub format: LogFormat,
    /// A level for all parts, or also levels for single parts, such as `"info,feed=debug"`. The syntax is that of tracing's `EnvFilter`.
    pub filter: String,
}

impl LogConfig {
    pub fn check(&self) -> Result<(), Fault> {
        crate::telemetry::parse_filter(&self.filter).map(drop).map_err(|error| ("log.filter", error.to_string()))
    }
}

/// At `info`, the consensus library describes its inner work at length. Everything that concerns an operator is a warning.
const USUAL_FILTER: &str = "info,openraft=warn";

impl Default for LogConfig {
    fn default() -> Self {
        Self { format: LogFormat::Json, filter: USUAL_FILTER.into() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Shutdown {
    /// After SIGTERM, work in progress has this long to finish. Keep this shorter than `TimeoutStopSec` of the systemd unit.
    #[serde(with = "duration")]
    pub deadline: Duration,
}

/// 20 s. Accepted writes end within milliseconds, so this leaves room for a slow disk.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(20);

impl Default for Shutdown {
    fn default() -> Self {
        Self { deadline: SHUTDOWN_DEADLINE }
    }
}

impl Shutdown {
    pub(super) fn check(&self) -> Result<(), Fault> {
        check_range_ms("shutdown.deadline", self.deadline, 100, 600_000)
    }
}
