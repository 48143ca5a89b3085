//! The keys of records. A key is a keyspace byte followed by ids, numbers and names. They are encoded so that keys sort by these parts.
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

use std::{
    borrow::Borrow,
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
    sync::Arc,
};

use codec::Writer;
use serde::{Deserialize, Serialize};
use types::{
    AccountId, BindingName, ConsumerRef, DekId, Generation, KekEpoch, KeyDomain, LogIndex, NodeId, RequestId, RootKeyId, SecretId,
    SecretName, StoreId, StoreName, TokenId, UnixMillis, ValueId, WorkerName, WorkerVersionId,
};

use crate::MemberRef;

/// Defines [`Keyspace`] and [`TypedKey`] from one table, so that they always have the same variants in the same order.
macro_rules! keyspaces {
    ($($(#[$doc:meta])* $number:literal => $name:ident $({ $($part:ident: $type:ty),* })?,)*) => {
        /// The kind of record that a key leads to, and the first byte of the key.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum Keyspace {
            $($(#[$doc])* $name = $number,)*
        }

        /// A key with its parts decoded. Typed keys sort in the same order as their bytes.
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum TypedKey {
            $($(#[$doc])* $name $({ $($part: $type),* })?,)*
        }

        impl Keyspace {
            /// All keyspaces, in the order of their numbers.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];
        }

        impl TypedKey {
            pub const fn keyspace(&self) -> Keyspace {
                match self {
                    $(Self::$name { .. } => Keyspace::$name,)*
                }
            }
        }
    };
}

// The numbers are stored, so they never change. 0x10 to 0x1f are reserved for versions of workers, deployments and rollouts.
keyspaces! {
    /// The cluster's settings, one record.
    0x01 => Settings,
    /// Signer sets by version.
    0x02 => SignerSet { version: u32 },
    /// The node registry.
    0x03 => Node { node: NodeId },
    /// KEK epochs, their public part.
    0x04 => KekEpoch { domain: KeyDomain, epoch: KekEpoch },
    0x05 => Account { account: AccountId },
    /// Wrapped data keys.
    0x06 => Dek { account: AccountId, dek: DekId },
    0x07 => Store { store: StoreId },
    /// Store ids by name.
    0x08 => StoreName { account: AccountId, name: StoreName },
    0x09 => Secret { store: StoreId, secret: SecretId },
    /// Secret ids by name.
    0x0a => SecretName { store: StoreId, name: SecretName },
    /// Sealed values.
    0x0b => Value { secret: SecretId, value: ValueId },
    0x0c => Consumer { consumer: ConsumerRef },
    /// Consumers' tokens by hash.
    0x0d => ConsumerToken { hash: [u8; 32] },
    0x0e => Binding { consumer: ConsumerRef, name: BindingName },
    /// The public halves of the offline recovery key, one record.
    0x0f => Recovery,
    0x10 => Worker { account: AccountId, worker: WorkerName },
    /// Versions of workers.
    0x11 => WorkerVersion { account: AccountId, worker: WorkerName, version: WorkerVersionId },
    /// How workers are reached, and their replaced versions that still run.
    0x12 => WorkerServing { account: AccountId, worker: WorkerName },
    /// The signed statements that began each generation after the first.
    0x20 => Generation { generation: Generation },
    /// The certificate authorities that nodes trust, one record.
    0x21 => Trust,
    /// Scopes of stores, unless they are the default, `workers`.
    0x22 => StoreScopes { store: StoreId },
    /// Applied index, log time and head of the chain, one record.
    0x80 => Head,
    /// Operators' tokens by hash.
    0x81 => OperatorToken { hash: [u8; 32] },
    /// Hashes of operators' tokens by token id.
    0x82 => OperatorTokenId { token: TokenId },
    /// Head of the audit chain, one record.
    0x83 => AuditHead,
    /// Remembered requests.
    0x84 => Request { owner: RequestOwner, request: RequestId },
    /// Remembered requests by age.
    0x85 => RequestAge { index: LogIndex },
    /// Envelopes of KEK epochs, one per recipient.
    0x86 => Envelope { domain: KeyDomain, epoch: KekEpoch, recipient: EnvelopeHolder },
    /// The number of values that a data key has sealed.
    0x87 => DekUses { account: AccountId, dek: DekId },
    /// The number of data keys that an epoch wraps.
    0x88 => EpochUses { domain: KeyDomain, epoch: KekEpoch },
    /// Unfinished background jobs.
    0x89 => Job { job: JobId },
    /// Quotas that differ from the default.
    0x8a => Quota { account: AccountId },
    /// The number of objects that an account holds, for its quota.
    0x8b => Usage { account: AccountId },
    /// The number of objects that the cluster holds, one record.
    0x8c => Totals,
    /// Bindings by their target.
    0x8d => BoundBy { target: BoundTo, consumer: ConsumerRef, name: BindingName },
    /// The number of bindings and tokens that a consumer has.
    0x8e => ConsumerUsage { consumer: ConsumerRef },
    /// Hashes of consumers' tokens by consumer and token id.
    0x8f => ConsumerTokenId { consumer: ConsumerRef, token: TokenId },
    /// The cluster's certificate authority, one record.
    0x90 => Authority,
    /// Join tokens by hash.
    0x91 => JoinToken { hash: [u8; 32] },
    /// Hashes of join tokens by token id.
    0x92 => JoinTokenId { token: TokenId },
    /// The number of the authority that issued a node's certificate.
    0x93 => Certified { node: NodeId },
    /// Members by home and name.
    0x94 => Member { member: MemberRef },
    /// Tokens of members.
    0x95 => MemberToken { member: MemberRef, token: TokenId },
    /// The member, the permission and the reach of operators' tokens.
    0x96 => TokenTerms { token: TokenId },
    /// Limits that were set for an account, or as the default for all accounts.
    0x97 => Limits { account: Option<AccountId> },
    /// The number of objects that an account or the cluster holds, for these limits.
    0x98 => Holdings { account: Option<AccountId> },
    /// Deleted secrets that can be undeleted.
    0x99 => Deleted { store: StoreId, secret: SecretId },
    /// Sealed values of deleted secrets.
    0x9a => DeletedValue { secret: SecretId, value: ValueId },
    /// Deleted secrets by the time at which they are destroyed.
    0x9b => DeletedUntil { until: UnixMillis, store: StoreId, secret: SecretId },
    /// Deleted secrets of an account, by age.
    0x9c => DeletedOf { account: AccountId, index: LogIndex, store: StoreId, secret: SecretId },
    /// When people want to be reminded of a secret.
    0x9d => Reminder { store: StoreId, secret: SecretId },
    /// Reminders by the time at which they are due.
    0x9e => Due { at: UnixMillis, kind: ReminderKind, store: StoreId, secret: SecretId },
    /// Deleted stores that can be undeleted.
    0x9f => DeletedStore { account: AccountId, store: StoreId },
    /// Scopes of deleted stores, unless they are the default.
    0xa0 => DeletedStoreScopes { store: StoreId },
    /// The consumers that read a secret lately.
    0xa1 => Readers { store: StoreId, secret: SecretId },
    /// The time since which these readers are recorded, one record.
    0xa2 => ReadersSince,
    /// Limits of workers that differ from the default.
    0xa3 => WorkerLimits { account: AccountId },
    /// The workers that own secrets belong to.
    0xa4 => SecretOwner { secret: SecretId },
    /// The bytes that workers hold.
    0xa5 => WorkerUsage { account: AccountId, worker: WorkerName },
    /// The most bytes of all scripts of an account, unless that is the default.
    0xa6 => ScriptQuota { account: AccountId },
}

impl Keyspace {
    pub const fn number(self) -> u8 {
        self as u8
    }

    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.iter().copied().find(|keyspace| keyspace.number() == number)
    }

    /// Returns whether edges hold its records too.
    pub const fn is_propagated(self) -> bool {
        self.number() < 0x80
    }
}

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

/// The caller of a remembered request. Each caller has request ids of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RequestOwner {
    /// An operator's token, by its public id.
    Token(TokenId),
    Node(NodeId),
}

/// The target of a binding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum BoundTo {
    Secret(SecretId),
    Store(StoreId),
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
    #[error("a key of unknown keyspace {number:#04x}; a newer Cinnabar wrote it, or it is damaged")]
    Keyspace { number: u8 },
    #[error("a key of {bytes} bytes is damaged: {part} does not fit")]
    Part { bytes: usize, part: &'static str },
}

/// An encoded key. Keys sort by their bytes. Most keys are so short that they are stored in place. Creating, copying and comparing them
/// then needs no allocation and follows no pointer.
#[derive(Clone)]
pub struct Key(Repr);

/// The most bytes of a short key. This is enough for two ids, or for one id and names of usual length. With the length byte and the tag of
/// the enum, a key takes 40 bytes.
const SHORT_MAX: usize = 38;

#[derive(Clone)]
enum Repr {
    /// The bytes, then zeros, then the length in the last byte. Short keys thus compare as arrays of one fixed length. If a key continues
    /// another one with zeros only, the length still puts the shorter one first.
    Short([u8; SHORT_MAX + 1]),
    Long(Arc<[u8]>),
}

/// The first bytes that related keys have in common, such as the keys of all secrets of a store.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Prefix(Key);

impl Key {
    /// Takes stored bytes without checking them. [`Key::decode`] does that.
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

    /// Returns whether edges hold the record too. The first bit says so, also for keyspaces that this build does not know.
    pub fn is_propagated(&self) -> bool {
        self.as_bytes().first().is_some_and(|number| *number < 0x80)
    }

    /// Decodes the parts of the key.
    ///
    /// # Errors
    /// [`KeyError`] for an unknown keyspace, and for parts that are missing, too many or not allowed.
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
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        match (&self.0, &other.0) {
            (Repr::Short(own), Repr::Short(other)) => own.cmp(other),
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
            // The hash of a token does not let anybody in, but it stays out of logs all the same.
            Ok(TypedKey::ConsumerToken { .. } | TypedKey::OperatorToken { .. } | TypedKey::JoinToken { .. }) | Err(_) => {
                write!(f, "Key({:#04x}, {} bytes)", self.as_bytes().first().copied().unwrap_or_default(), self.as_bytes().len())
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

impl Prefix {
    pub(crate) fn is_propagated(&self) -> bool {
        self.0.is_propagated()
    }

    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// All keys of a keyspace.
    pub fn keyspace(keyspace: Keyspace) -> Self {
        Self(Writer::new(keyspace).end())
    }

    /// All stores of an account, by name.
    pub fn store_names(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::StoreName).put_bytes(account.as_bytes()).end())
    }

    /// All secrets of a store, by id.
    pub fn secrets(store: StoreId) -> Self {
        Self(Writer::new(Keyspace::Secret).put_bytes(store.as_bytes()).end())
    }

    /// All secrets of a store, by name.
    pub fn secret_names(store: StoreId) -> Self {
        Self(Writer::new(Keyspace::SecretName).put_bytes(store.as_bytes()).end())
    }

    /// All consumers of an account, by kind and name.
    pub fn consumers(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::Consumer).put_bytes(account.as_bytes()).end())
    }

    /// All workers of an account, by name.
    pub fn workers(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::Worker).put_bytes(account.as_bytes()).end())
    }

    /// The bytes that each worker of an account holds.
    pub fn worker_usages(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::WorkerUsage).put_bytes(account.as_bytes()).end())
    }

    /// All versions of a worker, by id.
    pub fn worker_versions(account: AccountId, worker: &WorkerName) -> Self {
        Self(Writer::new(Keyspace::WorkerVersion).put_bytes(account.as_bytes()).name(worker.as_str()).name(None).end())
    }

    /// All bindings of an account.
    pub fn bindings_of_account(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::Binding).put_bytes(account.as_bytes()).end())
    }

    /// All bindings of a consumer.
    pub fn bindings(consumer: &ConsumerRef) -> Self {
        Self(Writer::new(Keyspace::Binding).consumer(consumer).name(None).end())
    }

    /// All KEK epochs of a domain.
    pub fn kek_epochs(domain: &KeyDomain) -> Self {
        Self(Writer::new(Keyspace::KekEpoch).name(domain.as_str()).name(None).end())
    }

    /// All envelopes of a KEK epoch.
    pub fn envelopes(domain: &KeyDomain, epoch: KekEpoch) -> Self {
        Self(Writer::new(Keyspace::Envelope).name(domain.as_str()).name(None).u32(epoch.get()).end())
    }

    /// All bindings to a secret or store.
    pub fn bound_by(target: BoundTo) -> Self {
        Self(Writer::new(Keyspace::BoundBy).bound_to(target).end())
    }

    /// All members of an account, by name. `None` stands for the members of the cluster.
    pub fn members(account: Option<AccountId>) -> Self {
        Self(Writer::new(Keyspace::Member).put_home(account).end())
    }

    /// All tokens of a member.
    pub fn member_tokens(member: &MemberRef) -> Self {
        Self(Writer::new(Keyspace::MemberToken).member(member).name(None).end())
    }

    /// All deleted secrets of a store, by id.
    pub fn deleted(store: StoreId) -> Self {
        Self(Writer::new(Keyspace::Deleted).put_bytes(store.as_bytes()).end())
    }

    /// All deleted secrets of an account, the oldest first.
    pub fn deleted_of(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::DeletedOf).put_bytes(account.as_bytes()).end())
    }

    /// All deleted stores of an account, by id.
    pub fn deleted_stores(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::DeletedStore).put_bytes(account.as_bytes()).end())
    }

    /// All tokens of a consumer.
    pub fn consumer_tokens(consumer: &ConsumerRef) -> Self {
        Self(Writer::new(Keyspace::ConsumerTokenId).consumer(consumer).name(None).end())
    }
}

impl fmt::Debug for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Prefix({:#04x}, {} bytes)", self.as_bytes().first().copied().unwrap_or_default(), self.as_bytes().len())
    }
}
