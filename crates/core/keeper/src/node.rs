//! The keys of a running node. They are held in memory, so the node keeps running while its keepers are down, and can
//! re-encrypt the keys with new keepers.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use runtime::{
    config::{ConfigError, KeeperConfig, KeeperKind, TlsFiles},
    tls::TlsIdentity,
};
use seal::{NodePublicKey, Plaintext};
use seams::Clock;
use types::UnixMillis;

use crate::{
    KeeperError, KeyFiles, KeyName, Locked, LockedFile, PrivateKeys,
    format::Content,
    keepers::{Keepers, NO_SLOT, OpenFile},
};

/// How a node's keys are protected. Nothing in it is secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub keepers: Vec<KeeperReport>,
    /// `None` if the keys are stored unencrypted.
    pub locked: Option<Locked>,
    /// True if this process opened the file with the recovery key.
    pub opened_by_recovery_key: bool,
    pub has_recovery_slot: bool,
    /// The recovery key that the slot is for.
    pub recovery_key: Option<NodePublicKey>,
    /// True if the newest keys are known never to have been stored unencrypted. Key files from older releases do not
    /// record this.
    pub is_protected: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeeperReport {
    pub name: String,
    pub kind: KeeperKind,
    /// The label of the key, for the kind `pkcs11`.
    pub key: Option<String>,
    /// The time of the last test, or `None` until this process has called the keeper.
    pub tested: Option<UnixMillis>,
    /// Set if the last test failed.
    pub problem: Option<String>,
}

pub(crate) struct ConfigFile {
    pub(crate) path: PathBuf,
    pub(crate) load_keepers: fn(&Path) -> Result<Vec<KeeperConfig>, ConfigError>,
}

#[expect(clippy::large_enum_variant, reason = "a node has only one")]
pub(crate) enum Held {
    Clear { keys: PrivateKeys, recovery: Option<NodePublicKey> },
    Locked(Box<OpenFile>),
}

impl Held {
    const fn keys(&self) -> &PrivateKeys {
        match self {
            Self::Clear { keys, .. } => keys,
            Self::Locked(open) => &open.content.keys,
        }
    }

    const fn recovery(&self) -> Option<&NodePublicKey> {
        match self {
            Self::Clear { recovery, .. } => recovery.as_ref(),
            Self::Locked(open) => open.content.recovery.as_ref(),
        }
    }
}

/// The sole owner of a node's private keys. Clones share all state.
#[derive(Clone)]
pub struct NodeKeys(Arc<Shared>);

struct Shared {
    files: KeyFiles,
    clock: Arc<dyn Clock>,
    config_file: Option<ConfigFile>,
    /// Serialises updates of the key file and tests of the keepers. Both hold this lock while they wait for a keeper.
    current: tokio::sync::Mutex<Current>,
    /// `keys` and `report` are copies kept outside `current`, so that reading them never waits for a keeper.
    keys: Mutex<PrivateKeys>,
    report: Mutex<Report>,
}

struct Current {
    keepers: Keepers,
    held: Held,
}

impl NodeKeys {
    pub(crate) fn new(
        files: KeyFiles,
        keepers: Keepers,
        config_file: Option<ConfigFile>,
        held: Held,
        by_recovery_key: bool,
    ) -> Self {
        let mut report = Report {
            keepers: list_keepers(&keepers, None),
            opened_by_recovery_key: by_recovery_key,
            ..Report::default()
        };
        describe_file(&mut report, &held);

        let keys = Mutex::new(held.keys().clone());
        let report = Mutex::new(report);
        Self(Arc::new(Shared {
            files,
            clock: keepers.clock.clone(),
            config_file,
            current: Current { keepers, held }.into(),
            keys,
            report,
        }))
    }

    /// Returns a key in its file format. Once the keys are open, only [`KeyName::Bootstrap`] can be absent.
    pub fn get(&self, name: KeyName) -> Result<Arc<Plaintext>, KeeperError> {
        self.0.keys.lock().get(name).cloned().ok_or_else(|| KeeperError::Missing { path: self.path(name) })
    }

    /// Returns the file that holds this key, for messages.
    pub fn path(&self, name: KeyName) -> PathBuf {
        let files = &self.0.files;
        if self.0.report.lock().locked.is_some() { files.locked.clone() } else { files.clear(name).to_owned() }
    }

    /// Combines the node's certificates with its identity key.
    pub fn tls_identity(&self, files: &TlsFiles) -> Result<TlsIdentity, KeeperError> {
        let files = TlsFiles { key: self.path(KeyName::Identity), ..files.clone() };
        Ok(TlsIdentity::with_key(files, self.get(KeyName::Identity)?.expose()))
    }

    pub fn report(&self) -> Report {
        self.0.report.lock().clone()
    }

