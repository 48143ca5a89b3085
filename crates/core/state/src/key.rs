//! The keys of records. A key is a keyspace byte followed by ids, numbers and names. They are encoded so that keys sort
//! by these parts.
//!
//! ```text
//! part      bytes
//! keyspace  1      below 0x80: propagated to edges; from 0x80: control nodes only
//! id        16     raw
//! hash      32     raw
//! number    4 / 8  big-endian
//! kind      1      the kind's number
//! name      n      UTF-8, with a zero byte after it if more parts follow
//! ```
//!
//! No name contains a zero byte. So a name sorts before all longer names that begin with it.

mod codec;
mod prefix;
mod spaces;

use std::{
    borrow::Borrow,
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
    sync::Arc,
};

use codec::Writer;
pub use prefix::Prefix;
use serde::{Deserialize, Serialize};
pub use spaces::*;
use types::{LogIndex, NodeId, RootKeyId, SecretId, StoreId, TokenId, ValueId, Version};

/// A background job. Its id is the index of the command that started it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct JobId(LogIndex);

impl JobId {
    pub const fn new(index: LogIndex) -> Self {
        Self(index)
    }

    pub const fn index(self) -> LogIndex {
        self.0
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The recipient of an envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum EnvelopeHolder {
    /// A root key. Its provider can open the envelope.
    Root(RootKeyId),
    /// A node. It opens the envelope with its envelope key.
    Node(NodeId),
    /// The offline recovery key.
    Recovery,
}

/// The caller of a cached request. Request ids are scoped to their caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RequestOwner {
    /// An operator token, by its public id.
    Token(TokenId),
    Node(NodeId),
}

/// The target of a binding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum BoundTo {
    Secret(SecretId),
    Store(StoreId),
}

/// Identifies one of a secret's sealed values. All values of a secret have the same kind of slot, and a key's length
/// tells which.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ValueSlot {
    /// Since feature level 12.
    Version(Version),
    Id(ValueId),
}

/// The event that a reminder is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReminderKind {
    /// The value expires.
    Expiry,
    /// The value should be replaced.
    Rotation,
}

impl ReminderKind {
    pub const ALL: [Self; 2] = [Self::Expiry, Self::Rotation];

    /// The kind's name in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Expiry => "expiry",
            Self::Rotation => "rotation",
        }
    }
}

/// The bytes are not a key that this build knows.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("a key has unknown keyspace {number:#04x}; a newer Cinnabar wrote it, or it is corrupt")]
    Keyspace { number: u8 },
    #[error("a key of {bytes} bytes is corrupt: {part} is invalid")]
    Part { bytes: usize, part: &'static str },
}

/// An encoded key. Keys sort by their bytes. Most keys are short enough to be stored inline, so creating, copying and
/// comparing them needs no allocation or indirection.
#[derive(Clone)]
pub struct Key(Repr);

/// Maximum length of an inline key: enough for two ids, or for one id and typical names. With the length byte and the
/// enum tag, a key takes 40 bytes.
const SHORT_MAX: usize = 38;

#[derive(Clone)]
enum Repr {
    /// The bytes, then zeros, then the length in the last byte. Short keys thus compare as arrays of one fixed length.
    /// If two keys differ only in trailing zeros, the length byte sorts the shorter one first.
    Short([u8; SHORT_MAX + 1]),
    Long(Arc<[u8]>),
}

impl Key {
    /// Wraps stored bytes without validation. Use [`Key::decode`] to validate them.
    pub fn from_bytes(bytes: impl AsRef<[u8]>) -> Self {
        Writer::empty().put_bytes(bytes.as_ref()).end()
    }

    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Repr::Short(short) => short.get(..usize::from(short[SHORT_MAX])).unwrap_or_default(),
            Repr::Long(bytes) => bytes,
        }
    }

    /// The keyspace; `None` if this build does not know it.
    pub fn keyspace(&self) -> Option<Keyspace> {
        self.as_bytes().first().and_then(|number| Keyspace::from_number(*number))
    }

    /// Returns whether the record is replicated to edges. This depends only on the first bit, so it also works for
    /// unknown keyspaces.
    pub fn is_propagated(&self) -> bool {
        self.as_bytes().first().is_some_and(|number| *number < 0x80)
    }

    /// Decodes the parts of the key.
    ///
    /// # Errors
    /// [`KeyError`] for an unknown keyspace, and for missing, extra or invalid parts.
    pub fn decode(&self) -> Result<TypedKey, KeyError> {
        codec::decode(self.as_bytes())
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl PartialEq for Key {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        // Compare word by word. Comparing arrays would call `memcmp`, which is slower at this size.
        let word = |bytes: &[u8; SHORT_MAX + 1], at: usize| bytes[at..].first_chunk().copied().map(u64::from_be_bytes);
        match (&self.0, &other.0) {
            (Repr::Short(own), Repr::Short(other)) => [0, 8, 16, 24, SHORT_MAX - 7]
                .into_iter()
                .map(|at| word(own, at).cmp(&word(other, at)))
                .find(|order| order.is_ne())
                .unwrap_or(Ordering::Equal),
            _ => self.as_bytes().cmp(other.as_bytes()),
        }
    }
}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.decode() {
            // A token's hash grants no access, but keep it out of logs anyway.
            Ok(
                TypedKey::ConsumerToken { .. }
                | TypedKey::OperatorToken { .. }
                | TypedKey::JoinToken { .. }
                | TypedKey::ReadToken { .. }
                | TypedKey::Session { .. }
                | TypedKey::SessionUntil { .. },
            )
            | Err(_) => {
                write!(
                    f,
                    "Key({:#04x}, {} bytes)",
                    self.as_bytes().first().copied().unwrap_or_default(),
                    self.as_bytes().len()
                )
            }
            Ok(typed) => write!(f, "Key({typed:?})"),
        }
    }
}

impl From<TypedKey> for Key {
    fn from(key: TypedKey) -> Self {
        key.encode()
    }
}
