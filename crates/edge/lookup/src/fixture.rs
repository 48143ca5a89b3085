//! A cluster with one account, built from records, for the tests of this crate and of `lookup_server`.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    reason = "a test fixture should panic at the point of failure"
)]

mod disk;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use seal::{ConsumerToken, DekWrap, Kek, KekName, KeyRing, MintedDek, ValueContext, commitment};
use seams::{
    Entropy,
    sim::{ManualClock, SimEntropy},
};
use state::{
    ChainHead, Change, ChangeSet, Key, Propagated, ServedState, Signed, TypedKey, ValueSlot,
    record::{
        BindingRecord, BindingTarget, ConsumerRecord, ConsumerTokenRecord, DekRecord, DekState, SecretRecord,
        SettingsRecord, StoreRecord, ValueRecord, VersionEntry, WrappedDek,
    },
};
use types::{
    AccountId, BindingName, ClusterId, Comment, ConsumerRef, Generation, Hash, KekEpoch, KeyDomain, NodeId, Position,
    Revision, Scope, SecretId, StoreId, TokenId, UnixMillis, ValueId, Version,
};

pub use self::disk::{Disk, DiskInner, on_disk};
use crate::{
    Authenticator, Caller, Checkpoint, ConsumerTarget, FreshnessTarget, Lookup, LookupError, LookupTarget, OpenedValue,
    ProvenPeer, Serving, VersionChoice,
};

pub const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
pub const ACCOUNT: AccountId = AccountId::from_bytes([2; 16]);
pub const OTHER_ACCOUNT: AccountId = AccountId::from_bytes([3; 16]);
pub const STORE: StoreId = StoreId::from_bytes([4; 16]);
/// 22 November 2026.
pub const START: UnixMillis = UnixMillis::new(1_795_305_600_000);

struct Published {
    state: Propagated,
    records: BTreeMap<Key, Bytes>,
}

pub struct Fixture {
    pub clock: Arc<ManualClock>,
    pub serving: Arc<Serving>,
    pub lookup: Arc<Lookup>,
    pub records: BTreeMap<Key, Bytes>,
    /// Where states published from now on store their large values. `None` keeps them in memory.
    pub backend: Option<Arc<Disk>>,
    /// The last published state, and its records.
    published: Option<Published>,
    entropy: SimEntropy,
    dek: MintedDek,
    revision: u64,
    /// The generation of the published states. Tests raise it to simulate a restore from a backup.
    pub generation: Generation,
}

pub fn domain() -> KeyDomain {
    KeyDomain::new("global").unwrap()
}

pub fn epoch() -> KekEpoch {
    KekEpoch::new(1)
}

pub fn binding(name: &str) -> BindingName {
    BindingName::new(name).unwrap()
}

pub fn consumer(text: &str) -> ConsumerRef {
    ConsumerRef::parse(ACCOUNT, text).unwrap()
}

pub fn target(text: &str) -> ConsumerTarget {
    let consumer = consumer(text);
    ConsumerTarget { account: None, kind: consumer.kind, name: consumer.name }
}

pub fn wanted(name: &str) -> LookupTarget {
    LookupTarget { binding: binding(name), secret: None, which: VersionChoice::Current }
}

pub fn unbounded() -> FreshnessTarget {
    FreshnessTarget::default()
}

pub fn at(revision: u64) -> Position {
    Position::new(Generation::new(1), Revision::new(revision))
}

/// Returns the caller for a certificate.
pub fn certified(text: &str) -> Caller {
    let connection = ProvenPeer { identity: Some(consumer(text)), not_after: None, uid: None, ..Default::default() };
    Authenticator::default().verify_caller(&connection, None, None).unwrap()
}

pub fn bearer(token: &ConsumerToken) -> Caller {
    Authenticator::default().verify_caller(&ProvenPeer::default(), Some(token.text().expose()), None).unwrap()
}

