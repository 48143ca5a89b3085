//! A program describes with a [`Config`] which servers a client uses, and how.

use std::{
    fmt,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64},
    },
    time::Duration,
};

use zeroize::Zeroizing;

use crate::{ClientError, ConfigError, Retries};

/// The default time for a call, its repetitions included.
const TIMEOUT_USUAL: Duration = Duration::from_secs(10);

/// A bearer token. It is wiped when it is dropped, and no output shows it.
#[derive(Clone)]
pub struct Token(Zeroizing<String>);

impl Token {
    /// Takes a token as it was shown when it was made. Spaces and line breaks around it are removed.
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

/// Decides whether to go on after a failure.
#[derive(Clone)]
pub(crate) struct Patience(pub(crate) Arc<dyn Fn(&ClientError) -> bool + Send + Sync>);

impl fmt::Debug for Patience {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Patience(..)")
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
    pub(crate) changes_seen: Option<Arc<AtomicBool>>,
    pub(crate) connections: usize,
    pub(crate) trust_seen: Option<Arc<AtomicU32>>,
    pub(crate) expiry_seen: Option<Arc<AtomicU64>>,
    pub(crate) trust_file: Option<PathBuf>,
    pub(crate) trust_asked_every: Option<Duration>,
    pub(crate) control_only: bool,
}

impl Config {
    /// Connects to a server on a UNIX socket of this machine.
    pub fn unix(socket: impl Into<PathBuf>) -> Self {
        Self::new(Target::Unix(socket.into()))
    }

    /// Connects to servers over TLS. Each address is `HOST:PORT`. A call that fails at one server is repeated at the next.
    pub fn tls(addresses: impl IntoIterator<Item = impl Into<String>>, tls: Tls) -> Self {
        Self::new(Target::Tls { addresses: addresses.into_iter().map(Into::into).collect(), tls })
    }

    fn new(target: Target) -> Self {
        Self {
            target,
            token: None,
            timeout: TIMEOUT_USUAL,
            retries: Retries::default(),
            patience: None,
            changes_seen: None,
            connections: 1,
            trust_seen: None,
            expiry_seen: None,
            trust_file: None,
            trust_asked_every: None,
            control_only: false,
        }
    }

    /// Sends this token with every call.
    #[must_use]
    pub fn token(mut self, token: Token) -> Self {
        self.token = Some(token);
        self
    }

    /// Sets the time for each call, its repetitions included. The default is 10 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the rule for repetitions.
    #[must_use]
    pub fn retries(mut self, retries: Retries) -> Self {
        self.retries = retries;
        self
    }

    /// Asks `goes_on` after each failure that may pass, once the attempts of [`Retries`] are used up. As long as it returns true, the call is
    /// repeated until its deadline, and a watch without end. So a program can wait for a server that is not there yet, and say so.
    #[must_use]
    pub fn patience(mut self, goes_on: impl Fn(&ClientError) -> bool + Send + Sync + 'static) -> Self {
        self.patience = Some(Patience(Arc::new(goes_on)));
        self
    }

    /// Sets `changed` when a server has carried out a call that may change something.
    #[must_use]
    pub fn changes_seen(mut self, changed: Arc<AtomicBool>) -> Self {
        self.changes_seen = Some(changed);
        self
    }

    /// Reports in `seen` the highest version of the list of certificate authorities that a server has named. The client then does not
    /// update its own list. The program must do that while the old list still counts. Without this setting, a client of control nodes
    /// updates the list by itself.
    #[must_use]
    pub fn trust_seen(mut self, seen: Arc<AtomicU32>) -> Self {
        self.trust_seen = Some(seen);
        self
    }

    /// Stores the milliseconds until the token expires here, once a control node says that it is due for replacement.
    #[must_use]
    pub fn expiry_seen(mut self, seen: Arc<AtomicU64>) -> Self {
        self.expiry_seen = Some(seen);
        self
    }

    /// Keeps the list of certificate authorities in this file. The client starts with that list if it is newer than the configured one, and
    /// writes newer lists there.
    ///
    /// Other programs may write the file too, for example with a copy of a node's `identity/ca.pem`, first line included. They must write a
    /// new file beside it and rename that. A running client notices the change only if it [looks regularly](Config::trust_asked_every). The
    /// file holds nothing secret, but whoever can write it decides which servers the client trusts.
    #[must_use]
    pub fn trust_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.trust_file = Some(path.into());
        self
    }

    /// Regularly asks the servers for a newer list of certificate authorities, and looks for one in the file of [`Config::trust_file`]. The
    /// interval is at least one second.
    ///
    /// Two kinds of programs need this. One may make no call for a long time, and so miss a replacement. A former authority is trusted for
    /// only ten minutes after a control node was revoked. The other is a client of edges, which learns of a new list only from the file.
    #[must_use]
    pub fn trust_asked_every(mut self, every: Duration) -> Self {
        self.trust_asked_every = Some(every.max(Duration::from_secs(1)));
        self
    }

    /// Accepts only control nodes as servers. A certificate that the CA issued for another role is refused, whatever names it has.
    #[must_use]
    pub fn control_only(mut self) -> Self {
        self.control_only = true;
        self
    }

    /// Sets the number of connections to each server, 1 to 64. The calls use them in turn. One is enough for most programs. Under heavy
    /// use, two to four help.
    #[must_use]
    pub fn connections(mut self, connections: usize) -> Self {
        self.connections = connections.clamp(1, 64);
        self
    }

    /// Returns the number of servers. It is at least one.
    pub(crate) fn servers(&self) -> usize {
        match &self.target {
            Target::Unix(_) => 1,
            Target::Tls { addresses, .. } => addresses.len().max(1),
        }
    }
}
