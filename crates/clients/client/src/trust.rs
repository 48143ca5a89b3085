//! Keeps the client's CA bundle current when the cluster rotates its CA.
//!
//! Each response from a control node carries the current bundle version ([`wire::TRUST_METADATA`]). If that is newer
//! than the client's, the client takes four steps:
//!
//! 1. It fetches the new bundle over a connection verified by the old one.
//! 2. It opens connections verified only by the new bundle, and fetches it again.
//! 3. If both responses match, new calls use the new connections. Running calls and streams finish on the old ones.
//! 4. It keeps the new bundle in memory and in the [`Config::trust_file`].
//!
//! Edges do not report the bundle, so their clients get a new one from that file, which they poll if
//! [`Config::trust_asked_every`] is set.
//!
//! **Invariants**
//! 1. A bundle from a server is accepted only if it is newer, and is returned both by a server that the old bundle
//!    verifies and by one that the new bundle verifies. A newer bundle in the file is trusted like configuration.
//! 2. Only one update runs at a time. After a failure, the next waits [`RETRY_AFTER`]. No call waits for an update.
//!
//! **Limits**
//! - A bundle is never accepted from an edge. A compromised edge is harmless once its certificate expires, but a
//!   forged bundle would be permanent.
//! - The holder of a former CA's key can impersonate a server and return any bundle, until the client has learned of
//!   the rotation.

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

/// Prefixes the bundle's version, on the line before the first certificate. PEM parsers skip that line (RFC 7468,
/// section 2). Nodes write the same format.
const VERSION_PREFIX: &str = "cinnabar-trust-version: ";
/// The timeout for fetching a bundle, and again for verifying it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before retrying a failed CA bundle update.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Returns the version of a PEM CA bundle. It is 0 if the CA has never been rotated.
pub fn trust_version(text: &str) -> u32 {
    text.lines().find_map(|line| line.strip_prefix(VERSION_PREFIX)?.trim().parse().ok()).unwrap_or(0)
}

/// Encodes a reply's CA bundle as PEM, in the format that nodes use.
pub fn trust_pem(reply: &v1::ShowAuthorityReply) -> String {
    let blocks = reply.authorities.iter().map(|authority| encode_certificate(&authority.certificate));
    std::iter::once(format!("{VERSION_PREFIX}{}\n", reply.version)).chain(blocks).collect()
}

pub(crate) fn encode_certificate(der: &[u8]) -> String {
    let lines = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der), lines)
}

/// The trusted CA bundle, and the connections verified by it.
pub(crate) struct Trust {
    /// The settings for all routes, including the current bundle.
    config: RwLock<Config>,
    routes: RwLock<Vec<Route>>,
    /// The version of the current bundle.
    held: AtomicU32,
    /// Whether an update is running.
    is_updating: AtomicBool,
}

impl Trust {
    /// Starts with the configured bundle, or with the file's if that is newer.
    pub(crate) fn new(mut config: Config) -> Result<Self, ConfigError> {
        let mut held = 0;
        if let Target::Tls { tls, .. } = &mut config.target {
            if let Some(saved) = read_bundle(config.trust_file.as_deref())?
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
            is_updating: AtomicBool::new(false),
        })
    }

    pub(crate) fn routes<T>(&self, inspect: impl FnOnce(&[Route]) -> T) -> T {
        inspect(&self.routes.read())
    }

    /// Replaces the connections if `is_due` returns true. No call can pick a route between the check and the
    /// replacement.
    pub(crate) fn reconnect_if(&self, is_due: impl FnOnce() -> bool) {
        let config = self.config();
        let mut routes = self.routes.write();
        // This cannot fail, because the current routes were created from the same settings.
        if is_due()
            && let Ok(new) = connect::make_routes(&config)
        {
            *routes = new;
        }
    }

    fn config(&self) -> Config {
        self.config.read().clone()
    }

    /// Switches to a new bundle. Calls use these routes from now on.
    fn switch_bundle(&self, config: Config, routes: Vec<Route>, version: u32) {
        *self.routes.write() = routes;
        *self.config.write() = config;
        self.held.store(version, Ordering::Release);
        tracing::info!(version, "the cluster CA was rotated; now using the new CA bundle");
    }

    /// Switches to the file's bundle if it is newer than the current one.
    fn update_from_file(&self) -> Result<(), ConfigError> {
        let mut config = self.config();
        let Target::Tls { tls, .. } = &mut config.target else { return Ok(()) };
        let Some(saved) = read_bundle(config.trust_file.as_deref())? else { return Ok(()) };

        let version = trust_version(&saved);
        if version > self.held.load(Ordering::Acquire) {
            tls.ca_pem = saved;
            let routes = connect::make_routes(&config)?;
            self.switch_bundle(config, routes, version);
        }
        Ok(())
    }
}

