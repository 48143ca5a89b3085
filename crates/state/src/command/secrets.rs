//! Payloads of commands about secrets and their values.

use serde::{Deserialize, Serialize};
use types::{
    Comment, ConsumerKind, ConsumerName, DekId, KeyDomain, NodeId, SealedValue, SecretId, SecretName, SecretScopes,
    StoreId, UnixMillis, ValueId, Version,
};

/// A value after sealing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedInput {
    /// Random, chosen by the sealer. The seal binds the value to it, as associated data.
    pub value_id: ValueId,
    /// The data key that sealed the value.
    pub dek: DekId,
    pub domain: KeyDomain,
    #[serde(with = "crate::packed::sealed")]
    pub sealed: SealedValue,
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
    /// The proposer found the same plaintext in this version. If it is still the current one, the secret gets no new
    /// version. The same holds for the candidate of a rollout, if the command only repeats the write that started it.
    pub same_as: Option<Version>,
    /// The command is rejected if this is not the current version.
    pub expect: Option<Version>,
    /// `None` leaves the scopes as they are, and likewise the comment.
    pub scopes: Option<SecretScopes>,
    pub comment: Option<Comment>,
}

/// Whether a new value is served immediately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The value becomes current, in stages if the store has a default plan.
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
    /// The candidate is dropped. Since feature level 5, its value is deleted if it was never live.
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
    /// The kind of the consumer. It belongs to the account of the secret.
    pub kind: ConsumerKind,
    pub name: ConsumerName,
    pub node: NodeId,
}
