//! The complete state of a control node: the propagated records, which edges hold too, and the records that only
//! control nodes hold.
//!
//! **Concurrency**: Only [`State::apply`] changes records. A clone is cheap, because it shares all records with the
//! original.

pub(crate) mod approval;
mod apps;
mod counted;
mod deleted;
mod domains;
mod evidence;
mod former_names;
mod history;
mod ingredients;
mod issuers;
mod kek_rotation;
mod lists;
mod load;
mod operators;
mod own_secrets;
mod places;
mod readers;
mod registry;
mod rollouts;
mod root;
mod storage;
mod variables;
mod workers;

use std::{ops::Deref, sync::Arc, time::Duration};

use bytes::Bytes;
use types::{
    AccountId, DekId, FeatureLevel, Hash, KekEpoch, KeyDomain, LogIndex, NodeId, RequestId, SecretId, StoreId, TokenId,
    UnixMillis,
};

pub use deleted::DeletedStore;
pub use domains::KeyRecords;
pub use evidence::{EdgeEvidence, Evidence, Obstacle, ReaderState, RolloutEvaluation};
pub use ingredients::OutdatedValue;
pub use issuers::TrustedIssuer;
pub use kek_rotation::{KeptSecret, Unused};
pub(crate) use lists::page;
pub use lists::{Page, read_all_pages};
pub use load::LoadError;
pub use operators::Operator;
pub(crate) use operators::{managed_within, member_of, own_account};
pub use places::StorePlaces;
pub use rollouts::{RolloutStep, RolloutSurvey, StageCount};
pub use storage::StorageUse;
pub(crate) use storage::{measure_record, measure_version};
pub use variables::{BoundSecret, VariableSummary, VariableSurvey, Viewpoint};

use crate::{
    AuditEntry, ChangeSet, Content, EncodedAuditEntry, EnvelopeHolder, Feature, JobId, Key, Keyspace, Prefix,
    Propagated, RecordError, Rejection, Reply, TypedKey, digest,
    key::{self, RecordKey},
    limits::{DEK_AGE, Quota},
    map::Keyspaces,
    propagated::{decode_content, decode_summary},
    record::{
        AuditHeadRecord, AuthorityRecord, DekRecord, DekState, EnvelopeRecord, HeadRecord, JobKind, JobRecord,
        JoinTokenRecord, OperatorTokenRecord, OutcomeRecord, RequestOwner, RequestRecord, SecretSummary, TotalsRecord,
        UsageRecord,
    },
    request_cache::RequestCache,
};

/// A record to write or to delete.
#[derive(Clone, PartialEq, Eq)]
pub struct Write {
    pub key: Key,
    /// The stored bytes, or `None` to delete the record.
    pub value: Option<Bytes>,
}

impl Write {
    pub fn for_node_domains(node: types::NodeId, domains: &crate::record::DomainSet) -> Self {
        Self {
            key: crate::TypedKey::NodeDomains { node }.encode(),
            value: Some(crate::format::Stored::to_stored(domains)),
        }
    }
}

impl std::fmt::Debug for Write {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Write({:?}, {:?} bytes)", self.key, self.value.as_ref().map(Bytes::len))
    }
}

/// The effects of a command.
#[derive(Clone, Debug)]
pub struct Applied {
    pub result: Result<Reply, Rejection>,
    /// The changes for edges; `None` if no propagated record has changed.
    pub change_set: Option<Arc<ChangeSet>>,
    /// The entry for the audit log; `None` for a retry, and for successful housekeeping such as a tick or a report of
    /// reads.
    pub audit: Option<AuditEntry>,
    pub encoded_audit: Option<EncodedAuditEntry>,
}

/// The data key that a node should use to seal its next value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SealingDek {
    /// Use this existing key, which `apply` currently accepts.
    Use(Box<DekRecord>),
    /// Create a new key, replacing the current one if there is one.
    Mint {
        /// The value for [`NewDek::replaces`](crate::NewDek::replaces).
        replaces: Option<DekId>,
    },
}

