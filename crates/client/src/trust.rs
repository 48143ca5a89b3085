//! A client trusts a list of certificate authorities, and updates the list when the cluster replaces its authority.
//!
//! Each reply of a control node names the version of the current list ([`wire::TRUST_METADATA`]). If that is newer than
//! the client's list, the client takes four steps:
//!
//! 1. It asks for the new list over a connection that its own list verifies.
//! 2. It opens new connections, which only the new list verifies, and asks again.
//! 3. If both answers are the same, new calls use the new connections. Running calls and open streams end on the old
//!    ones.
//! 4. It keeps the new list in memory, and in the file that [`Config::trust_file`] names.
//!
//! Edges do not report the list, so a client of edges learns of a new one from that file. It looks there if the program
//! has set [`Config::trust_asked_every`].
//!
//! **Invariants**
//! 1. The client takes a list from a server only if it is newer, and if both a server that the old list verifies and
//!    one that the new list verifies return it. It trusts a newer list in the file as it trusts its configuration.
//! 2. Only one attempt runs at a time. After a failed one, the next waits [`RETRY_AFTER`]. No call waits for an
//!    attempt.
//!
//! **Limits**
//! - The client never takes a list from an edge. The harm that a stolen edge can do ends with its certificate, but a
//!   false list would stay for ever.
//! - Someone who holds the key of a former authority can pass for a server, and return any list, until the client has
//!   learned of the replacement.

use std::{
    fs, io,
    path::Path,
    pin::Pin,
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};

use parking_lot::RwLock;
use tonic::{Response, metadata::MetadataMap};
use wire::{TRUST_METADATA, v1};

use crate::{
    Client, ClientError, Config, ConfigError,
    config::Target,
    connect::{self, Route},
    retry,
};

/// The line before the first certificate names the version of the list. PEM readers skip it (RFC 7468, section 2).
/// Nodes write the same format.
const VERSION: &str = "cinnabar-trust-version: ";
/// The time to ask for a list, and again to try it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failed attempt.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Returns the version of a PEM CA bundle. It is 0 if the CA has never been rotated.
pub fn trust_version(text: &str) -> u32 {
    text.lines().find_map(|line| line.strip_prefix(VERSION)?.trim().parse().ok()).unwrap_or(0)
}

/// Encodes a reply's CA bundle as PEM, in the format that nodes use.
pub fn trust_pem(reply: &v1::ShowAuthorityReply) -> String {
    let lines = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    let blocks = reply
        .authorities
        .iter()
        .map(|one| pem::encode_config(&pem::Pem::new("CERTIFICATE", &one.certificate[..]), lines));
    std::iter::once(format!("{VERSION}{}\n", reply.version)).chain(blocks).collect()
}

/// The list of authorities that a client trusts, and the connections that it verifies.
pub(crate) struct Trust {
    /// The settings for all routes, with the current list.
    config: RwLock<Config>,
    routes: RwLock<Vec<Route>>,
    /// The version of the current list.
    held: AtomicU32,
    /// An update of the list is running.
    busy: AtomicBool,
}

impl Trust {
    /// Starts with the configured list, or with the one in the file if that is newer.
    pub(crate) fn new(mut config: Config) -> Result<Self, ConfigError> {
        let mut held = 0;
        if let Target::Tls { tls, .. } = &mut config.target {
            if let Some(saved) = read_list(config.trust_file.as_deref())?
                && trust_version(&saved) > trust_version(&tls.ca_pem)
            {
                tls.ca_pem = saved;
            }
            held = trust_version(&tls.ca_pem);
        }
        let routes = connect::make_routes(&config)?;
        Ok(Self {
            routes: RwLock::new(routes),
            held: AtomicU32::new(held),
            config: RwLock::new(config),
            busy: AtomicBool::new(false),
        })
    }

    pub(crate) fn routes<T>(&self, look: impl FnOnce(&[Route]) -> T) -> T {
        look(&self.routes.read())
    }

    /// Drops the connections if `is_due` says so. No call takes a route in between.
    pub(crate) fn reconnect_if(&self, is_due: impl FnOnce() -> bool) {
        let config = self.config();
        let mut routes = self.routes.write();
        // This cannot fail, because the same settings have made the present routes.
        if is_due()
            && let Ok(new) = connect::make_routes(&config)
        {
            *routes = new;
        }
    }

    fn config(&self) -> Config {
        self.config.read().clone()
    }

    /// Switches to a new list. Calls use these routes from now on.
    fn switch_list(&self, config: Config, routes: Vec<Route>, version: u32) {
        *self.routes.write() = routes;
        *self.config.write() = config;
        self.held.store(version, Ordering::Release);
        tracing::info!(version, "the cluster CA was rotated; now using the new CA bundle");
    }

    /// Switches to the list in the file if it is newer than the current one.
    fn update_from_file(&self) -> Result<(), ConfigError> {
        let mut config = self.config();
        let Target::Tls { tls, .. } = &mut config.target else { return Ok(()) };
        let Some(saved) = read_list(config.trust_file.as_deref())? else { return Ok(()) };
        let version = trust_version(&saved);
        if version > self.held.load(Ordering::Acquire) {
            tls.ca_pem = saved;
            let routes = connect::make_routes(&config)?;
            self.switch_list(config, routes, version);
        }
        Ok(())
    }
}

