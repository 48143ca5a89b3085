//! Encodes and decodes the parts of keys. Only this module knows the bytes of each part.

use std::str::FromStr;

use types::{
    AccountId, BindingName, ConsumerKind, ConsumerName, ConsumerRef, DekId, EnvironmentName, Generation, IssuerName,
    KekEpoch, KeyDomain, LogIndex, NodeId, NodeName, Position, PrincipalName, RequestId, Revision, RootKeyId, RuleName,
    SecretId, SecretName, StoreId, StoreName, TokenId, UnixMillis, ValueId, Version, WorkerName, WorkerVersionId,
};

use super::{
    BoundTo, EnvelopeHolder, JobId, Key, KeyError, Keyspace, ReminderKind, Repr, RequestOwner, SHORT_MAX, TypedKey,
    ValueSlot,
};
use crate::{MemberRef, RuleRef};

/// Builds a key, inline for as long as it fits.
pub(super) struct Writer {
    short: [u8; SHORT_MAX + 1],
    len: usize,
    /// The whole key, once it is longer than [`SHORT_MAX`].
    long: Vec<u8>,
    /// Whether the last part written is a name, which must be zero-terminated if another part follows.
    after_name: bool,
}

impl Writer {
    #[inline]
    pub(super) const fn empty() -> Self {
        Self { short: [0; SHORT_MAX + 1], len: 0, long: Vec::new(), after_name: false }
    }

    #[inline]
    pub(super) fn new(keyspace: Keyspace) -> Self {
        Self::empty().put_bytes(&[keyspace.number()])
    }

    #[inline]
    pub(super) fn put_bytes(mut self, bytes: &[u8]) -> Self {
        let end = self.len + bytes.len();
        match self.short.get_mut(self.len..end) {
            Some(slot) if end <= SHORT_MAX => slot.copy_from_slice(bytes),
            _ => {
                // On the first overflow, move the inline bytes to the heap.
                if self.len <= SHORT_MAX {
                    self.long.extend_from_slice(self.short.get(..self.len).unwrap_or_default());
                }
                self.long.extend_from_slice(bytes);
            }
        }

        self.len = end;
        self
    }

    #[inline]
    pub(super) fn end(mut self) -> Key {
        match u8::try_from(self.len) {
            Ok(len) if self.len <= SHORT_MAX => {
                self.short[SHORT_MAX] = len;
                Key(Repr::Short(self.short))
            }
            _ => Key(Repr::Long(self.long.into())),
        }
    }

    /// Finishes a prefix. A trailing name is zero-terminated, so that the prefix does not match longer names.
    pub(super) fn end_prefix(self) -> Key {
        self.close_name().end()
    }

    #[inline]
    pub(super) fn part(self, part: &impl Part) -> Self {
        part.write(self.close_name())
    }

    #[inline]
    fn close_name(mut self) -> Self {
        if std::mem::take(&mut self.after_name) { self.put_bytes(&[0]) } else { self }
    }

    #[inline]
    fn name(self, name: &str) -> Self {
        Self { after_name: true, ..self.put_bytes(name.as_bytes()) }
    }

    /// Appends an enum value: one byte for the variant, and 16 bytes for its payload.
    #[inline]
    fn variant(self, number: u8, content: &[u8; 16]) -> Self {
        self.put_bytes(&[number]).put_bytes(content)
    }
}

impl TypedKey {
    /// Encodes the key of a consumer. Unlike [`TypedKey::Consumer`], this does not clone its name.
    pub(crate) fn consumer(consumer: &ConsumerRef) -> Key {
        Writer::new(Keyspace::Consumer).part(consumer).end()
    }

    /// Encodes the key of a binding. Unlike [`TypedKey::Binding`], this does not clone the names.
    pub(crate) fn binding(consumer: &ConsumerRef, name: &BindingName) -> Key {
        Writer::new(Keyspace::Binding).part(consumer).part(name).end()
    }
}