/// The state at one index of the log.
#[derive(Clone, Default)]
pub struct State {
    pub(crate) propagated: Propagated,
    pub(crate) control: Keyspaces,
    pub(crate) requests: RequestCache,
    pub(crate) applied: LogIndex,
    pub(crate) time: UnixMillis,
}

/// Control nodes and edges share the methods that read propagated records.
impl Deref for State {
    type Target = Propagated;
    fn deref(&self) -> &Propagated {
        &self.propagated
    }
}

impl State {
    /// The state before any command.
    pub fn empty() -> Self {
        Self::default()
    }

    /// The total size of all keys and values, which approximates the size of a snapshot.
    pub const fn stored_bytes(&self) -> u64 {
        self.propagated.bytes() + self.control_bytes()
    }

    /// The part that edges hold too.
    pub const fn propagated(&self) -> &Propagated {
        &self.propagated
    }

    /// The index of the last command.
    pub const fn applied_index(&self) -> LogIndex {
        self.applied
    }

    /// Log time: the highest timestamp so far.
    pub const fn last_time(&self) -> UnixMillis {
        self.time
    }

    /// The bytes of the records that only control nodes hold. [`State::compute_hash`] reads all of them.
    pub const fn control_bytes(&self) -> u64 {
        self.control.bytes() + self.requests.size().bytes
    }

    const fn count_control_records(&self) -> usize {
        self.control.len() + self.requests.size().records
    }

    /// The records that only control nodes hold, sorted by key.
    fn list_control_records(&self) -> impl Iterator<Item = Content> {
        let mut requests = self.requests.list_records().peekable();
        let mut others = self.control.iter().peekable();
        std::iter::from_fn(move || {
            let request = requests.next_if(|request| others.peek().is_none_or(|(key, _)| request.key() < *key));
            request.or_else(|| others.next().map(|(_, content)| content.clone()))
        })
    }

    /// Hashes the whole state, so that voters can check that their states are identical. The records that edges
    /// replicate are included through the state root.
    pub fn compute_hash(&self) -> Hash {
        let count = (self.count_control_records() as u64).to_be_bytes();
        let records = self.list_control_records().map(|record| digest::leaf(record.key(), record.as_bytes()));
        digest::hash_list("cinnabar control state v1", &[&self.head_record().encode(), &count], records)
    }

    fn head_record(&self) -> HeadRecord {
        let head = self.propagated.head();
        HeadRecord {
            applied: self.applied,
            time: self.time,
            chain: head.chain,
            position: head.position,
            chain_hash: head.hash,
            changed: head.time,
            state_root: self.propagated.state_root(),
        }
    }

    /// The stored bytes of a record. Returns `None` for the head record, which [`State::records`] builds on demand.
    pub(crate) fn stored(&self, key: &Key) -> Option<&[u8]> {
        let content = if key.is_propagated() { self.propagated.get(key) } else { self.control.get(key) };
        content.map(Content::as_bytes)
    }

    /// Writes a record that only control nodes hold. `None` deletes it.
    pub(crate) fn set_control(&mut self, key: Key, value: Option<Bytes>) {
        match value {
            Some(value) => self.control.insert(Content::new(key, &value)),
            None => drop(self.control.remove(&key)),
        }
    }

    /// Reading from an empty keyspace needs no key.
    #[inline]
    pub(crate) fn has_records_in(&self, keyspace: Keyspace) -> bool {
        let records = if keyspace.is_propagated() { &self.propagated.records } else { &self.control };
        records.has_records_in(keyspace.number())
    }

    pub(crate) fn read_control<K: RecordKey>(&self, key: K) -> Result<Option<K::Record>, RecordError> {
        if !self.has_records_in(K::KEYSPACE) {
            return Ok(None);
        }
        let key = key.encode();
        self.control.get(&key).map(|content| decode_content(&key, content)).transpose()
    }

