//! Payloads of the KEK rotation and reseal commands.

use serde::{Deserialize, Serialize};
use types::{AccountId, DekId, LogIndex, SecretId, StoreId};

use super::{NewDek, SealedInput};

/// One change to the key rotation settings. Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyEdit {
    /// Sets the age in milliseconds at which the leader replaces a KEK. `None` disables rotation by age.
    KekEvery(Option<u64>),
    /// Sets whether a reseal follows each rotation.
    ResealAfterRotation(bool),
}

/// Identifies a reseal job, and the point from which a step resumes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResealCursor {
    /// The store being resealed; `None` for the job that covers all values.
    pub job: Option<StoreId>,
    pub id: LogIndex,
    pub cursor: Option<(StoreId, SecretId)>,
}

/// One step of a reseal. All its values belong to one store, so that one data key seals them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResealStep {
    pub from: ResealCursor,
    pub account: AccountId,
    pub store: StoreId,
    pub new_dek: Option<NewDek>,
    pub values: Vec<ResealedValue>,
    /// The last secret that this step completes. `None` if the first secret has more values than fit into one step.
    pub last_done: Option<SecretId>,
    pub secrets_done: u32,
    /// The number of values in this step's secrets that could not be decrypted.
    pub values_unreadable: u32,
}

/// The same plaintext under the same value id, sealed under another data key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResealedValue {
    pub secret: SecretId,
    /// The data key under which the value was sealed before this step.
    pub replaces: DekId,
    pub value: SealedInput,
}