/// Returns the plaintext, so that outcomes can be compared and printed.
pub fn opened(outcome: Result<OpenedValue, LookupError>) -> Result<(String, u64), LookupError> {
    outcome.map(|found| (String::from_utf8(found.value.expose().to_vec()).unwrap(), found.version.get()))
}

impl Default for Fixture {
    fn default() -> Self {
        Self::new()
    }
}

impl Fixture {
    /// Creates a cluster in which `worker/web` has bound `API_KEY` to a secret with the scope `workers` and the value
    /// "first".
    pub fn new() -> Self {
        let entropy = SimEntropy::new(7);
        let keys = Arc::new(KeyRing::new(CLUSTER));
        let kek = Kek::generate(&entropy);
        let announced = commitment(&KekName { cluster: CLUSTER, domain: &domain(), epoch: epoch() }, &kek).unwrap();
        keys.install_kek(&domain(), epoch(), &announced, kek).unwrap();
        let dek = keys.mint_dek(&entropy, &domain(), epoch(), ACCOUNT).unwrap();

        let clock = Arc::new(ManualClock::at(START));
        let serving = Arc::new(Serving::new(clock.clone(), keys).with_cache_bytes(1 << 20));
        let lookup = Arc::new(Lookup::new(serving.clone(), &"edge-1".parse().unwrap()));

        let mut fixture = Self {
            clock,
            serving,
            lookup,
            records: BTreeMap::new(),
            published: None,
            backend: None,
            entropy,
            dek,
            revision: 0,
            generation: Generation::new(1),
        };
        fixture.bootstrap();
        fixture
    }

    fn bootstrap(&mut self) {
        let wraps = vec![WrappedDek { domain: domain(), epoch: epoch(), bytes: self.dek.wrapped.as_bytes().to_vec() }];
        let dek =
            DekRecord { account: ACCOUNT, id: self.dek.id, wraps, created: START, state: DekState::Active, era: 0 };
        self.put(TypedKey::Settings, SettingsRecord::defaults(CLUSTER).encode());
        self.put(TypedKey::Dek { account: ACCOUNT, dek: self.dek.id }, dek.encode());

        self.store(STORE, "default", ACCOUNT);
        self.consumer("worker/web");
        let secret = self.secret("SECRET", "workers", "first");
        self.bind("worker/web", "API_KEY", self.to_secret(secret));

        self.publish();
        self.checkpoint();
    }

    pub fn put(&mut self, key: TypedKey, bytes: Bytes) {
        self.records.insert(key.encode(), bytes);
    }

    pub fn remove(&mut self, key: TypedKey) {
        self.records.remove(&key.encode()).expect("there is such a record");
    }

    /// Builds a state from scratch, as an edge does from a snapshot.
    fn load_snapshot(&self, position: Position) -> Propagated {
        let head = ChainHead { position, hash: Hash::from_bytes([9; 32]), time: START, ..ChainHead::default() };
        let resident = self.records.iter().filter(|(key, _)| !state::Keyspace::is_paged(key.as_bytes()));
        let resident = resident.map(|(key, bytes)| state::Content::new(key.clone(), bytes)).collect();
        let table = disk::FakeTable { records: self.records.clone(), disk: self.backend.clone().unwrap_or_default() };
        Propagated::from_layers(head, resident, vec![Arc::new(table)])
    }

    /// Builds a state from the previous one, as an edge does with each change set. Returns `None` if the changes cannot
    /// be applied as one set.
    fn apply_changes(&self, position: Position) -> Option<Propagated> {
        // Changes would stay in memory, but these tests need all records on the disk.
        if self.backend.is_some() {
            return None;
        }

        let Published { state, records: before } = self.published.as_ref()?;
        let keys: BTreeSet<_> =
            before.keys().chain(self.records.keys()).filter(|key| before.get(*key) != self.records.get(*key)).collect();
        let changes =
            keys.into_iter().map(|key| Change { key: key.clone(), value: self.records.get(key).cloned() }).collect();

        let mut state = state.clone();
        let set = ChangeSet::new(state.head().chain, position, START, state.chain_hash(), changes);
        state.accept(&set).ok().map(|()| state)
    }

