//! Client configuration: servers, credentials, timeouts and retries.

use std::{
    fmt, io,
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use parking_lot::Mutex;
use types::Position;
use wire::ReaderKind;
use zeroize::Zeroizing;

use crate::{ClientError, ConfigError, Proxy, Retries, Update};

/// The default timeout of a call, including retries.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// A bearer token. It is zeroed on drop and never printed.
#[derive(Clone)]
pub struct Token(Zeroizing<String>);

impl Token {
    /// Parses a token, trimming surrounding whitespace.
    ///
    /// # Errors
    /// Returns [`ConfigError::Token`] if the text cannot be sent in a header.
    pub fn new(text: impl Into<Zeroizing<String>>) -> Result<Self, ConfigError> {
        let text = text.into();
        let trimmed = text.trim();
        if trimmed.is_empty() || !trimmed.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(ConfigError::Token);
        }
        Ok(Self(Zeroizing::new(trimmed.to_owned())))
    }

    /// Returns the value of the `authorization` header.
    pub(crate) fn bearer(&self) -> Zeroizing<String> {
        Zeroizing::new(format!("Bearer {}", self.0.as_str()))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// A client certificate and its key.
#[derive(Clone)]
pub struct Identity {
    /// The certificate, followed by the chain up to the CA, as PEM.
    pub certificate_pem: String,
    /// The private key as PEM (PKCS#8, SEC 1 or PKCS#1).
    pub key_pem: Zeroizing<String>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Identity(..)")
    }
}

/// The TLS settings: which CA to trust, and which certificate to present.
#[derive(Clone, Debug, Default)]
pub struct Tls {
    /// The cluster's CA certificates as PEM. The client trusts no other CA.
    pub ca_pem: String,
    /// A client certificate. It is not needed if the client has a token.
    pub identity: Option<Identity>,
    /// The name that the server's certificate must have, if it is not the host of the address.
    pub server_name: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) enum Target {
    Unix(PathBuf),
    Tls { addresses: Vec<String>, tls: Tls },
}

/// The callback that decides whether to keep retrying after the normal retries. See [`Config::patience`].
#[derive(Clone)]
pub(crate) struct Patience(pub(crate) Arc<dyn Fn(&ClientError) -> bool + Send + Sync>);

impl fmt::Debug for Patience {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Patience(..)")
    }
}

/// The callback that receives warnings. See [`Config::on_warning`].
#[derive(Clone)]
pub(crate) struct WarningHandler(pub(crate) Arc<dyn Fn(&str) + Send + Sync>);

impl fmt::Debug for WarningHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WarningHandler(..)")
    }
}

/// The callback that saves what the client learns. See [`Config::on_update`].
#[derive(Clone)]
pub(crate) struct UpdateHandler(pub(crate) Arc<dyn Fn(Update<'_>) + Send + Sync>);

impl fmt::Debug for UpdateHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UpdateHandler(..)")
    }
}

/// How the client describes itself to edges. Set by [`Config::reader`].
#[derive(Clone, Debug)]
pub(crate) struct ReaderLabel {
    pub(crate) kind: ReaderKind,
    pub(crate) instance: String,
}

/// The shared state of a client that reads from remote edges. See [`Config::edges`].
pub(crate) struct Remote {
    pub(crate) read_ca: Box<dyn Fn() -> io::Result<String> + Send + Sync>,
    pub(crate) newest: Mutex<Option<Position>>,
}

impl fmt::Debug for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Remote(..)")
    }
}

/// The settings of a client.
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) target: Target,
    pub(crate) token: Option<Token>,
    pub(crate) timeout: Duration,
    pub(crate) retries: Retries,
    pub(crate) patience: Option<Patience>,
    pub(crate) on_warning: Option<WarningHandler>,
    pub(crate) changes_seen: Option<Arc<AtomicBool>>,
    pub(crate) proposing: Option<Proposing>,
    pub(crate) connections: usize,
    /// The control nodes, as the cluster last listed them.
    pub(crate) members: Vec<String>,
    pub(crate) calls_members: bool,
    pub(crate) follows_bundle: bool,
    pub(crate) on_update: Option<UpdateHandler>,
    pub(crate) expiry_seen: Option<Arc<AtomicU64>>,
    pub(crate) trust_file: Option<PathBuf>,
    pub(crate) trust_asked_every: Option<Duration>,
    pub(crate) control_only: bool,
    pub(crate) reader: Option<ReaderLabel>,
    pub(crate) remote: Option<Arc<Remote>>,
    pub(crate) proxy: Option<Proxy>,
}

impl Config {
    /// Connects to a server on a UNIX socket of this machine.
    pub fn unix(socket: impl Into<PathBuf>) -> Self {
        Self::new(Target::Unix(socket.into()))
    }

    /// Connects to servers over TLS. Each address is `HOST:PORT`. A call that fails on one server is retried on the
    /// next. A client of control nodes also uses the other members, once a response has listed them.
    pub fn tls(addresses: impl IntoIterator<Item = impl Into<String>>, tls: Tls) -> Self {
        Self::new(Target::Tls { addresses: addresses.into_iter().map(Into::into).collect(), tls })
    }

    fn new(target: Target) -> Self {
        Self {
            target,
            token: None,
            timeout: DEFAULT_TIMEOUT,
            retries: Retries::default(),
            patience: None,
            on_warning: None,
            changes_seen: None,
            proposing: None,
            connections: 1,
            members: Vec::new(),
            calls_members: true,
            follows_bundle: true,
            on_update: None,
            expiry_seen: None,
            trust_file: None,
            trust_asked_every: None,
            control_only: false,
            reader: None,
            remote: None,
            proxy: None,
        }
    }

