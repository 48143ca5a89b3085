//! Opens a node's keys at startup, and moves them between the locked file and the unencrypted files.
//!
//! | on the disk | with a keeper | without |
//! |---|---|---|
//! | unencrypted files | write the locked file, then remove them | read them |
//! | the locked file | open it | an error |
//! | both, after a crash | open it, then remove them | an error |

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::future::BoxFuture;
use runtime::config::{self, ConfigError, ControlConfig, EdgeConfig, KeeperConfig, KeeperKind};
use seal::{LockKey, NodePublicKey, RecoveryKey};
use seams::Disk;

use crate::{
    Context, KeeperError, KeyFiles, Locked, LockedFile, NodeKeys, PrivateKeys,
    format::Content,
    keepers::{Keepers, OpenFile},
    node::{ConfigFile, Held},
};

/// Loads a node's private keys from disk, and decrypts them with a keeper or the recovery key if needed.
pub struct KeyStore {
    files: KeyFiles,
    keepers: Keepers,
    load_keepers: fn(&Path) -> Result<Vec<KeeperConfig>, ConfigError>,
    config_file: Option<PathBuf>,
    new_keys: PrivateKeys,
    recovery_slot: Option<NodePublicKey>,
    recovery_key: Option<Box<RecoveryKey>>,
}

/// The result of [`KeyStore::try_keepers`] for one keeper.
#[derive(Clone, Debug)]
pub struct KeeperTestResult {
    pub name: String,
    pub kind: KeeperKind,
    /// True if the keeper can wrap and unwrap a new key.
    pub works: bool,
    /// Whether the keeper opens the existing locked file. `None` if there is no such file.
    pub opens_file: Option<bool>,
    pub problem: Option<String>,
}

impl KeyStore {
    pub fn control(config: &ControlConfig) -> Self {
        Self::new(KeyFiles::control(config), &config.keeper, |path| Ok(config::load::<ControlConfig>(path)?.keeper))
    }

    pub fn edge(config: &EdgeConfig) -> Self {
        Self::new(KeyFiles::edge(config), &config.keeper, |path| Ok(config::load::<EdgeConfig>(path)?.keeper))
    }

    fn new(
        files: KeyFiles,
        keepers: &[KeeperConfig],
        load_keepers: fn(&Path) -> Result<Vec<KeeperConfig>, ConfigError>,
    ) -> Self {
        let keepers = Keepers::new(keepers.to_vec());
        let new_keys = PrivateKeys::default();
        Self { files, keepers, load_keepers, config_file: None, new_keys, recovery_slot: None, recovery_key: None }
    }

    /// Sets the file from which [`NodeKeys::relock`] reloads the keepers. Stdin and pipes can be read only once, so
    /// they are ignored.
    #[must_use]
    pub fn with_config_file(mut self, path: &Path) -> Self {
        self.config_file = Some(path.to_owned()).filter(|path| path != Path::new("-") && path.is_file());
        self
    }

    /// Supplies new keys for a node that has no certificate yet. Existing keys on disk take precedence, because an
    /// interrupted join may already have registered them with the cluster.
    #[must_use]
    pub fn with_new_keys(mut self, keys: PrivateKeys) -> Self {
        self.new_keys = keys;
        self
    }

    /// Sets the public recovery key, so that a newly created locked file can also be opened with the recovery key.
    #[must_use]
    pub fn with_recovery_slot(mut self, public: NodePublicKey) -> Self {
        self.recovery_slot = Some(public);
        self
    }

    /// Opens the file with the recovery key instead of a keeper.
    #[must_use]
    pub fn with_recovery_key(mut self, key: Option<RecoveryKey>) -> Self {
        self.recovery_key = key.map(Box::new);
        self
    }

    #[must_use]
    pub fn with_disk(mut self, disk: Arc<dyn Disk>) -> Self {
        self.files.disk = disk;
        self
    }

    pub const fn files(&self) -> &KeyFiles {
        &self.files
    }

    pub const fn has_keepers(&self) -> bool {
        !self.keepers.configs.is_empty()
    }