/// A key that is being decoded.
pub(super) struct Reader<'a> {
    total_len: usize,
    rest: &'a [u8],
    after_name: bool,
}

impl Reader<'_> {
    /// Reads the next part. `part` is its name in errors.
    pub(super) fn part<T: Part>(&mut self, part: &'static str) -> Result<T, KeyError> {
        self.next().ok_or(KeyError::Part { bytes: self.total_len, part })
    }

    fn next<T: Part>(&mut self) -> Option<T> {
        if std::mem::take(&mut self.after_name) {
            self.rest = self.rest.strip_prefix(&[0])?;
        }
        T::read(self)
    }

    fn take_bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*taken)
    }

    fn name<T: FromStr>(&mut self) -> Option<T> {
        let (name, rest) = self.rest.split_at(self.rest.iter().position(|byte| *byte == 0).unwrap_or(self.rest.len()));
        self.rest = rest;
        self.after_name = true;
        std::str::from_utf8(name).ok()?.parse().ok()
    }

    fn variant(&mut self) -> Option<(u8, [u8; 16])> {
        Some((self.next()?, self.take_bytes()?))
    }
}

pub(super) fn decode(bytes: &[u8]) -> Result<TypedKey, KeyError> {
    let (&number, rest) = bytes.split_first().ok_or(KeyError::Part { bytes: 0, part: "keyspace" })?;
    let keyspace = Keyspace::from_number(number).ok_or(KeyError::Keyspace { number })?;

    let mut reader = Reader { total_len: bytes.len(), rest, after_name: false };
    let key = keyspace.read_parts(&mut reader)?;
    if reader.rest.is_empty() { Ok(key) } else { Err(KeyError::Part { bytes: bytes.len(), part: "the end" }) }
}

/// A type that can be part of a key. Its encoding must preserve the sort order of its values.
pub(super) trait Part: Sized {
    fn write(&self, key: Writer) -> Writer;

    fn read(key: &mut Reader<'_>) -> Option<Self>;
}

/// Implements [`Part`] for several types that share one `$write` expression and one `$read` expression.
macro_rules! parts {
    ($($type:ty),+: |$part:ident, $writer:ident| $write:expr, |$reader:ident| $read:expr) => {
        $(impl Part for $type {
            #[inline]
            fn write(&self, $writer: Writer) -> Writer {
                let $part = self;
                $write
            }

            fn read($reader: &mut Reader<'_>) -> Option<Self> {
                $read
            }
        })+
    };
}

parts!(
    u8, u32, u64:
    |number, key| key.put_bytes(&number.to_be_bytes()),
    |key| key.take_bytes().map(Self::from_be_bytes)
);
parts!([u8; 32]: |hash, key| key.put_bytes(hash), |key| key.take_bytes());
parts!(
    Generation, KekEpoch, LogIndex, NodeId, Revision, UnixMillis, Version:
    |number, key| key.part(&number.get()),
    |key| key.next().map(Self::new)
);
parts!(
    Position: |at, key| key.part(&at.generation).part(&at.revision),
    |key| Some(Self::new(key.next()?, key.next()?))
);
parts!(crate::record::ProposalId: |id, key| key.part(&id.0), |key| key.next().map(Self));
parts!(JobId: |job, key| key.part(&job.index()), |key| key.next().map(Self::new));
parts!(
    AccountId, DekId, RequestId, SecretId, StoreId, TokenId, ValueId, WorkerVersionId:
    |id, key| key.put_bytes(id.as_bytes()), |key| key.take_bytes().map(Self::from_bytes)
);
parts!(
    BindingName, ConsumerName, EnvironmentName, IssuerName, KeyDomain, NodeName, PrincipalName, RuleName, SecretName,
    StoreName, WorkerName:
    |name, key| key.name(name.as_str()), |key| key.name()
);
parts!(ConsumerKind: |kind, key| key.part(&u8::from(*kind)), |key| Self::try_from(key.next::<u8>()?).ok());
parts!(
    ReminderKind: |kind, key| key.part(&(*kind as u8)),
    |key| Self::ALL.get(usize::from(key.next::<u8>()?)).copied()
);
parts!(
    ConsumerRef: |consumer, key| key.part(&consumer.account).part(&consumer.kind).part(&consumer.name),
    |key| Some(Self { account: key.next()?, kind: key.next()?, name: key.next()? })
);
parts!(
    MemberRef: |member, key| key.part(&member.account).part(&member.name),
    |key| Some(Self { account: key.next()?, name: key.next()? })
);
parts!(
    RuleRef: |rule, key| key.part(&rule.issuer).part(&rule.name),
    |key| Some(Self { issuer: key.next()?, name: key.next()? })
);

/// Padding for a variant without a payload.
const NO_PAYLOAD: [u8; 16] = [0; 16];

/// Pads a node's number to the width of an id.
fn widen(node: NodeId) -> [u8; 16] {
    u128::from(node.get()).to_be_bytes()
}

fn narrow(bytes: [u8; 16]) -> Option<NodeId> {
    u64::try_from(u128::from_be_bytes(bytes)).ok().map(NodeId::new)
}

macro_rules! optional_ids {
    ($($id:ident),*) => {$(
        /// `None` means the cluster.
        impl Part for Option<$id> {
            fn write(&self, key: Writer) -> Writer {
                match self {
                    None => key.variant(0, &NO_PAYLOAD),
                    Some(id) => key.variant(1, id.as_bytes()),
                }
            }

            fn read(key: &mut Reader<'_>) -> Option<Self> {
                match key.variant()? {
                    (0, NO_PAYLOAD) => Some(None),
                    (1, id) => Some(Some($id::from_bytes(id))),
                    _ => None,
                }
            }
        }
    )*};
}
optional_ids!(AccountId, StoreId);

impl Part for BoundTo {
    fn write(&self, key: Writer) -> Writer {
        match self {
            Self::Secret(secret) => key.variant(0, secret.as_bytes()),
            Self::Store(store) => key.variant(1, store.as_bytes()),
        }
    }

