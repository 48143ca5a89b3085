//! Records of key rotation: its settings, the jobs in progress, and the origins of values. Control only. They exist
//! since feature level 8.

use serde::{Deserialize, Serialize};
use types::{KekEpoch, KeyDomain, LogIndex, SecretId, StoreId, UnixMillis};

use crate::{format::stored, limits::KEK_INTERVAL_DEFAULT_MS};

/// The settings of key rotation, one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySettingsRecord {
    /// The age at which the leader replaces a KEK. With `None`, a KEK is never replaced because of its age.
    pub kek_every_ms: Option<u64>,
    /// True if a reseal follows each rotation.
    pub reseal_after_rotation: bool,
}
stored!(KeySettingsRecord, "a key settings record");

impl Default for KeySettingsRecord {
    fn default() -> Self {
        Self { kek_every_ms: Some(KEK_INTERVAL_DEFAULT_MS), reseal_after_rotation: false }
    }
}

/// The rotation of KEKs that is in progress, one record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KekRotationRecord {
    /// The newest epoch that each domain had when its rotation was requested. The rotation is done when a later epoch
    /// is active and wraps all data keys.
    pub replaces: Vec<(KeyDomain, KekEpoch)>,
    /// True if a reseal starts when the rotation is done.
    pub reseal: bool,
    /// When this rotation was first requested, in log time.
    pub began: UnixMillis,
}
stored!(KekRotationRecord, "a KEK rotation record");

impl KekRotationRecord {
    pub fn replaces_epoch(&self, domain: &KeyDomain, epoch: KekEpoch) -> bool {
        self.replaces.iter().any(|(other, last)| other == domain && epoch <= *last)
    }
}

/// A reseal job, for all values or for one store. The record of the latest cluster-wide job is kept after it finishes.
/// The record of a finished per-store job is kept only if the job failed to decrypt a value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResealRecord {
    /// The log index of the command that started the job. Each step carries this id, so that a step from an earlier job
    /// can be rejected.
    pub id: LogIndex,
    /// The oldest data key era that the job accepts. It reseals values whose data key is from an earlier era, and
    /// values whose key domain differs from their store's.
    pub era: u32,
    /// The last completed secret. The job visits secrets, including deleted ones, in order of store and secret id.
    pub cursor: Option<(StoreId, SecretId)>,
    /// The number of secrets when the job started.
    pub secrets: u64,
    pub secrets_done: u64,
    pub values_resealed: u64,
    /// The number of values that could not be opened. They stay as they are, and keep their data keys.
    pub values_unreadable: u64,
    /// When the job started, in log time.
    pub began: UnixMillis,
    /// When the job ended, in log time.
    pub ended: Option<UnixMillis>,
}
stored!(ResealRecord, "a reseal record");

/// Lists every key domain in which a value was ever sealed, and since when. Stored under the secret and value id. Only
/// values that were copied or moved to another domain have this record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginRecord {
    pub domains: Vec<(KeyDomain, UnixMillis)>,
}
stored!(OriginRecord, "an origin record");

impl OriginRecord {
    /// Adds a domain, unless it is already listed.
    pub(crate) fn add_domain(&mut self, domain: &KeyDomain, now: UnixMillis) {
        if self.domains.iter().all(|(known, _)| known != domain) {
            self.domains.push((domain.clone(), now));
        }
    }
}
