//! How a client stays connected to a cluster whose control nodes and CA are replaced.
//!
//! Each response from a control node lists the members ([`wire::MEMBERS_METADATA`]), and has the version of the CA
//! bundle ([`wire::TRUST_METADATA`]). The client uses new members at once, and [fetches](crate::trust) a new bundle. It
//! saves both in the [`Config::trust_file`], and passes them to [`Config::on_update`].
//!
//! **Invariants**
//! 1. The configured addresses stay, and come first. They may be a load balancer, and the members unreachable.
//! 2. A member must have a certificate for its own address, like any server. The list itself grants no trust.
//! 3. Running calls and streams finish on their connections.

use std::{
    fs, io,
    path::Path,
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
};

use parking_lot::RwLock;
use tonic::metadata::MetadataMap;

use crate::{
    Client, Config, ConfigError,
    config::{Target, UpdateHandler},
    connect::{Dialler, Routes},
    trust::{self, trust_version},
};

/// Prefixes the members, on the last line of the trust file. PEM parsers skip that line.
const MEMBERS_PREFIX: &str = "cinnabar-members: ";
/// No cluster has more control nodes.
const MEMBERS_MAX: usize = 99;

/// What a client has learned, for [`Config::on_update`].
#[derive(Clone, Copy, Debug)]
pub enum Update<'a> {
    /// The addresses of all control nodes, for [`Config::members`].
    Members(&'a [String]),
    /// The new CA bundle, as PEM.
    Authorities(&'a str),
}

/// The servers and the CA bundle in use, and the connections that follow from them.
pub(crate) struct Contact {
    /// The settings for all routes, including the current bundle and members.
    config: RwLock<Config>,
    routes: RwLock<Routes>,
    /// The version of the current bundle.
    held: AtomicU32,
    /// Whether a new bundle is being fetched.
    pub(crate) is_updating: AtomicBool,
}

impl Contact {
    /// Starts with the configuration, and with whatever is newer in the trust file.
    pub(crate) fn new(mut config: Config) -> Result<Self, ConfigError> {
        let mut held = 0;
        if let Target::Tls { tls, .. } = &mut config.target {
            let saved = read_file(config.trust_file.as_deref())?;
            let (bundle, members) = split_file(&saved);
            if trust_version(bundle) > trust_version(&tls.ca_pem) {
                tls.ca_pem = bundle.to_owned();
            }
            if !members.is_empty() {
                config.members = parse_members(members);
            }
            held = trust_version(&tls.ca_pem);
        }

        Ok(Self {
            routes: RwLock::new(Routes::new(&config)?),
            held: AtomicU32::new(held),
            config: RwLock::new(config),
            is_updating: AtomicBool::new(false),
        })
    }

    pub(crate) fn routes<T>(&self, inspect: impl FnOnce(&Routes) -> T) -> T {
        inspect(&self.routes.read())
    }

    pub(crate) fn config(&self) -> Config {
        self.config.read().clone()
    }

    /// Replaces the connections if `is_due` returns true. No call can pick a route between the check and the
    /// replacement.
    pub(crate) fn reconnect_if(&self, is_due: impl FnOnce() -> bool) {
        let config = self.config.read();
        let mut routes = self.routes.write();
        // This cannot fail, because the current routes were created from the same settings.
        if is_due()
            && let Ok(new) = Routes::new(&config)
        {
            *routes = new;
        }
    }

    /// Makes new calls use new connections, which trust only this bundle.
    pub(crate) fn switch_bundle(&self, bundle: &str) -> Result<(), ConfigError> {
        let mut config = self.config.write();
        let changed = config.with_bundle(bundle);
        *self.routes.write() = Routes::new(&changed)?;
        *config = changed;

        let version = trust_version(bundle);
        self.held.store(version, Ordering::Release);
        tracing::info!(version, "the cluster CA was rotated; now using the new CA bundle");
        Ok(())
    }

    /// Switches to the file's bundle if it is newer than the current one.
    pub(crate) fn update_from_file(&self) -> Result<(), ConfigError> {
        let saved = read_file(self.config().trust_file.as_deref())?;
        let (bundle, _) = split_file(&saved);
        if trust_version(bundle) > self.held.load(Ordering::Acquire) {
            self.switch_bundle(bundle)?;
        }
        Ok(())
    }
}

impl Client {
    /// Returns the version of the CA bundle that this client trusts. It is 0 if the CA has never been rotated.
    pub fn trust_held(&self) -> u32 {
        self.contact().held.load(Ordering::Acquire)
    }

    /// Acts on a response's metadata. Returns the task that fetches a new bundle, if the call must wait for it.
    pub(crate) fn learn_from(&self, metadata: &MetadataMap) -> Option<tokio::task::JoinHandle<()>> {
        let read = |key| metadata.get(key).and_then(|value| value.to_str().ok());
        let config = self.contact().config.read();
        if let Some(left) = read(wire::TOKEN_EXPIRY_METADATA).and_then(|left| left.parse().ok())
            && let Some(seen) = &config.expiry_seen
        {
            seen.store(left, Ordering::Relaxed);
        }
        // A compromised edge is harmless once its certificate expires, but what it taught the client would stay.
        if config.remote.is_some() || matches!(config.target, Target::Unix(_)) {
            return None;
        }

        let new_members = read(wire::MEMBERS_METADATA).filter(|listed| !listed.split(',').eq(&config.members));
        let is_awaited = config.on_update.is_some() || config.trust_file.is_some();
        let follows_bundle = config.follows_bundle;
        drop(config);
        if let Some(listed) = new_members {
            self.switch_members(parse_members(listed));
        }

        let version: u32 = read(wire::TRUST_METADATA)?.parse().ok()?;
        if !follows_bundle || version == self.trust_held() || self.contact().is_updating.swap(true, Ordering::AcqRel) {
            return None;
        }
        let update = tokio::spawn(trust::run_update(self.clone()));
        is_awaited.then_some(update)
    }

    fn switch_members(&self, members: Vec<String>) {
        let mut config = self.contact().config.write();
        if members.is_empty() || members == config.members {
            return;
        }
        config.members.clone_from(&members);

        if let Ok(mut new) = Routes::new(&config) {
            let mut routes = self.contact().routes.write();
            new.keep_connections_of(&routes);
            self.follow_server(&routes, &new);
            *routes = new;
        }
        drop(config);
        self.save(Update::Members(&members));
    }

    /// A failure is only reported, because the client works until it restarts.
    pub(crate) fn save(&self, update: Update<'_>) {
        let config = self.contact().config();
        if let Some(UpdateHandler(handle)) = &config.on_update {
            handle(update);
        }
        if let Some(path) = &config.trust_file
            && let Err(error) = write_file(path, &config, update)
        {
            self.warn(&format!(
                "cannot save the cluster's current CA and control nodes in {}, so a restart forgets them: {error}",
                path.display()
            ));
        }
    }
}

/// Returns the control nodes in the text of a [`Config::trust_file`], for [`Config::members`].
pub fn parse_saved_members(text: &str) -> Vec<String> {
    match split_file(text) {
        (_, "") => Vec::new(),
        (_, members) => parse_members(members),
    }
}

fn parse_members(listed: &str) -> Vec<String> {
    let usable = listed.split(',').filter(|address| Dialler::new(address, None, None).is_ok());
    usable.take(MEMBERS_MAX).map(str::to_owned).collect()
}

/// Returns an empty string if there is no file yet.
fn read_file(path: Option<&Path>) -> Result<String, ConfigError> {
    let Some(path) = path else { return Ok(String::new()) };
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(|source| ConfigError::TrustFile { path: path.to_owned(), source }),
    }
}

/// Returns the bundle and the members.
fn split_file(text: &str) -> (&str, &str) {
    let (bundle, members) = text.split_once(MEMBERS_PREFIX).unwrap_or((text, ""));
    (bundle, members.lines().next().unwrap_or_default())
}

/// Replaces the file. It is world-readable, because it has nothing secret, and other users' programs may share it.
fn write_file(path: &Path, config: &Config, update: Update<'_>) -> io::Result<()> {
    let saved = read_file(Some(path)).map_err(io::Error::other)?;
    let (saved_bundle, _) = split_file(&saved);
    let bundle = match update {
        // Another program may have saved a bundle that this client has not seen yet.
        Update::Members(_) if trust_version(saved_bundle) > trust_version(config.bundle()) => saved_bundle,
        _ => config.bundle(),
    };

    let text = format!("{}\n{MEMBERS_PREFIX}{}\n", bundle.trim_end(), config.members.join(","));
    disk::replace_file(path, text.as_bytes(), Some(disk::FileAccess { mode: 0o644, owner: None, group: None }))
}