    /// Reloads the keepers from the configuration, and re-encrypts the key file with a new lock key. This works even if
    /// the former keepers are down. Keys that are stored unencrypted are encrypted if a keeper is now configured.
    ///
    /// # Errors
    /// [`KeeperError::CannotLock`] if any keeper fails. The former file and the former keepers then stay in use.
    pub fn relock(&self, round: u64) -> BoxFuture<'_, Result<(), KeeperError>> {
        Box::pin(async move {
            let mut current = self.0.current.lock().await;
            let mut keepers = current.keepers.clone();
            if let Some(ConfigFile { path, load_keepers }) = &self.0.config_file {
                keepers.configs = load_keepers(path).map_err(|error| KeeperError::Config(Box::new(error)))?;
            }

            match current.held {
                _ if !keepers.configs.is_empty() => self.lock_with(&mut current, keepers, round).await,
                Held::Clear { .. } => Ok(()),
                Held::Locked(_) => Err(KeeperError::NoKeeper { path: self.0.files.locked.clone() }),
            }
        })
    }

    /// Checks that the node could restart, by having each keeper open its slot. The results go into the
    /// [report](NodeKeys::report), and changes are logged. Also repairs a file that is missing, is corrupt or lacks a
    /// keeper's slot.
    pub fn test_slots(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut current = self.0.current.lock().await;
            if matches!(&current.held, Held::Locked(open) if !current.keepers.match_slots(&open.file)) {
                self.renew_slots_under_lock(&mut current).await;
            }

            let Current { keepers, held: Held::Locked(open) } = &*current else { return };
            let write_error = self.repair_file(&open.file).err().map(|error| types::with_causes(&error));

            for config in &keepers.configs {
                let problem = match open.file.slot(&config.name) {
                    Some(slot) => {
                        keepers.open_slot(config, &open.file, slot).await.err().map(|problem| problem.to_string())
                    }
                    None => Some(self.last_problem(&config.name).unwrap_or_else(|| NO_SLOT.to_owned())),
                };
                self.record_test(&config.name, problem.or_else(|| write_error.clone()));
            }
        })
    }

    /// Adds a slot that lets the recovery key decrypt the key file, unless one exists. The slot cannot be tested here,
    /// because the private recovery key is kept offline. Only [`NodeKeys::add_keys`] moves it to another key.
    pub async fn add_recovery_slot(&self, public: NodePublicKey) -> Result<(), KeeperError> {
        let mut current = self.0.current.lock().await;
        match &mut current.held {
            Held::Clear { recovery, .. } => *recovery = Some(public),
            Held::Locked(open) if open.content.recovery.is_some() => {}
            Held::Locked(open) => {
                // Update the content in memory first, so that a later rewrite still adds the slot if this write fails.
                open.content.recovery = Some(public);
                self.rewrite(&mut current)?;
                tracing::info!("added a recovery key slot to the encrypted key file");
            }
        }
        Ok(())
    }

    /// Durably prepends each new key to the previous ones. No key is ever dropped: older envelopes and backups still
    /// need them.
    ///
    /// If `recovery` differs from the key that has a slot, the same write gives it the slot and changes the lock key.
    /// So the former recovery key opens no file that has the new keys.
    pub fn add_keys<'a>(
        &'a self,
        new: &'a PrivateKeys,
        recovery: Option<NodePublicKey>,
    ) -> BoxFuture<'a, Result<(), KeeperError>> {
        Box::pin(async move {
            let current = &mut *self.0.current.lock().await;
            let files = &self.0.files;

            let mut all = current.held.keys().clone();
            for (name, key) in &new.0 {
                all.0.insert(*name, Arc::new(Plaintext::from_vec([key.expose(), self.get(*name)?.expose()].concat())));
            }

            match &mut current.held {
                Held::Clear { keys, recovery: slot } => {
                    // Write the identity key last. After a crash, a node that finds a new identity key assumes that
                    // all of its new keys were written.
                    for (name, key) in all.0.iter().rev() {
                        files.write_clear(&PrivateKeys::default().with(*name, key.expose()))?;
                    }
                    *keys = all;
                    *slot = recovery.or(slot.take());
                }
                Held::Locked(open) if recovery.is_some() && recovery != open.content.recovery => {
                    let content = Content { keys: all, is_protected: true, recovery, ..open.content.clone() };
                    let locked = current.keepers.lock(content).await?;
                    files.write_locked(&locked.file)?;
                    **open = locked;
                }
                Held::Locked(open) => {
                    let content = Content { keys: all, is_protected: true, ..open.content.clone() };
                    let file = LockedFile::seal(
                        &*current.keepers.entropy,
                        open.file.id,
                        &open.key,
                        open.file.slots.clone(),
                        &content,
                    )?;
                    files.write_locked(&file)?;
                    open.file = file;
                    open.content = content;
                }
            }

            self.publish(&current.held);
            Ok(())
        })
    }

    /// Removes the bootstrap data, if any, from disk and from memory.
    pub async fn forget_bootstrap(&self) -> Result<(), KeeperError> {
        let mut current = self.0.current.lock().await;
        let files = &self.0.files;

        match &mut current.held {
            Held::Clear { keys, .. } => {
                files.remove(files.clear(KeyName::Bootstrap))?;
                keys.0.remove(&KeyName::Bootstrap);
            }
            Held::Locked(open) => {
                if open.content.keys.0.remove(&KeyName::Bootstrap).is_some() {
                    self.rewrite(&mut current)?;
                }
            }
        }

        self.publish(&current.held);
        Ok(())
    }

    /// Re-encrypts the key file with the keepers that the node started with. A failure is logged and reported, but is
    /// not fatal.
    pub(crate) async fn renew_slots(&self) {
        self.renew_slots_under_lock(&mut *self.0.current.lock().await).await;
    }

    async fn renew_slots_under_lock(&self, current: &mut Current) {
        let Held::Locked(open) = &current.held else { return };
        if current.keepers.configs.is_empty() {
            return;
        }

        let keepers = current.keepers.clone();
        let round = open.content.locked.round;
        if let Err(error) = self.lock_with(current, keepers, round).await {
            tracing::error!(
                error = types::with_causes(&error),
                "cannot update the slots in the encrypted key file; retrying"
            );
            if let KeeperError::CannotLock { keeper, problem } = error {
                self.record_test(&keeper, Some(problem.to_string()));
            }
        }
    }

    async fn lock_with(&self, current: &mut Current, keepers: Keepers, round: u64) -> Result<(), KeeperError> {
        let files = &self.0.files;
        let locked = Locked { round, at: keepers.clock.wall() };
        let is_protected = matches!(&current.held, Held::Locked(open) if open.content.is_protected);
        let content = Content {
            locked,
            is_protected,
            recovery: current.held.recovery().cloned(),
            keys: current.held.keys().clone(),
        };
        let open = keepers.lock(content).await?;

        files.check_clear_are_copies(&open.content.keys)?;
        files.write_locked(&open.file)?;
        // Remove the unencrypted files before marking the keys as encrypted, so that the caller retries if the removal
        // fails.
        files.remove_all_clear()?;

        self.0.report.lock().keepers = list_keepers(&keepers, Some(locked.at));
        *current = Current { keepers, held: Held::Locked(Box::new(open)) };
        self.publish(&current.held);
        tracing::info!(round, file = %files.locked.display(), "re-encrypted this node's keys with a new lock key");
        Ok(())
    }

    /// Writes changed content with the same lock key and slots, which requires no keeper.
    fn rewrite(&self, current: &mut Current) -> Result<(), KeeperError> {
        let Held::Locked(open) = &mut current.held else { return Ok(()) };

        // If the write fails, the next `test_slots` notices that the file on disk differs, and rewrites it.
        open.file = LockedFile::seal(
            &*current.keepers.entropy,
            open.file.id,
            &open.key,
            open.file.slots.clone(),
            &open.content,
        )?;
        self.0.files.write_locked(&open.file)?;

        self.publish(&current.held);
        Ok(())
    }

    fn repair_file(&self, file: &LockedFile) -> Result<(), KeeperError> {
        let files = &self.0.files;
        if !files.read_locked().is_ok_and(|found| found.as_ref() == Some(file)) {
            files.write_locked(file)?;
            self.0.report.lock().has_recovery_slot = file.recovery_slot.is_some();
            tracing::warn!(
                file = %files.locked.display(),
                "rewrote the encrypted key file, which was missing or modified"
            );
        }
        Ok(())
    }

    fn publish(&self, held: &Held) {
        *self.0.keys.lock() = held.keys().clone();
        describe_file(&mut self.0.report.lock(), held);
    }

    fn last_problem(&self, keeper: &str) -> Option<String> {
        self.0.report.lock().keepers.iter().find(|known| known.name == keeper)?.problem.clone()
    }

    pub(crate) fn record_test(&self, keeper: &str, problem: Option<String>) {
        let mut report = self.0.report.lock();
        let Some(known) = report.keepers.iter_mut().find(|known| known.name == keeper) else { return };

        match &problem {
            _ if problem == known.problem => {}
            Some(problem) => {
                tracing::error!(
                    keeper,
                    problem,
                    "keeper check failed: this node keeps running, but cannot restart with this keeper"
                )
            }
            None => tracing::info!(keeper, "keeper recovered"),
        }

        known.tested = Some(self.0.clock.wall());
        known.problem = problem;
    }
}

fn list_keepers(keepers: &Keepers, tested: Option<UnixMillis>) -> Vec<KeeperReport> {
    keepers
        .configs
        .iter()
        .map(|config| KeeperReport {
            name: config.name.clone(),
            kind: config.kind,
            key: config.key.clone(),
            tested,
            problem: None,
        })
        .collect()
}

fn describe_file(report: &mut Report, held: &Held) {
    if let Held::Locked(open) = held {
        report.is_protected = open.content.is_protected;
        report.locked = Some(open.content.locked);
        report.recovery_key.clone_from(&open.content.recovery);
        report.has_recovery_slot = open.file.recovery_slot.is_some();
    }
}
