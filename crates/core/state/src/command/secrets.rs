//! Payloads of commands about secrets and their values.

use serde::{Deserialize, Serialize};
use types::{
    AccountId, Comment, ConsumerKind, ConsumerName, DekId, KeyDomain, NodeId, SealedValue, SecretId, SecretName,
    SecretScopes, StoreId, UnixMillis, ValueId, Version,
};

use crate::{NewDek, record::RolloutPlan};

/// A value after sealing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedInput {
    /// A random id, chosen by the node that sealed the value. It is authenticated as associated data of the ciphertext.
    pub value_id: ValueId,
    /// The data key that sealed the value.
    pub dek: DekId,
    pub domain: KeyDomain,
    #[serde(with = "crate::packed::sealed")]
    pub sealed: SealedValue,
}

impl SealedInput {
    /// Leaves only what stays the same when the value is sealed again.
    pub(crate) fn forget_ciphertext(&mut self) {
        let mut empty = vec![0; SealedValue::HEADER_BYTES + SealedValue::TAG_BYTES];
        empty[0] = SealedValue::FORMAT;
        self.dek = DekId::from_bytes([0; 16]);
        if let Ok(empty) = SealedValue::from_bytes(empty) {
            self.sealed = empty;
        }
    }
}

/// A secret to create, with its first value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSecret {
    pub id: SecretId,
    pub name: SecretName,
    /// Below feature level 5, a secret must have at least one scope of its own.
    pub scopes: SecretScopes,
    pub comment: Comment,
    pub value: SealedInput,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedSecret {
    pub source: SecretId,
    pub version: Version,
    pub copy: NewSecret,
}

/// A new current value for an existing secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewValue {
    pub secret: SecretId,
    pub value: SealedInput,
    /// An existing version with the same plaintext, as found by the proposer. If that version is still current, no new
    /// version is added. Nor is one added if the command repeats the write that made that version a rollout's
    /// candidate.
    pub same_as: Option<Version>,
    /// The version that the caller expects to replace. The command is rejected on a mismatch.
    pub expect: Option<Version>,
    /// The secret's new scopes. For both `scopes` and `comment`, `None` means no change.
    pub scopes: Option<SecretScopes>,
    pub comment: Option<Comment>,
}

/// A secret whose value is a part of a new value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NewIngredient {
    pub store: StoreId,
    pub secret: SecretId,
    /// `None` stands for the version that it has after the command.
    pub version: Option<Version>,
}

/// Whether a new value is served immediately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The value becomes current. If the store has a default rollout plan, this happens through a rollout.
    Current,
    /// The value becomes the candidate, replacing any older one, and awaits promotion.
    Candidate,
}

/// A change of the pointers to a secret's current, previous and candidate version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PointerMove {
    /// An older version becomes current.
    Rollback { to: Version },
    /// The candidate becomes current.
    Promote,
    /// Swaps the current and previous versions. During a rollout, only drops the rollout's candidates.
    Revert,
    /// The candidate is dropped. Since feature level 5, its value is also deleted or hidden, unless it is the current
    /// or previous version.
    DropCandidate,
}

/// Expiry and rotation reminders. A reminder never changes or disables the secret.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reminder {
    /// When the value stops working at the service that issued it.
    pub expires: Option<UnixMillis>,
    /// The interval at which the secret should get a new value.
    pub rotate_every_ms: Option<u64>,
}

/// A consumer that has read a secret since its node last sent a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedRead {
    pub store: StoreId,
    pub secret: SecretId,
    /// The consumer's kind. Its account is not stored, because it is always the secret's account.
    pub kind: ConsumerKind,
    pub name: ConsumerName,
    pub node: NodeId,
}

/// Updates, creates and deletes secrets of one store at once. The proposer has sorted the caller's names into these
/// lists. If that no longer fits the state, `apply` has it plan again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreWrite {
    pub account: AccountId,
    pub store: StoreId,
    pub values: Vec<NewValue>,
    pub create: Vec<NewSecret>,
    pub delete: Vec<SecretId>,
    /// Deletes secrets even if they are bound.
    pub force: bool,
    pub new_dek: Option<NewDek>,
    /// Overrides the store's default plan.
    pub plan: Option<RolloutPlan>,
}