    fn read(key: &mut Reader<'_>) -> Option<Self> {
        match key.variant()? {
            (0, secret) => Some(Self::Secret(SecretId::from_bytes(secret))),
            (1, store) => Some(Self::Store(StoreId::from_bytes(store))),
            _ => None,
        }
    }
}

/// It must be the last part of its key.
impl Part for ValueSlot {
    #[inline]
    fn write(&self, key: Writer) -> Writer {
        match self {
            Self::Version(version) => key.part(version),
            Self::Id(id) => key.part(id),
        }
    }

    fn read(key: &mut Reader<'_>) -> Option<Self> {
        if key.rest.len() == size_of::<Version>() { key.next().map(Self::Version) } else { key.next().map(Self::Id) }
    }
}

impl Part for RequestOwner {
    fn write(&self, key: Writer) -> Writer {
        match self {
            Self::Token(token) => key.variant(0, token.as_bytes()),
            Self::Node(node) => key.variant(1, &widen(*node)),
        }
    }

    fn read(key: &mut Reader<'_>) -> Option<Self> {
        match key.variant()? {
            (0, token) => Some(Self::Token(TokenId::from_bytes(token))),
            (1, node) => narrow(node).map(Self::Node),
            _ => None,
        }
    }
}

impl Part for EnvelopeHolder {
    fn write(&self, key: Writer) -> Writer {
        match self {
            Self::Root(root) => key.variant(0, root.as_bytes()),
            Self::Node(node) => key.variant(1, &widen(*node)),
            Self::Recovery => key.variant(2, &NO_PAYLOAD),
        }
    }

    fn read(key: &mut Reader<'_>) -> Option<Self> {
        match key.variant()? {
            (0, root) => Some(Self::Root(RootKeyId::from_bytes(root))),
            (1, node) => narrow(node).map(Self::Node),
            (2, NO_PAYLOAD) => Some(Self::Recovery),
            _ => None,
        }
    }
}
