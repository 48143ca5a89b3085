//! Encodes and decodes keys. Only this module knows the bytes of each part.

use types::{
    AccountId, BindingName, ConsumerKind, ConsumerName, ConsumerRef, DekId, Generation, KekEpoch, LogIndex, NodeId, PrincipalName,
    RequestId, RootKeyId, SecretId, StoreId, TokenId, UnixMillis, ValueId, WorkerVersionId,
};

use crate::MemberRef;

use super::{BoundTo, EnvelopeHolder, JobId, Key, KeyError, Keyspace, ReminderKind, Repr, RequestOwner, SHORT_MAX, TypedKey};

/// A key that is being written. It stays in place as long as it is short.
pub(super) struct Writer {
    short: [u8; SHORT_MAX + 1],
    len: usize,
    /// The whole key, once it is longer than [`SHORT_MAX`].
    long: Vec<u8>,
}

impl Writer {
    #[inline]
    pub(super) const fn empty() -> Self {
        Self { short: [0; SHORT_MAX + 1], len: 0, long: Vec::new() }
    }

    #[inline]
    pub(super) fn new(keyspace: Keyspace) -> Self {
        Self::empty().u8(keyspace.number())
    }

    #[inline]
    pub(super) fn put_bytes(mut self, bytes: &[u8]) -> Self {
        let end = self.len + bytes.len();
        match self.short.get_mut(self.len..end).filter(|_| end <= SHORT_MAX) {
            Some(place) => place.copy_from_slice(bytes),
            None => {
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

    #[inline]
    pub(super) fn u8(self, number: u8) -> Self {
        self.put_bytes(&[number])
    }

    #[inline]
    pub(super) fn u32(self, number: u32) -> Self {
        self.put_bytes(&number.to_be_bytes())
    }

    #[inline]
    pub(super) fn u64(self, number: u64) -> Self {
        self.put_bytes(&number.to_be_bytes())
    }

    /// Adds a name. `None` adds the zero byte that ends a name.
    #[inline]
    pub(super) fn name<'a>(self, name: impl Into<Option<&'a str>>) -> Self {
        self.put_bytes(name.into().unwrap_or("\0").as_bytes())
    }

    #[inline]
    pub(super) fn consumer(self, consumer: &ConsumerRef) -> Self {
        self.put_bytes(consumer.account.as_bytes()).u8(consumer.kind.into()).name(consumer.name.as_str())
    }

    #[inline]
    pub(super) fn bound_to(self, target: BoundTo) -> Self {
        match target {
            BoundTo::Secret(secret) => self.u8(0).put_bytes(secret.as_bytes()),
            BoundTo::Store(store) => self.u8(1).put_bytes(store.as_bytes()),
        }
    }

    #[inline]
    pub(super) fn owner(self, owner: RequestOwner) -> Self {
        match owner {
            RequestOwner::Token(token) => self.u8(0).put_bytes(token.as_bytes()),
            RequestOwner::Node(node) => self.u8(1).u64(0).u64(node.get()),
        }
    }

    /// Adds an account. `None` stands for the cluster and takes as many bytes.
    pub(super) fn put_home(self, account: Option<AccountId>) -> Self {
        match account {
            None => self.u8(0).u64(0).u64(0),
            Some(account) => self.u8(1).put_bytes(account.as_bytes()),
        }
    }

    pub(super) fn member(self, member: &MemberRef) -> Self {
        self.put_home(member.account).name(member.name.as_str())
    }

    pub(super) fn recipient(self, recipient: EnvelopeHolder) -> Self {
        match recipient {
            EnvelopeHolder::Root(root) => self.u8(0).put_bytes(root.as_bytes()),
            EnvelopeHolder::Node(node) => self.u8(1).u64(0).u64(node.get()),
            EnvelopeHolder::Recovery => self.u8(2).u64(0).u64(0),
        }
    }
}

impl TypedKey {
    /// Encodes the key of a consumer. Unlike [`TypedKey::Consumer`], this does not clone its name.
    pub(crate) fn consumer(consumer: &ConsumerRef) -> Key {
        Writer::new(Keyspace::Consumer).consumer(consumer).end()
    }

    /// Encodes the key of a binding. Unlike [`TypedKey::Binding`], this does not clone the names.
    pub(crate) fn binding(consumer: &ConsumerRef, name: &BindingName) -> Key {
        Writer::new(Keyspace::Binding).consumer(consumer).name(None).name(name.as_str()).end()
    }

    pub fn encode(&self) -> Key {
        let key = Writer::new(self.keyspace());
        let key = match self {
            Self::Settings
            | Self::Recovery
            | Self::Trust
            | Self::Head
            | Self::AuditHead
            | Self::Totals
            | Self::Authority
            | Self::ReadersSince => key,
            Self::SignerSet { version } => key.u32(*version),
            Self::Generation { generation } => key.u32(generation.get()),
            Self::Node { node } | Self::Certified { node } => key.u64(node.get()),
            Self::KekEpoch { domain, epoch } | Self::EpochUses { domain, epoch } => key.name(domain.as_str()).name(None).u32(epoch.get()),
            Self::Account { account }
            | Self::Quota { account }
            | Self::Usage { account }
            | Self::WorkerLimits { account }
            | Self::ScriptQuota { account } => key.put_bytes(account.as_bytes()),
            Self::SecretOwner { secret } => key.put_bytes(secret.as_bytes()),
            Self::Worker { account, worker } | Self::WorkerServing { account, worker } | Self::WorkerUsage { account, worker } => {
                key.put_bytes(account.as_bytes()).name(worker.as_str())
            }
            Self::WorkerVersion { account, worker, version } => {
                key.put_bytes(account.as_bytes()).name(worker.as_str()).name(None).put_bytes(version.as_bytes())
            }
            Self::Dek { account, dek } | Self::DekUses { account, dek } => key.put_bytes(account.as_bytes()).put_bytes(dek.as_bytes()),
            Self::Store { store } | Self::StoreScopes { store } | Self::DeletedStoreScopes { store } => key.put_bytes(store.as_bytes()),
            Self::DeletedStore { account, store } => key.put_bytes(account.as_bytes()).put_bytes(store.as_bytes()),
            Self::StoreName { account, name } => key.put_bytes(account.as_bytes()).name(name.as_str()),
            Self::Secret { store, secret }
            | Self::Deleted { store, secret }
            | Self::Reminder { store, secret }
            | Self::Readers { store, secret } => key.put_bytes(store.as_bytes()).put_bytes(secret.as_bytes()),
            Self::SecretName { store, name } => key.put_bytes(store.as_bytes()).name(name.as_str()),
            Self::Value { secret, value } | Self::DeletedValue { secret, value } => {
                key.put_bytes(secret.as_bytes()).put_bytes(value.as_bytes())
            }
            Self::Consumer { consumer } | Self::ConsumerUsage { consumer } => key.consumer(consumer),
            Self::ConsumerToken { hash } | Self::OperatorToken { hash } | Self::JoinToken { hash } => key.put_bytes(hash),
            Self::Binding { consumer, name } => key.consumer(consumer).name(None).name(name.as_str()),
            Self::OperatorTokenId { token } | Self::JoinTokenId { token } | Self::TokenTerms { token } => key.put_bytes(token.as_bytes()),
            Self::Request { owner, request } => key.owner(*owner).put_bytes(request.as_bytes()),
            Self::RequestAge { index } => key.u64(index.get()),
            Self::Envelope { domain, epoch, recipient } => key.name(domain.as_str()).name(None).u32(epoch.get()).recipient(*recipient),
            Self::Job { job } => key.u64(job.index().get()),
            Self::BoundBy { target, consumer, name } => key.bound_to(*target).consumer(consumer).name(None).name(name.as_str()),
            Self::ConsumerTokenId { consumer, token } => key.consumer(consumer).name(None).put_bytes(token.as_bytes()),
            Self::Member { member } => key.member(member),
            Self::MemberToken { member, token } => key.member(member).name(None).put_bytes(token.as_bytes()),
            Self::Limits { account } | Self::Holdings { account } => key.put_home(*account),
            Self::DeletedUntil { until, store, secret } => key.u64(until.get()).put_bytes(store.as_bytes()).put_bytes(secret.as_bytes()),
            Self::DeletedOf { account, index, store, secret } => {
                key.put_bytes(account.as_bytes()).u64(index.get()).put_bytes(store.as_bytes()).put_bytes(secret.as_bytes())
            }
            Self::Due { at, kind, store, secret } => {
                key.u64(at.get()).u8(*kind as u8).put_bytes(store.as_bytes()).put_bytes(secret.as_bytes())
            }
        };
        key.end()
    }
}

/// A key that is being decoded.
struct Reader<'a> {
    all: usize,
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn refuse(&self, part: &'static str) -> KeyError {
        KeyError::Part { bytes: self.all, part }
    }

    fn take_bytes<const N: usize>(&mut self, part: &'static str) -> Result<[u8; N], KeyError> {
        let (taken, rest) = self.rest.split_first_chunk().ok_or_else(|| self.refuse(part))?;
        self.rest = rest;
        Ok(*taken)
    }

    fn u8(&mut self, part: &'static str) -> Result<u8, KeyError> {
        self.take_bytes(part).map(|[byte]| byte)
    }

    fn u32(&mut self, part: &'static str) -> Result<u32, KeyError> {
        self.take_bytes(part).map(u32::from_be_bytes)
    }

    fn u64(&mut self, part: &'static str) -> Result<u64, KeyError> {
        self.take_bytes(part).map(u64::from_be_bytes)
    }

    /// Reads a name that ends the key.
    fn last_name<T: std::str::FromStr>(&mut self, part: &'static str) -> Result<T, KeyError> {
        let name = std::mem::take(&mut self.rest);
        std::str::from_utf8(name).ok().and_then(|name| name.parse().ok()).ok_or_else(|| self.refuse(part))
    }

    /// Reads a name that ends with a zero byte.
    fn name<T: std::str::FromStr>(&mut self, part: &'static str) -> Result<T, KeyError> {
        let end = self.rest.iter().position(|byte| *byte == 0).ok_or_else(|| self.refuse(part))?;
        let (name, rest) = self.rest.split_at(end);
        self.rest = name;
        let name = self.last_name(part)?;
        self.rest = &rest[1..];
        Ok(name)
    }

    fn consumer(&mut self, name: impl FnOnce(&mut Self, &'static str) -> Result<ConsumerName, KeyError>) -> Result<ConsumerRef, KeyError> {
        let account = self.account()?;
        let kind = ConsumerKind::try_from(self.u8("kind")?).map_err(|_| self.refuse("kind"))?;
        Ok(ConsumerRef { account, kind, name: name(self, "consumer name")? })
    }

    /// Reads a number that is padded to the width of an id.
    fn wide(&mut self, part: &'static str) -> Result<u64, KeyError> {
        match self.u64(part)? {
            0 => self.u64(part),
            _ => Err(self.refuse(part)),
        }
    }

    fn owner(&mut self) -> Result<RequestOwner, KeyError> {
        match self.u8("owner")? {
            0 => Ok(RequestOwner::Token(TokenId::from_bytes(self.take_bytes("token id")?))),
            1 => Ok(RequestOwner::Node(NodeId::new(self.wide("node")?))),
            _ => Err(self.refuse("owner")),
        }
    }

    fn account(&mut self) -> Result<AccountId, KeyError> {
        self.take_bytes("account").map(AccountId::from_bytes)
    }

    fn store(&mut self) -> Result<StoreId, KeyError> {
        self.take_bytes("store").map(StoreId::from_bytes)
    }

    fn secret(&mut self) -> Result<SecretId, KeyError> {
        self.take_bytes("secret").map(SecretId::from_bytes)
    }

    fn reminder_kind(&mut self) -> Result<ReminderKind, KeyError> {
        match self.u8("kind of reminder")? {
            0 => Ok(ReminderKind::Expiry),
            1 => Ok(ReminderKind::Rotation),
            _ => Err(self.refuse("kind of reminder")),
        }
    }

    fn take_home(&mut self) -> Result<Option<AccountId>, KeyError> {
        match self.u8("home")? {
            0 if self.wide("home")? == 0 => Ok(None),
            1 => Ok(Some(self.account()?)),
            _ => Err(self.refuse("home")),
        }
    }

    fn member(&mut self, name: impl FnOnce(&mut Self, &'static str) -> Result<PrincipalName, KeyError>) -> Result<MemberRef, KeyError> {
        Ok(MemberRef { account: self.take_home()?, name: name(self, "member name")? })
    }

    fn recipient(&mut self) -> Result<EnvelopeHolder, KeyError> {
        match (self.u8("recipient")?, self.rest) {
            (0, _) => Ok(EnvelopeHolder::Root(RootKeyId::from_bytes(self.take_bytes("root key id")?))),
            (1, _) => Ok(EnvelopeHolder::Node(NodeId::new(self.wide("node")?))),
            (2, [0, ..]) if self.wide("recipient")? == 0 => Ok(EnvelopeHolder::Recovery),
            _ => Err(self.refuse("recipient")),
        }
    }

    fn bound_to(&mut self) -> Result<BoundTo, KeyError> {
        match self.u8("target")? {
            0 => Ok(BoundTo::Secret(self.secret()?)),
            1 => Ok(BoundTo::Store(self.store()?)),
            _ => Err(self.refuse("target")),
        }
    }
}

pub(super) fn decode(bytes: &[u8]) -> Result<TypedKey, KeyError> {
    let (&number, rest) = bytes.split_first().ok_or(KeyError::Part { bytes: 0, part: "keyspace" })?;
    let keyspace = Keyspace::from_number(number).ok_or(KeyError::Keyspace { number })?;
    let mut r = Reader { all: bytes.len(), rest };
    let key = match keyspace {
        Keyspace::Settings => TypedKey::Settings,
        Keyspace::SignerSet => TypedKey::SignerSet { version: r.u32("version")? },
        Keyspace::Node => TypedKey::Node { node: NodeId::new(r.u64("node")?) },
        Keyspace::KekEpoch => TypedKey::KekEpoch { domain: r.name("domain")?, epoch: KekEpoch::new(r.u32("epoch")?) },
        Keyspace::Account => TypedKey::Account { account: r.account()? },
        Keyspace::Dek => TypedKey::Dek { account: r.account()?, dek: DekId::from_bytes(r.take_bytes("data key")?) },
        Keyspace::Store => TypedKey::Store { store: r.store()? },
        Keyspace::StoreName => TypedKey::StoreName { account: r.account()?, name: r.last_name("store name")? },
        Keyspace::Secret => TypedKey::Secret { store: r.store()?, secret: r.secret()? },
        Keyspace::SecretName => TypedKey::SecretName { store: r.store()?, name: r.last_name("secret name")? },
        Keyspace::Value => TypedKey::Value { secret: r.secret()?, value: ValueId::from_bytes(r.take_bytes("value")?) },
        Keyspace::Consumer => TypedKey::Consumer { consumer: r.consumer(Reader::last_name)? },
        Keyspace::ConsumerToken => TypedKey::ConsumerToken { hash: r.take_bytes("hash")? },
        Keyspace::Binding => TypedKey::Binding { consumer: r.consumer(Reader::name)?, name: r.last_name("binding name")? },
        Keyspace::Recovery => TypedKey::Recovery,
        Keyspace::Worker => TypedKey::Worker { account: r.account()?, worker: r.last_name("worker name")? },
        Keyspace::WorkerVersion => TypedKey::WorkerVersion {
            account: r.account()?,
            worker: r.name("worker name")?,
            version: WorkerVersionId::from_bytes(r.take_bytes("version")?),
        },
        Keyspace::WorkerServing => TypedKey::WorkerServing { account: r.account()?, worker: r.last_name("worker name")? },
        Keyspace::WorkerUsage => TypedKey::WorkerUsage { account: r.account()?, worker: r.last_name("worker name")? },
        Keyspace::SecretOwner => TypedKey::SecretOwner { secret: r.secret()? },
        Keyspace::ScriptQuota => TypedKey::ScriptQuota { account: r.account()? },
        Keyspace::WorkerLimits => TypedKey::WorkerLimits { account: r.account()? },
        Keyspace::Generation => TypedKey::Generation { generation: Generation::new(r.u32("generation")?) },
        Keyspace::Trust => TypedKey::Trust,
        Keyspace::StoreScopes => TypedKey::StoreScopes { store: r.store()? },
        Keyspace::Head => TypedKey::Head,
        Keyspace::OperatorToken => TypedKey::OperatorToken { hash: r.take_bytes("hash")? },
        Keyspace::OperatorTokenId => TypedKey::OperatorTokenId { token: TokenId::from_bytes(r.take_bytes("token id")?) },
        Keyspace::AuditHead => TypedKey::AuditHead,
        Keyspace::Request => TypedKey::Request { owner: r.owner()?, request: RequestId::from_bytes(r.take_bytes("request id")?) },
        Keyspace::RequestAge => TypedKey::RequestAge { index: LogIndex::new(r.u64("index")?) },
        Keyspace::Envelope => {
            TypedKey::Envelope { domain: r.name("domain")?, epoch: KekEpoch::new(r.u32("epoch")?), recipient: r.recipient()? }
        }
        Keyspace::DekUses => TypedKey::DekUses { account: r.account()?, dek: DekId::from_bytes(r.take_bytes("data key")?) },
        Keyspace::EpochUses => TypedKey::EpochUses { domain: r.name("domain")?, epoch: KekEpoch::new(r.u32("epoch")?) },
        Keyspace::Job => TypedKey::Job { job: JobId::new(LogIndex::new(r.u64("index")?)) },
        Keyspace::Quota => TypedKey::Quota { account: r.account()? },
        Keyspace::Usage => TypedKey::Usage { account: r.account()? },
        Keyspace::Totals => TypedKey::Totals,
        Keyspace::BoundBy => {
            TypedKey::BoundBy { target: r.bound_to()?, consumer: r.consumer(Reader::name)?, name: r.last_name("binding name")? }
        }
        Keyspace::ConsumerUsage => TypedKey::ConsumerUsage { consumer: r.consumer(Reader::last_name)? },
        Keyspace::ConsumerTokenId => {
            TypedKey::ConsumerTokenId { consumer: r.consumer(Reader::name)?, token: TokenId::from_bytes(r.take_bytes("token id")?) }
        }
        Keyspace::Authority => TypedKey::Authority,
        Keyspace::JoinToken => TypedKey::JoinToken { hash: r.take_bytes("hash")? },
        Keyspace::JoinTokenId => TypedKey::JoinTokenId { token: TokenId::from_bytes(r.take_bytes("token id")?) },
        Keyspace::Certified => TypedKey::Certified { node: NodeId::new(r.u64("node")?) },
        Keyspace::Member => TypedKey::Member { member: r.member(Reader::last_name)? },
        Keyspace::MemberToken => {
            TypedKey::MemberToken { member: r.member(Reader::name)?, token: TokenId::from_bytes(r.take_bytes("token id")?) }
        }
        Keyspace::TokenTerms => TypedKey::TokenTerms { token: TokenId::from_bytes(r.take_bytes("token id")?) },
        Keyspace::Limits => TypedKey::Limits { account: r.take_home()? },
        Keyspace::Holdings => TypedKey::Holdings { account: r.take_home()? },
        Keyspace::Deleted => TypedKey::Deleted { store: r.store()?, secret: r.secret()? },
        Keyspace::DeletedValue => TypedKey::DeletedValue { secret: r.secret()?, value: ValueId::from_bytes(r.take_bytes("value")?) },
        Keyspace::DeletedUntil => TypedKey::DeletedUntil { until: UnixMillis::new(r.u64("time")?), store: r.store()?, secret: r.secret()? },
        Keyspace::DeletedOf => {
            TypedKey::DeletedOf { account: r.account()?, index: LogIndex::new(r.u64("index")?), store: r.store()?, secret: r.secret()? }
        }
        Keyspace::Reminder => TypedKey::Reminder { store: r.store()?, secret: r.secret()? },
        Keyspace::Readers => TypedKey::Readers { store: r.store()?, secret: r.secret()? },
        Keyspace::ReadersSince => TypedKey::ReadersSince,
        Keyspace::Due => {
            TypedKey::Due { at: UnixMillis::new(r.u64("time")?), kind: r.reminder_kind()?, store: r.store()?, secret: r.secret()? }
        }
        Keyspace::DeletedStore => TypedKey::DeletedStore { account: r.account()?, store: r.store()? },
        Keyspace::DeletedStoreScopes => TypedKey::DeletedStoreScopes { store: r.store()? },
    };
    if r.rest.is_empty() { Ok(key) } else { Err(r.refuse("the end")) }
}