    /// Sends this token with every call.
    #[must_use]
    pub fn token(mut self, token: Token) -> Self {
        self.token = Some(token);
        self
    }

    /// Connects to TLS servers through this HTTP proxy, if there is one. The client never reads `HTTPS_PROXY`.
    #[must_use]
    pub fn proxy(mut self, proxy: Option<Proxy>) -> Self {
        self.proxy = proxy;
        self
    }

    /// Sets the timeout for each call, including retries. The default is 10 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Tells edges how this client uses values, and which instance it is. `instance` may be empty, or up to 200
    /// printable ASCII characters.
    #[must_use]
    pub fn reader(mut self, kind: ReaderKind, instance: impl Into<String>) -> Self {
        self.reader = Some(ReaderLabel { kind, instance: instance.into() });
        self
    }

    /// Sets the retry policy.
    #[must_use]
    pub fn retries(mut self, retries: Retries) -> Self {
        self.retries = retries;
        self
    }

    /// Calls `should_retry` after each transient failure once [`Retries`] is exhausted. While it returns true, calls
    /// are retried until their deadline and watches indefinitely. Use it to wait for a server to start and to report
    /// the delay.
    #[must_use]
    pub fn patience(mut self, should_retry: impl Fn(&ClientError) -> bool + Send + Sync + 'static) -> Self {
        self.patience = Some(Patience(Arc::new(should_retry)));
        self
    }

    /// Calls `handle` with each warning about a successful change, such as a variable that an app will not get. It is
    /// also called if a new CA cannot be verified or saved.
    #[must_use]
    pub fn on_warning(mut self, handle: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.on_warning = Some(WarningHandler(Arc::new(handle)));
        self
    }

    /// Sets `changed` when a server completes a call that may modify state.
    #[must_use]
    pub fn changes_seen(mut self, changed: Arc<AtomicBool>) -> Self {
        self.changes_seen = Some(changed);
        self
    }

    /// Saves each change as a proposal, with a note for its approvers. The call fails with the reason `proposed`,
    /// because the change is not made. `saved` gets the id of the first proposal.
    #[must_use]
    pub fn propose(mut self, note: String, saved: Arc<OnceLock<String>>) -> Self {
        self.proposing = Some(Proposing { note, saved });
        self
    }

    /// Sets the control nodes that an earlier client has learned. They are tried after the configured addresses.
    #[must_use]
    pub fn members(mut self, members: Vec<String>) -> Self {
        self.members = members;
        self
    }

    /// Calls only the configured addresses, and never the other control nodes.
    #[must_use]
    pub fn only_configured_addresses(mut self) -> Self {
        self.calls_members = false;
        self
    }

    /// Calls `save` when the client has learned of other control nodes or another CA bundle. The call that reveals the
    /// change returns only afterwards, so that a program which then exits has saved it.
    #[must_use]
    pub fn on_update(mut self, save: impl Fn(Update<'_>) + Send + Sync + 'static) -> Self {
        self.on_update = Some(UpdateHandler(Arc::new(save)));
        self
    }

    /// Stores the token's remaining lifetime in `seen`, in milliseconds. This happens only once a control node reports
    /// that the token expires soon.
    #[must_use]
    pub fn expiry_seen(mut self, seen: Arc<AtomicU64>) -> Self {
        self.expiry_seen = Some(seen);
        self
    }

    /// Saves the CA bundle and the control nodes in this file whenever they change. The client starts with the file's
    /// control nodes, and with its bundle if that is newer than the configured one. Use one file for each cluster.
    ///
    /// Other programs may update the file, for example with a copy of a node's `identity/ca.pem`, including its first
    /// line. They must replace it atomically with a rename. A running client detects the change only if it
    /// [polls](Config::trust_asked_every). The file is not secret, but write access to it controls which servers the
    /// client trusts.
    #[must_use]
    pub fn trust_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.trust_file = Some(path.into());
        self
    }

    /// Polls the servers and the [`Config::trust_file`] for changes. The minimum interval is one second.
    ///
    /// A client that may be idle for long periods needs this to avoid missing a CA rotation: after a control node is
    /// revoked, the previous CA is trusted for only ten minutes. A client connected to edges also needs it, because it
    /// receives new bundles only through the file.
    #[must_use]
    pub fn trust_asked_every(mut self, interval: Duration) -> Self {
        self.trust_asked_every = Some(interval.max(Duration::from_secs(1)));
        self
    }

    /// Accepts only control nodes as servers. Certificates issued for another role are rejected, even if the name
    /// matches.
    #[must_use]
    pub fn control_only(mut self) -> Self {
        self.control_only = true;
        self
    }

    /// Sets the number of connections per server, from 1 to 64. Calls use them round-robin. One is enough for most
    /// programs; two to four help under heavy load.
    #[must_use]
    pub fn connections(mut self, connections: usize) -> Self {
        self.connections = connections.clamp(1, 64);
        self
    }

    /// Returns the trusted CAs as PEM. A UNIX socket has none.
    pub(crate) fn bundle(&self) -> &str {
        match &self.target {
            Target::Unix(_) => "",
            Target::Tls { tls, .. } => &tls.ca_pem,
        }
    }

    pub(crate) fn with_bundle(&self, bundle: &str) -> Self {
        let mut config = self.clone();
        if let Target::Tls { tls, .. } = &mut config.target {
            bundle.clone_into(&mut tls.ca_pem);
        }
        config
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Proposing {
    pub(crate) note: String,
    pub(crate) saved: Arc<OnceLock<String>>,
}
