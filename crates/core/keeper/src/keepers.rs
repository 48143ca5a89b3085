//! Calls the keepers of one node. Every call has a deadline, and credentials that a keeper has rejected are not tried
//! again.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use runtime::config::{KeeperConfig, KeeperKind};
use seal::LockKey;
use seams::{Clock, Entropy};

use crate::{
    CallError, Context, KeeperError, LockedFile,
    command::CommandKeeper,
    file::FileKeeper,
    format::{Content, Slot},
    kind::{Credentials, Keeper},
};

/// The problem reported for a keeper that has no slot in the file.
pub(crate) const NO_SLOT: &str = "the file has no slot for it";

#[derive(Clone)]
pub(crate) struct Keepers {
    pub(crate) configs: Vec<KeeperConfig>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) entropy: Arc<dyn Entropy>,
    /// The error for each set of rejected credentials. Shared between clones, so that it survives a configuration
    /// change.
    rejected: Arc<Mutex<HashMap<Credentials, CallError>>>,
}

/// A decrypted key file: its stored form, the key that encrypts it, and its plaintext content.
pub(crate) struct OpenFile {
    pub(crate) file: LockedFile,
    pub(crate) key: LockKey,
    pub(crate) content: Content,
}

impl Keepers {
    pub(crate) fn new(configs: Vec<KeeperConfig>) -> Self {
        Self {
            configs,
            clock: Arc::new(runtime::RealClock::new()),
            entropy: Arc::new(runtime::OsEntropy),
            rejected: Arc::default(),
        }
    }

    /// Builds an encrypted key file in memory, with a new id and a new encryption key. Each keeper wraps that key, and
    /// must prove that it can unwrap it again.
    pub(crate) async fn lock(&self, content: Content) -> Result<OpenFile, KeeperError> {
        let id = Context(self.entropy.id());
        let key = LockKey::generate(&*self.entropy);

        let mut slots = Vec::new();
        for config in &self.configs {
            let slot = self.make_slot(config, id, &key).await;
            slots.push(slot.map_err(|problem| KeeperError::CannotLock { keeper: config.name.clone(), problem })?);
        }

        Ok(OpenFile { file: LockedFile::seal(&*self.entropy, id, &key, slots, &content)?, key, content })
    }

    /// Wraps the key with the keeper, and verifies that the keeper can unwrap it again.
    pub(crate) async fn make_slot(&self, config: &KeeperConfig, id: Context, key: &LockKey) -> Result<Slot, CallError> {
        let keeper = self.build(config);
        let wrapped = self.call(config, &*keeper, keeper.wrap(id, key)).await?;

        if contains_raw_key(&wrapped, key) {
            return Err(CallError::Failed("it returned the key without encrypting it".into()));
        }
        if self.call(config, &*keeper, keeper.unwrap(id, &wrapped)).await? != *key {
            return Err(CallError::Failed("the unwrapped key does not match the original".into()));
        }

        Ok(Slot { keeper: config.name.clone(), wrapped })
    }

    /// Decrypts the key file with one keeper, using the slot stored under the keeper's name. If there is no such slot,
    /// the keeper may have been renamed, so the slots that belong to no configured keeper are tried.
    pub(crate) async fn open(&self, config: &KeeperConfig, file: &LockedFile) -> Result<OpenFile, CallError> {
        if let Some(slot) = file.slot(&config.name) {
            return self.open_slot(config, file, slot).await;
        }

        let mut problems = vec![NO_SLOT.to_owned()];
        for slot in file.slots.iter().filter(|slot| self.configs.iter().all(|config| config.name != slot.keeper)) {
            match self.open_slot(config, file, slot).await {
                Ok(open) => return Ok(open),
                Err(problem) => {
                    problems.push(format!("it cannot decrypt the slot of keeper {} ({problem})", slot.keeper))
                }
            }
        }
        Err(CallError::Failed(problems.join(", and ")))
    }

    pub(crate) async fn open_slot(
        &self,
        config: &KeeperConfig,
        file: &LockedFile,
        slot: &Slot,
    ) -> Result<OpenFile, CallError> {
        let keeper = self.build(config);
        let key = self.call(config, &*keeper, keeper.unwrap(file.id, &slot.wrapped)).await?;
        let content =
            file.open(&key).ok_or_else(|| CallError::Failed("the unwrapped key does not decrypt the file".into()))?;
        Ok(OpenFile { file: file.clone(), key, content })
    }

    /// Returns true if the key file has slots for exactly the configured keepers.
    pub(crate) fn match_slots(&self, file: &LockedFile) -> bool {
        file.slots.len() == self.configs.len() && self.configs.iter().all(|config| file.slot(&config.name).is_some())
    }

    fn build(&self, config: &KeeperConfig) -> Box<dyn Keeper> {
        match config.kind {
            KeeperKind::File => {
                Box::new(FileKeeper { path: config.path.clone().unwrap_or_default(), entropy: self.entropy.clone() })
            }
            KeeperKind::Command => Box::new(CommandKeeper::program(config)),
            KeeperKind::Pkcs11 => Box::new(CommandKeeper::pkcs11(config)),
        }
    }

    async fn call<T>(
        &self,
        config: &KeeperConfig,
        keeper: &dyn Keeper,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let unless_rejected = async {
            let Some(credentials) = keeper.credentials().await? else { return call.await };
            let earlier = self.rejected.lock().get(&credentials).cloned();
            if let Some(rejection) = earlier {
                return Err(rejection);
            }

            call.await.inspect_err(|error| {
                if matches!(error, CallError::Rejected(_)) {
                    self.rejected.lock().insert(credentials, error.clone());
                }
            })
        };

        let response = seams::timeout(&*self.clock, config.timeout, unless_rejected).await;
        response.unwrap_or_else(|| Err(CallError::Failed(format!("timed out after {:?}", config.timeout))))
    }
}

/// Detects a program that only echoes its input. It would pass the round-trip check and expose the lock key on disk.
fn contains_raw_key(wrapped: &[u8], key: &LockKey) -> bool {
    wrapped.windows(seal::KEY_BYTES).any(|window| window == key.expose())
}
