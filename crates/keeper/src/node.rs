//! The keys of a running node. They are in memory, so the node goes on while its keepers are dead, and can lock them
//! with new ones.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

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

/// Says how a node's keys are protected. Nothing in it is secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub keepers: Vec<KeeperReport>,
    /// This is none if the keys lie in the clear.
    pub locked: Option<Locked>,
    /// True if this process opened the file with the recovery key.
    pub opened_by_recovery_key: bool,
    pub has_recovery_slot: bool,
    /// True if the newest keys were never stored unencrypted. That is unknown for keys that an older release has
    /// locked.
    pub is_protected: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeeperReport {
    pub name: String,
    pub kind: KeeperKind,
    /// The label of the key, for the kind `pkcs11`.
    pub key: Option<String>,
    /// The time of the last test. It is none until this process has asked the keeper.
    pub tested: Option<UnixMillis>,
    /// This is none unless the last test failed.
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

/// The one owner of a node's private keys. Clones share everything.
#[derive(Clone)]
pub struct NodeKeys(Arc<Shared>);

struct Shared {
    files: KeyFiles,
    clock: Arc<dyn Clock>,
    config_file: Option<ConfigFile>,
    /// Changes and tests take turns. They hold this lock while they wait for keepers.
    turn: tokio::sync::Mutex<Current>,
    /// Readers get these copies, so that they never wait for a keeper.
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
            turn: Current { keepers, held }.into(),
            keys,
            report,
        }))
    }

    /// Returns a key as its own file would have it. Only the founding can be absent from keys that were opened.
    pub fn get(&self, name: KeyName) -> Result<Arc<Plaintext>, KeeperError> {
        self.0.keys.lock().get(name).cloned().ok_or_else(|| KeeperError::Missing { path: self.path(name) })
    }

    /// Returns the file that has this key, for messages.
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

    /// Reads the keepers from the configuration again, and replaces the file by one with a new lock key. The former
    /// keepers are not asked, so they may be dead. Keys in the clear are locked if there is a keeper now, and otherwise
    /// stay as they are.
    ///
    /// # Errors
    /// [`KeeperError::CannotLock`] if any keeper fails. The former file and the former keepers then stay in use.
    pub async fn relock(&self, round: u64) -> Result<(), KeeperError> {
        let mut current = self.0.turn.lock().await;
        let mut keepers = current.keepers.clone();
        if let Some(ConfigFile { path, load_keepers }) = &self.0.config_file {
            keepers.configs = load_keepers(path).map_err(|error| KeeperError::Config(Box::new(error)))?;
        }
        match current.held {
            _ if !keepers.configs.is_empty() => self.lock_with(&mut current, keepers, round).await,
            Held::Clear { .. } => Ok(()),
            Held::Locked(_) => Err(KeeperError::NoKeeper { path: self.0.files.locked.clone() }),
        }
    }

    /// Finds out whether the node could start again: each keeper opens its slot. The results are in the
    /// [report](NodeKeys::report), and changes are logged. This also mends a file that was deleted or corrupt, or that
    /// lacks the slot of a keeper.
    pub async fn test_slots(&self) {
        let mut current = self.0.turn.lock().await;
        if matches!(&current.held, Held::Locked(open) if !current.keepers.match_slots(&open.file)) {
            self.renew_slots_in_turn(&mut current).await;
        }
        let Current { keepers, held: Held::Locked(open) } = &*current else { return };
        let unwritten = self.mend_file(&open.file).err().map(|error| types::with_causes(&error));
        for config in &keepers.configs {
            let problem = match open.file.slot(&config.name) {
                Some(slot) => {
                    keepers.open_slot(config, &open.file, slot).await.err().map(|problem| problem.to_string())
                }
                None => Some(self.last_problem(&config.name).unwrap_or_else(|| NO_SLOT.to_owned())),
            };
            self.note_test(&config.name, problem.or_else(|| unwritten.clone()));
        }
    }

    /// Gives the file a slot for the recovery key, unless it has one. Nobody can prove that slot here, because the key
    /// is offline.
    pub async fn add_recovery_slot(&self, public: NodePublicKey) -> Result<(), KeeperError> {
        let mut current = self.0.turn.lock().await;
        match &mut current.held {
            Held::Clear { recovery, .. } => *recovery = Some(public),
            Held::Locked(open) if open.content.recovery.as_ref() == Some(&public) => {}
            Held::Locked(open) => {
                // Remember the key first. If this write fails, the next file still gets the slot.
                open.content.recovery = Some(public);
                self.rewrite(&mut current)?;
                tracing::info!("added a recovery key slot to the encrypted key file");
            }
        }
        Ok(())
    }

    /// Puts each new key in front of the previous ones, durably. No key is ever dropped: older envelopes and backups
    /// still need them.
    pub async fn add_keys(&self, new: &PrivateKeys) -> Result<(), KeeperError> {
        let (current, files) = (&mut *self.0.turn.lock().await, &self.0.files);
        let mut all = current.held.keys().clone();
        for (name, key) in &new.0 {
            all.0.insert(*name, Arc::new(Plaintext::from_vec([key.expose(), self.get(*name)?.expose()].concat())));
        }
        match &mut current.held {
            Held::Clear { keys, .. } => {
                // The identity key goes last, because a new one says that the others are new, too.
                for (name, key) in all.0.iter().rev() {
                    files.write_clear(&PrivateKeys::default().with(*name, key.expose()))?;
                }
                *keys = all;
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
                (open.file, open.content) = (file, content);
            }
        }
        self.publish(&current.held);
        Ok(())
    }

    /// Removes the founding from the disk and from memory. It is no error if there is none.
    pub async fn forget_bootstrap(&self) -> Result<(), KeeperError> {
        let (mut current, files) = (self.0.turn.lock().await, &self.0.files);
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

    /// Locks the keys with the keepers that the node started with. A failure is logged and reported, and stops nothing.
    pub(crate) async fn renew_slots(&self) {
        self.renew_slots_in_turn(&mut *self.0.turn.lock().await).await;
    }

    async fn renew_slots_in_turn(&self, current: &mut Current) {
        let (Held::Locked(open), false) = (&current.held, current.keepers.configs.is_empty()) else { return };
        let keepers = current.keepers.clone();
        let round = open.content.locked.round;
        if let Err(error) = self.lock_with(current, keepers, round).await {
            tracing::error!(
                error = types::with_causes(&error),
                "cannot update the slots in the encrypted key file; retrying"
            );
            if let KeeperError::CannotLock { keeper, problem } = error {
                self.note_test(&keeper, Some(problem.to_string()));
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
        // The keys count as clear until their files are gone, so that the caller tries again.
        files.remove_all_clear()?;
        self.0.report.lock().keepers = list_keepers(&keepers, Some(locked.at));
        *current = Current { keepers, held: Held::Locked(Box::new(open)) };
        self.publish(&current.held);
        tracing::info!(round, file = %files.locked.display(), "re-encrypted this node's keys with a new lock key");
        Ok(())
    }

    /// Writes changed content under the same lock key and slots. That needs no keeper.
    fn rewrite(&self, current: &mut Current) -> Result<(), KeeperError> {
        let Held::Locked(open) = &mut current.held else { return Ok(()) };
        // If the write fails, the next test finds another file on the disk, and writes this one.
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

    fn mend_file(&self, file: &LockedFile) -> Result<(), KeeperError> {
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

    pub(crate) fn note_test(&self, keeper: &str, problem: Option<String>) {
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
        (known.tested, known.problem) = (Some(self.0.clock.wall()), problem);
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
        (report.locked, report.has_recovery_slot) = (Some(open.content.locked), open.file.recovery_slot.is_some());
    }
}