    /// Puts the records into a state with the next revision.
    pub fn served(&mut self) -> Arc<ServedState> {
        self.revision += 1;
        let position = Position::new(self.generation, Revision::new(self.revision));
        let state = self.apply_changes(position).unwrap_or_else(|| self.load_snapshot(position));
        self.published = Some(Published { state: state.clone(), records: self.records.clone() });

        let signed = Signed {
            statement: state.batch_statement(CLUSTER),
            signer: NodeId::new(1),
            signer_set: 1,
            signature: [0; 64],
        };
        Arc::new(ServedState { state, signed })
    }

    pub fn publish(&mut self) -> Position {
        let served = self.served();
        self.serving.publish(served);
        at(self.revision)
    }

    pub fn checkpoint(&self) {
        use seams::Clock;
        self.serving.record_checkpoint(Checkpoint::received(self.clock.wall(), &*self.clock));
    }

    pub fn store(&mut self, store: StoreId, name: &str, account: AccountId) {
        let name: types::StoreName = name.parse().unwrap();
        self.put(
            TypedKey::Store { store },
            StoreRecord {
                account,
                name,
                created: START,
                modified: START,
                deleting: false,
                options: Default::default(),
            }
            .encode(),
        );
    }

    pub fn consumer(&mut self, text: &str) {
        self.put(TypedKey::Consumer { consumer: consumer(text) }, ConsumerRecord { created: START }.encode());
    }

    pub fn token(&mut self, text: &str, expires: Option<UnixMillis>) -> ConsumerToken {
        let token = ConsumerToken::generate(&self.entropy);
        let token_id = TokenId::from_bytes(self.entropy.id());
        let record = ConsumerTokenRecord { consumer: consumer(text), token_id, created: START, expires };
        self.put(TypedKey::ConsumerToken { hash: token.hash() }, record.encode());
        token
    }

    pub fn secret(&mut self, name: &str, scopes: &str, value: &str) -> SecretId {
        let id = SecretId::from_bytes(self.entropy.id());
        let scopes = scopes.split(',').map(|scope| scope.parse::<Scope>().unwrap()).collect();
        let record = SecretRecord {
            account: ACCOUNT,
            store: STORE,
            name: name.parse().unwrap(),
            scopes,
            comment: Comment::new("").unwrap(),
            created: START,
            modified: START,
            inline_versions: Vec::new(),
            newest: Version::new(0),
            current: Version::new(0),
            previous: None,
            candidate: None,
            deleting: false,
            extras: Default::default(),
        };

        self.put(TypedKey::SecretName { store: STORE, name: record.name.clone() }, encoded_id(id));
        self.put(TypedKey::Secret { store: STORE, secret: id }, record.encode());
        self.set(id, value);
        id
    }

    /// `change` sees all versions inline. The values of those that it removes are deleted.
    pub fn edit(&mut self, id: SecretId, change: impl FnOnce(&mut SecretRecord)) {
        let key = TypedKey::Secret { store: STORE, secret: id };
        let mut record = SecretRecord::decode(&self.records[&key.clone().encode()]).unwrap();
        record.inline_versions = self.list_versions(id, record.newest);
        let before = record.inline_versions.clone();
        change(&mut record);

        for gone in before.iter().filter(|entry| !record.inline_versions.contains(entry)) {
            self.remove(TypedKey::Value { secret: id, slot: ValueSlot::Version(gone.version) });
        }
        record.extras.version_count = Some(record.inline_versions.len() as u32);
        record.inline_versions.retain(|entry| [Some(record.current), record.candidate].contains(&Some(entry.version)));
        self.put(key, record.encode());
    }

    fn list_versions(&self, secret: SecretId, newest: Version) -> Vec<VersionEntry> {
        let find = |version| {
            let stored = self.records.get(&TypedKey::Value { secret, slot: ValueSlot::Version(version) }.encode())?;
            let details = ValueRecord::decode(stored).unwrap().extras.details.unwrap();
            Some(VersionEntry { version, value_id: details.value_id, created: details.created })
        };
        (1..=newest.get()).map(Version::new).filter_map(find).collect()
    }

