//! The result of a lookup.

use seal::Plaintext;
use types::{Position, SecretId, ValueId, Version};

use crate::Age;

/// The result of a lookup. It holds a plaintext, so it cannot be printed.
pub struct OpenedValue {
    pub value: Plaintext,
    pub version: Version,
    /// If the value is the candidate of a rollout, this is the version that it is to replace.
    pub fallback: Option<Version>,
    pub rollout: Option<Position>,
    /// The position of the state from which the value was read.
    pub position: Position,
    pub age: Age,
    /// Differs for each value of the secret.
    pub tag: Tag,
    /// The secret that was read. Callers do not see it, because they know only the name of their binding.
    pub(crate) secret: SecretId,
}

/// Identifies one value of a secret. Unlike a version number, a tag is not used again after the cluster was restored
/// from a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tag(pub u64);

impl From<ValueId> for Tag {
    fn from(id: ValueId) -> Self {
        Self(id.tag())
    }
}