    pub(crate) fn scan_control<'a>(&'a self, prefix: &'a Prefix) -> impl Iterator<Item = (&'a Key, &'a Content)> {
        self.control.tree_for(prefix.as_bytes()).scan(prefix.as_bytes(), None)
    }

    /// The decoded keys under a prefix, in ascending order, whether their records are propagated or not.
    pub(crate) fn keys<'a>(&'a self, prefix: &'a Prefix) -> impl Iterator<Item = TypedKey> {
        let records = if prefix.is_propagated() { &self.propagated.records } else { &self.control };
        records.tree_for(prefix.as_bytes()).scan(prefix.as_bytes(), None).filter_map(|(key, _)| key.decode().ok())
    }

    /// Like [`State::keys`], for a prefix within the keyspace of `K`. The keys can be used to read their records.
    pub(crate) fn keys_of<'a, K: RecordKey>(&'a self, prefix: &'a Prefix) -> impl Iterator<Item = K> {
        self.keys(prefix).filter_map(K::from_typed)
    }

    pub(crate) fn scan_control_after<'a>(
        &'a self,
        prefix: &'a Prefix,
        after: Option<&'a Key>,
    ) -> impl Iterator<Item = (&'a Key, &'a Content)> {
        self.control.tree_for(prefix.as_bytes()).scan(prefix.as_bytes(), after.map(Key::as_bytes))
    }

    /// Finds an operator's token by its SHA-256, even if it has expired.
    pub fn operator_by_token(&self, hash: [u8; 32]) -> Result<Option<OperatorTokenRecord>, RecordError> {
        self.read_control(key::OperatorToken { hash })
    }

    /// Finds an operator's token by its public id, even if it has expired.
    pub fn operator_by_id(&self, token: TokenId) -> Result<Option<OperatorTokenRecord>, RecordError> {
        match self.read_control(key::OperatorTokenId { token })? {
            Some(hash) => self.operator_by_token(hash),
            None => Ok(None),
        }
    }

    /// Finds a join token by the hash of its secret, even if it can no longer be used.
    pub fn join_token(&self, hash: [u8; 32]) -> Result<Option<JoinTokenRecord>, RecordError> {
        self.read_control(key::JoinToken { hash })
    }

    /// The issuing CA; `None` in an empty state.
    pub fn authority(&self) -> Result<Option<AuthorityRecord>, RecordError> {
        self.read_control(key::Authority)
    }

    /// The number of the certificate authority that issued a node's certificate.
    pub fn certified_by(&self, node: NodeId) -> Result<u32, RecordError> {
        let record = self.read_control(key::Certified { node })?;
        Ok(record.map_or(1, |record| record.authority))
    }

    pub fn audit_head(&self) -> Result<AuditHeadRecord, RecordError> {
        Ok(self.read_control(key::AuditHead)?.unwrap_or_default())
    }

    /// The envelope of a KEK epoch for one recipient.
    pub fn envelope(
        &self,
        domain: &KeyDomain,
        epoch: KekEpoch,
        recipient: EnvelopeHolder,
    ) -> Result<Option<EnvelopeRecord>, RecordError> {
        self.read_control(key::Envelope { domain: domain.clone(), epoch, recipient })
    }

    /// An account's effective quota: its own, or the cluster's default.
    pub fn quota(&self, account: AccountId) -> Result<Quota, RecordError> {
        match self.read_control(key::Quota { account })? {
            Some(quota) => Ok(quota),
            None => Ok(self.settings()?.map(|settings| settings.quota).unwrap_or_default()),
        }
    }

    /// Whether the cluster's feature level enables `feature`.
    pub(crate) fn supports(&self, feature: Feature) -> Result<bool, RecordError> {
        Ok(feature.is_enabled_at(self.feature_level()?))
    }

    /// The current feature level; 1 in an empty state.
    pub fn feature_level(&self) -> Result<FeatureLevel, RecordError> {
        match self.level {
            Some(level) => Ok(level),
            None => Ok(self.settings()?.map_or(FeatureLevel::new(1), |settings| settings.feature_level)),
        }
    }

    /// Whether the signature of an audit export may cover its format.
    pub fn signs_export_format(&self) -> Result<bool, RecordError> {
        Ok(self.feature_level()? >= crate::Feature::SignedExportFormat.level())
    }

    /// How many stores, secrets and consumers an account has.
    pub fn usage(&self, account: AccountId) -> Result<UsageRecord, RecordError> {
        Ok(self.read_control(key::Usage { account })?.unwrap_or_default())
    }

    /// How many accounts, nodes, operator tokens and remembered requests the cluster has.
    pub fn totals(&self) -> Result<TotalsRecord, RecordError> {
        Ok(self.read_control(key::Totals)?.unwrap_or_default())
    }

    /// The oldest unfinished background job. The leader proposes a [`Step`](crate::CommandBody::Step) for it until no
    /// job is left. The conversion of versions comes last, because nobody waits for it.
    pub fn next_job(&self) -> Option<JobId> {
        let is_conversion = |job: &JobId| {
            matches!(
                self.read_control(key::Job { job: *job }),
                Ok(Some(JobRecord { kind: JobKind::SeparateVersions { .. }, .. }))
            )
        };
        let all = Prefix::keyspace(Keyspace::Job);
        let jobs = || self.keys_of(&all).map(|key::Job { job }| job);
        jobs().find(|job| !is_conversion(job)).or_else(|| jobs().next())
    }

    /// How many values were sealed under a data key.
    pub fn dek_uses(&self, account: AccountId, dek: DekId) -> Result<u64, RecordError> {
        Ok(self.read_control(key::DekUses { account, dek })?.unwrap_or_default())
    }

    /// Chooses the data key for sealing a value now. The age limit of data keys is enforced only here. `apply` rejects
    /// a key that is used up, from an earlier era or past its grace period, but ignores its age.
    pub fn sealing_dek(
        &self,
        account: AccountId,
        domain: &KeyDomain,
        now: UnixMillis,
    ) -> Result<SealingDek, RecordError> {
        let current = self.current_deks(account, domain)?.current;
        let (Some(id), Some(settings)) = (current, self.settings()?) else {
            return Ok(SealingDek::Mint { replaces: current });
        };

        let mut age_max = Duration::from_millis(settings.dek_age_max_ms);
        if settings.supports(Feature::UnusedDekDeletion) {
            age_max = age_max.min(DEK_AGE);
        }

        let dek = self.dek(account, id)?.filter(|dek| {
            dek.state == DekState::Active && dek.era == settings.dek_era && now.since(dek.created) < age_max
        });
        match dek {
            Some(dek) if self.dek_uses(account, id)? < settings.dek_uses_max => Ok(SealingDek::Use(Box::new(dek))),
            _ => Ok(SealingDek::Mint { replaces: current }),
        }
    }

    /// The stored response to a request's first attempt, if any.
    pub fn request(&self, owner: RequestOwner, request: RequestId) -> Result<Option<RequestRecord>, RecordError> {
        self.requests.find(owner, request).map(|(_, entry)| entry.request()).transpose()
    }

    pub fn request_outcome(
        &self,
        owner: RequestOwner,
        request: RequestId,
    ) -> Result<Option<OutcomeRecord>, RecordError> {
        self.requests.find(owner, request).map_or(Ok(None), |(_, entry)| entry.outcome())
    }

    /// Like [`Propagated::secret`], but quicker for a secret with many versions.
    pub fn secret_summary(&self, store: StoreId, secret: SecretId) -> Result<Option<SecretSummary>, RecordError> {
        let key = key::Secret { store, secret }.encode();
        let summary = self.stored(&key).map(|bytes| decode_summary(&key, bytes)).transpose()?;
        Ok(if self.store(store)?.is_some() { summary.filter(|summary| !summary.deleting) } else { None })
    }

    /// Returns whether a store has secrets that are not being deleted.
    pub fn has_secrets(&self, store: StoreId) -> bool {
        self.propagated.scan(&Prefix::secret_names(store)).next().is_some()
    }
}

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "State(index {}, {:?}, {} control records)",
            self.applied,
            self.propagated,
            self.count_control_records()
        )
    }
}