    /// Makes one attempt to open the keys, and updates the files to match the configuration. Call it again if the error
    /// is [retryable](KeeperError::is_retryable).
    pub fn open(&self) -> BoxFuture<'_, Result<NodeKeys, KeeperError>> {
        Box::pin(async move {
            match self.files.read_locked()? {
                Some(file) => self.open_locked(&file).await,
                None if self.has_keepers() => self.lock_clear().await,
                None => self.open_clear(),
            }
        })
    }

    /// Returns the existing keys without writing anything. The node may be running.
    pub fn read(&self) -> BoxFuture<'_, Result<PrivateKeys, KeeperError>> {
        Box::pin(async move {
            match self.files.read_locked()? {
                Some(file) => Ok(self.open_any_slot(&file).await?.0.content.keys),
                None => self.files.read_clear(),
            }
        })
    }

    /// Writes the keys unencrypted, then removes the locked file. Returns false if there is no locked file.
    pub async fn unlock(&self) -> Result<bool, KeeperError> {
        let Some(file) = self.files.read_locked()? else { return Ok(false) };
        let keys = self.open_any_slot(&file).await?.0.content.keys;

        self.files.check_clear_are_copies(&keys)?;
        self.files.write_clear(&keys)?;
        self.files.remove_locked()?;
        Ok(true)
    }

    /// Tests that each keeper can open the locked file, if there is one, and can wrap and unwrap a throwaway key.
    /// Writes nothing.
    pub fn try_keepers(&self) -> BoxFuture<'_, Result<Vec<KeeperTestResult>, KeeperError>> {
        Box::pin(async move {
            let file = self.files.read_locked()?;
            let entropy = &*self.keepers.entropy;

            let mut results = Vec::new();
            for config in &self.keepers.configs {
                let opened = match &file {
                    Some(file) => Some(self.keepers.open(config, file).await.map(drop)),
                    None => None,
                };
                // A newly added keeper has no slot yet, which is not an error.
                let has_slot = file.as_ref().is_some_and(|file| file.slot(&config.name).is_some());
                let open_error = match &opened {
                    Some(Err(error)) if has_slot => Some(error.to_string()),
                    _ => None,
                };

                let wrap_error =
                    self.keepers.make_slot(config, Context(entropy.id()), &LockKey::generate(entropy)).await.err();

                let works = wrap_error.is_none();
                let opens_file = opened.map(|opened| opened.is_ok());
                let problem = wrap_error.map(|problem| problem.to_string()).or(open_error);
                results.push(KeeperTestResult {
                    name: config.name.clone(),
                    kind: config.kind,
                    works,
                    opens_file,
                    problem,
                });
            }
            Ok(results)
        })
    }

    fn open_clear(&self) -> Result<NodeKeys, KeeperError> {
        let keys = self.gather_keys()?;
        if !self.new_keys.0.is_empty() {
            self.files.write_clear(&keys)?;
        }
        Ok(self.build_node_keys(Held::Clear { keys, recovery: self.recovery_slot.clone() }, false))
    }

    async fn lock_clear(&self) -> Result<NodeKeys, KeeperError> {
        let locked = Locked { round: 0, at: self.keepers.clock.wall() };
        let is_protected = self.files.read_clear()?.0.is_empty();
        let open = self
            .keepers
            .lock(Content { locked, is_protected, recovery: self.recovery_slot.clone(), keys: self.gather_keys()? })
            .await?;

        self.files.write_locked(&open.file)?;
        self.files.remove_all_clear()?;
        tracing::info!(file = %self.files.locked.display(), "encrypted this node's keys");

        let keys = self.build_node_keys(Held::Locked(Box::new(open)), false);
        for config in &self.keepers.configs {
            keys.record_test(&config.name, None);
        }
        Ok(keys)
    }

    async fn open_locked(&self, file: &LockedFile) -> Result<NodeKeys, KeeperError> {
        let (open, tests) = self.open_any_slot(file).await?;
        if let Some(name) = self.files.find_missing(&open.content.keys) {
            return Err(KeeperError::NotInside { path: self.files.locked.clone(), name });
        }

        // Finish a switch to the locked file that a crash may have interrupted.
        self.files.check_clear_are_copies(&open.content.keys)?;
        self.files.sync_locked()?;
        self.files.remove_all_clear()?;

        let by_recovery_key = self.recovery_key.is_some();
        let keys = self.build_node_keys(Held::Locked(Box::new(open)), by_recovery_key);
        for (keeper, problem) in tests {
            keys.record_test(keeper, problem);
        }

        // Re-encrypt the key file if the configured keepers have changed. Also do so after a start with the recovery
        // key, because a broken keeper may have been replaced by a new device with the same name.
        if self.has_keepers() && (by_recovery_key || !self.keepers.match_slots(file)) {
            keys.renew_slots().await;
        }
        Ok(keys)
    }

    /// Tries the keepers in order. Also returns the name and the error, if any, of each keeper that was tried.
    async fn open_any_slot(&self, file: &LockedFile) -> Result<(OpenFile, Vec<(&str, Option<String>)>), KeeperError> {
        let path = self.files.locked.clone();
        if let Some(recovery) = &self.recovery_key {
            let Some(slot) = &file.recovery_slot else { return Err(KeeperError::NoRecoverySlot { path }) };
            let opened = LockKey::recover(file.id.0, recovery, slot).ok().and_then(|key| Some((file.open(&key)?, key)));
            let (content, key) = opened.ok_or(KeeperError::OtherRecoveryKey { path })?;
            return Ok((OpenFile { file: file.clone(), key, content }, Vec::new()));
        }

        if !self.has_keepers() {
            return Err(KeeperError::NoKeeper { path });
        }

        let mut tests = Vec::new();
        for config in &self.keepers.configs {
            tracing::info!(
                keeper = config.name,
                timeout = ?config.timeout,
                "decrypting this node's keys with a keeper"
            );
            let opened = self.keepers.open(config, file).await;
            tests.push((config.name.as_str(), opened.as_ref().err().map(ToString::to_string)));
            if let Ok(open) = opened {
                return Ok((open, tests));
            }
        }

        let problems =
            tests.into_iter().filter_map(|(keeper, problem)| Some(format!("keeper {keeper}: {}", problem?))).collect();
        Err(KeeperError::NoSlotOpens { path, problems })
    }

    /// Returns the unencrypted keys on disk, with new keys filling in for any that are missing.
    fn gather_keys(&self) -> Result<PrivateKeys, KeeperError> {
        let mut keys = self.new_keys.clone();
        keys.0.extend(self.files.read_clear()?.0);

        match self.files.find_missing(&keys) {
            None => Ok(keys),
            Some(_) if keys.0.is_empty() && self.has_keepers() => {
                Err(KeeperError::Missing { path: self.files.locked.clone() })
            }
            Some(name) => Err(KeeperError::Missing { path: self.files.clear(name).to_owned() }),
        }
    }

    fn build_node_keys(&self, held: Held, by_recovery_key: bool) -> NodeKeys {
        let config_file = self.config_file.clone().map(|path| ConfigFile { path, load_keepers: self.load_keepers });
        NodeKeys::new(self.files.clone(), self.keepers.clone(), config_file, held, by_recovery_key)
    }
}