/// Returns `None` if the file does not exist yet.
fn read_bundle(path: Option<&Path>) -> Result<Option<String>, ConfigError> {
    let Some(path) = path else { return Ok(None) };
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(ConfigError::TrustFile { path: path.to_owned(), source }),
    }
}

/// Returns the bundle version in a response's metadata, or 0 if there is none.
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

    /// Starts an update if the response reports a newer bundle version.
    pub(crate) fn note_trust<A>(&self, response: &Response<A>) {
        self.note_token_expiry(response.metadata());

        let reported = read_version(response.metadata());
        if reported == 0 {
            return;
        }

        let trust = self.trust();
        match &trust.config.read().trust_seen {
            Some(seen) => drop(seen.fetch_max(reported, Ordering::Relaxed)),
            None if reported > trust.held.load(Ordering::Acquire)
                && !trust.is_updating.swap(true, Ordering::AcqRel) =>
            {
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
        while self.trust().is_updating.load(Ordering::Acquire) {
            tokio::task::yield_now().await;
        }
    }

    /// Fetches the cluster's bundle, and switches to it if it is newer.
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

        // Check that the new bundle works, by fetching it again over a connection that trusts only the new bundle.
        let mut config = trust.config();
        let Target::Tls { tls, .. } = &mut config.target else { return Ok(()) };
        tls.ca_pem = trust_pem(&offered);
        // Setting `trust_seen` keeps this temporary client from starting a bundle update of its own.
        let test_client =
            Self::new(Config { trust_seen: Some(Default::default()), trust_file: None, ..config.clone() })
                .map_err(UpdateError::Unusable)?;
        let confirmed = test_client
            .timeout(REQUEST_TIMEOUT)
            .show_authority(v1::ShowAuthorityRequest {})
            .await
            .map_err(UpdateError::NotProven)?;
        if confirmed.version != offered.version || trust_pem(&confirmed) != trust_pem(&offered) {
            return Err(UpdateError::BundlesDiffer);
        }

        // Keep the connections that were just verified.
        let routes = test_client.trust().routes(<[Route]>::to_vec);
        if let Some(path) = config.trust_file.as_deref()
            && let Err(error) = write_bundle(path, &trust_pem(&offered))
        {
            tracing::warn!(
                path = %path.display(),
                %error,
                "cannot save the new CA bundle; this client will revert to the old one on restart"
            );
        }
        trust.switch_bundle(config, routes, offered.version);
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
enum UpdateError {
    #[error("the cluster did not return the CA bundle")]
    NotSent(#[source] ClientError),
    #[error("the new CA bundle is invalid")]
    Unusable(#[source] ConfigError),
    #[error("no server has a certificate from a CA in the new bundle")]
    NotProven(#[source] ClientError),
    #[error("two servers returned different CA bundles")]
    BundlesDiffer,
}

/// Runs one CA bundle update. The future is boxed because it is recursive: it makes calls, and any call can start an
/// update.
fn run_update(client: Client) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(async move {
        if let Err(error) = client.update_from_cluster().await {
            tracing::warn!(error = types::with_causes(&error), "cannot verify the cluster's new CA yet; will retry");
            retry::wait(RETRY_AFTER).await;
        }
        client.trust().is_updating.store(false, Ordering::Release);
    })
}

/// Polls the file and the cluster for a newer bundle, until the client is dropped.
pub(crate) async fn poll_for_updates(interval: Duration, client: impl Fn() -> Option<Client>) {
    loop {
        retry::wait(interval).await;
        let Some(client) = client() else { return };

        let trust = client.trust();
        if !trust.is_updating.swap(true, Ordering::AcqRel) {
            if let Err(error) = trust.update_from_file() {
                tracing::warn!(
                    error = types::with_causes(&error),
                    "cannot load the CA bundle file; keeping the current bundle"
                );
            }
            trust.is_updating.store(false, Ordering::Release);
        }

        // The response carries the bundle version, which `note_trust` acts on.
        let _ = client.timeout(REQUEST_TIMEOUT).show_authority(v1::ShowAuthorityRequest {}).await;
    }
}

/// Replaces the file. It is world-readable, because certificates are public and other users' programs may share it.
fn write_bundle(path: &Path, text: &str) -> io::Result<()> {
    disk::replace_file(path, text.as_bytes(), Some(disk::FileAccess { mode: 0o644, owner: None, group: None }))
}