    /// Adds a version and makes it current.
    pub fn set(&mut self, id: SecretId, value: &str) -> Version {
        let value_id = ValueId::from_bytes(self.entropy.id());
        let mut newest = Version::new(0);
        let mut name = None;
        self.edit(id, |record| {
            newest = record.newest.next().unwrap();
            record.inline_versions.push(VersionEntry { version: newest, value_id, created: START });
            record.previous = (record.current.get() > 0).then_some(record.current);
            record.current = newest;
            record.newest = newest;
            name = Some(record.name.clone());
        });

        let domain = domain();
        let name = name.unwrap();
        let context = ValueContext {
            account: ACCOUNT,
            store: STORE,
            secret: id,
            name: &name,
            value_id,
            dek: self.dek.id,
            domain: &domain,
        };
        let wrap = DekWrap { epoch: epoch(), bytes: self.dek.wrapped.as_bytes() };
        let sealed = self.serving.keys().seal_value(&self.entropy, &context, wrap, value.as_bytes()).unwrap();

        let slot = ValueSlot::Version(newest);
        let extras = VersionEntry { version: newest, value_id, created: START }.extras_in(slot);
        let record = ValueRecord { secret: id, dek: self.dek.id, domain: domain.clone(), sealed, extras };
        self.put(TypedKey::Value { secret: id, slot }, record.encode());
        newest
    }

    pub fn to_secret(&self, id: SecretId) -> BindingTarget {
        BindingTarget::Secret { store: STORE, secret: id, name: "SECRET".parse().unwrap() }
    }

    pub fn to_store(&self) -> BindingTarget {
        BindingTarget::Store { store: STORE, name: "default".parse().unwrap() }
    }

    pub fn bind(&mut self, text: &str, name: &str, target: BindingTarget) {
        let key = TypedKey::Binding { consumer: consumer(text), name: binding(name) };
        self.put(key, BindingRecord { target, created: START }.encode());
    }

    pub fn unbind(&mut self, text: &str, name: &str) {
        self.remove(TypedKey::Binding { consumer: consumer(text), name: binding(name) });
    }

    /// Returns the secret that `worker/web` has bound as `API_KEY`.
    /// Removes all but the current version of the first secret, as a store with a low version limit would.
    pub fn evict_old_versions(&mut self) {
        let settings = SettingsRecord { feature_level: state::FEATURE_LEVEL_MAX, ..SettingsRecord::defaults(CLUSTER) };
        self.put(TypedKey::Settings, settings.encode());
        self.edit(self.first(), |secret| {
            let current = secret.current;
            secret.inline_versions.retain(|entry| entry.version == current);
        });
    }

    pub fn mark_destroyed(&mut self, version: u64) {
        let mut destroyed = state::record::DestroyedRecord::default();
        destroyed.add(Version::new(version));
        self.put(TypedKey::Destroyed { secret: self.first() }, destroyed.encode());
    }

    pub fn first(&self) -> SecretId {
        let key = TypedKey::Binding { consumer: consumer("worker/web"), name: binding("API_KEY") };
        match BindingRecord::decode(&self.records[&key.encode()]).unwrap().target {
            BindingTarget::Secret { secret, .. } => secret,
            BindingTarget::Store { .. } => panic!("API_KEY is bound to a secret"),
        }
    }

    /// Looks up `API_KEY` as `worker/web`.
    pub fn get(&self) -> Result<(String, u64), LookupError> {
        opened(self.lookup.get(&certified("worker/web"), &wanted("API_KEY"), unbounded()))
    }

    pub fn advance(&self, by: Duration) {
        self.clock.advance(by);
    }
}

/// Encodes a secret id as `state` stores it in the name index: the format byte 1, then the id.
fn encoded_id(id: SecretId) -> Bytes {
    let mut bytes = vec![1];
    bytes.extend_from_slice(id.as_bytes());
    bytes.into()
}