/// Reads the list in a file. Returns none if there is no such file yet.
fn read_list(path: Option<&Path>) -> Result<Option<String>, ConfigError> {
    let Some(path) = path else { return Ok(None) };
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(ConfigError::TrustFile { path: path.to_owned(), source }),
    }
}

/// Returns the version of the list that a reply names, or 0 if it names none.
pub(crate) fn read_version(metadata: &MetadataMap) -> u32 {
    metadata.get(TRUST_METADATA).and_then(|version| version.to_str().ok()?.parse().ok()).unwrap_or(0)
}

impl Client {
    fn note_token_expiry(&self, metadata: &MetadataMap) {
        if let Some(left) = metadata.get(wire::TOKEN_EXPIRY_METADATA).and_then(|left| left.to_str().ok()?.parse().ok())
            && let Some(seen) = &self.trust().config.read().expiry_seen
        {
            seen.store(left, Ordering::Relaxed);
        }
    }

    /// Looks at the version that a reply names, and starts an update if it is newer than the current list.
    pub(crate) fn note_trust<A>(&self, response: &Response<A>) {
        self.note_token_expiry(response.metadata());
        let named = read_version(response.metadata());
        if named == 0 {
            return;
        }
        let trust = self.trust();
        match &trust.config.read().trust_seen {
            Some(seen) => drop(seen.fetch_max(named, Ordering::Relaxed)),
            None if named > trust.held.load(Ordering::Acquire) && !trust.busy.swap(true, Ordering::AcqRel) => {
                drop(tokio::spawn(run_update(self.clone())))
            }
            None => {}
        }
    }

    /// Returns the version of the CA bundle that this client trusts. It is 0 if the CA has never been rotated.
    pub fn trust_held(&self) -> u32 {
        self.trust().held.load(Ordering::Acquire)
    }

    /// Waits until no update is running.
    #[cfg(test)]
    pub(crate) async fn wait_for_update(&self) {
        while self.trust().busy.load(Ordering::Acquire) {
            tokio::task::yield_now().await;
        }
    }

    /// Takes the cluster's list of authorities if it is newer.
    async fn update_from_cluster(&self) -> Result<(), UpdateError> {
        let trust = self.trust();
        let offered = self
            .timeout(REQUEST_TIMEOUT)
            .show_authority(v1::ShowAuthorityRequest {})
            .await
            .map_err(UpdateError::NotSent)?;
        if offered.version <= trust.held.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut config = trust.config();
        let Target::Tls { tls, .. } = &mut config.target else { return Ok(()) };
        tls.ca_pem = trust_pem(&offered);
        // The trial client must not start an update of its own.
        let trial = Self::new(Config { trust_seen: Some(Default::default()), trust_file: None, ..config.clone() })
            .map_err(UpdateError::Unusable)?;
        let again = trial
            .timeout(REQUEST_TIMEOUT)
            .show_authority(v1::ShowAuthorityRequest {})
            .await
            .map_err(UpdateError::NotProven)?;
        if again.version != offered.version || trust_pem(&again) != trust_pem(&offered) {
            return Err(UpdateError::ListsDiffer);
        }
        // Keep the connections that the trial has just used.
        let routes = trial.trust().routes(<[Route]>::to_vec);
        if let Some((path, Err(error))) =
            config.trust_file.as_deref().map(|path| (path, write_list(path, &trust_pem(&offered))))
        {
            tracing::warn!(
                path = %path.display(),
                %error,
                "cannot save the new CA bundle; this client will revert to the old one on restart"
            );
        }
        trust.switch_list(config, routes, offered.version);
        Ok(())
    }
}

/// The reason why a list was not taken.
#[derive(Debug, thiserror::Error)]
enum UpdateError {
    #[error("the cluster did not return the CA bundle")]
    NotSent(#[source] ClientError),
    #[error("the new CA bundle is invalid")]
    Unusable(#[source] ConfigError),
    #[error("no server has a certificate from a CA in the new bundle")]
    NotProven(#[source] ClientError),
    #[error("two servers returned different CA bundles")]
    ListsDiffer,
}

/// The future is boxed because it contains calls, and a call can start this function again.
fn run_update(client: Client) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(async move {
        if let Err(error) = client.update_from_cluster().await {
            tracing::warn!(error = types::with_causes(&error), "cannot verify the cluster's new CA yet; will retry");
            retry::wait(RETRY_AFTER).await;
        }
        client.trust().busy.store(false, Ordering::Release);
    })
}

/// Regularly looks for a newer list in the file and asks for one, until the client is dropped.
pub(crate) async fn ask_every(every: Duration, client: impl Fn() -> Option<Client>) {
    loop {
        retry::wait(every).await;
        let Some(client) = client() else { return };
        let trust = client.trust();
        if !trust.busy.swap(true, Ordering::AcqRel) {
            if let Err(error) = trust.update_from_file() {
                tracing::warn!(
                    error = types::with_causes(&error),
                    "cannot load the CA bundle file; keeping the current bundle"
                );
            }
            trust.busy.store(false, Ordering::Release);
        }
        // The reply names the version of the list, and `note_trust` does the rest.
        let _ = client.timeout(REQUEST_TIMEOUT).show_authority(v1::ShowAuthorityRequest {}).await;
    }
}

/// Replaces the list in the file. Certificates are no secret, and programs of other users may read the same file.
fn write_list(path: &Path, text: &str) -> io::Result<()> {
    disk::replace_file(path, text.as_bytes(), Some(disk::FileAccess { mode: 0o644, owner: None, group: None }))
}
