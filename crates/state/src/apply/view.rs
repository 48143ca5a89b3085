//! The state as a handler sees it: the state before the command, overlaid with the handler's own writes.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;
use types::{
    AccountId, ConsumerRef, FeatureLevel, LogIndex, NodeId, Position, PrincipalName, ScopeSet, SecretId, StoreId,
    TokenId, UnixMillis,
    mutation::{self, Mutation},
};

use super::{Halt, Verdict, reject};
use crate::{
    AuditChange, Change, ChangeSet, Feature, Key, Keyspace, Modifier, Prefix, Reason, State, TypedKey,
    change_set::record_bytes,
    format::Stored,
    key::{self, RecordKey},
    limits::{CHANGE_SET_BYTES_MAX, CHANGES_MAX, RECORD_BYTES_MAX},
    propagated::decode,
    record::{
        AccountRecord, AuthorityRecord, BindingTarget, ChangeStamp, NodeRecord, RolloutEvent, SecretRecord,
        SettingsRecord, StoreRecord, TotalsRecord, UsageRecord,
    },
};

/// Buffered writes in key order. `None` is a deletion.
pub(crate) type Overlay = BTreeMap<Key, Option<Bytes>>;

/// A record before and after a command. It is `None` where it does not exist.
pub(crate) struct WrittenRecord<'a> {
    pub(crate) key: &'a Key,
    pub(crate) before: Option<&'a [u8]>,
    pub(crate) after: Option<&'a [u8]>,
}

/// A secret's record before and after a command, also while the secret is being deleted.
pub(crate) struct WrittenSecretRecord {
    pub(crate) store: StoreId,
    pub(crate) secret: SecretId,
    pub(crate) before: Option<SecretRecord>,
    pub(crate) after: Option<SecretRecord>,
}

pub(crate) struct View<'a> {
    pub(crate) state: &'a State,
    pub(crate) index: LogIndex,
    pub(crate) time: UnixMillis,
    /// The command's effects on rollouts. They are collected for the audit entry, because the command itself does not
    /// say which rollouts it starts or ends.
    pub(crate) rollout_events: Vec<RolloutEvent>,
    /// Effects for the audit entry that the written records do not show.
    pub(crate) other_effects: Vec<AuditChange>,
    pub(crate) modifiers: &'a [Modifier],
    pub(crate) author: Option<&'a PrincipalName>,
    /// The highest feature level among the optional fields that were written.
    pub(crate) level_of_fields: Option<FeatureLevel>,
    overlay: Overlay,
    /// Decoded once for all the rules that follow a handler, and dropped when a secret is written.
    written_secrets: OnceCell<Vec<WrittenSecretRecord>>,
}

impl<'a> View<'a> {
    pub(crate) const fn new(state: &'a State, index: LogIndex, time: UnixMillis) -> Self {
        Self {
            state,
            index,
            time,
            rollout_events: Vec::new(),
            other_effects: Vec::new(),
            modifiers: &[],
            author: None,
            level_of_fields: None,
            overlay: BTreeMap::new(),
            written_secrets: OnceCell::new(),
        }
    }

    pub(crate) fn read<K: RecordKey>(&self, key: K) -> Result<Option<K::Record>, Halt> {
        let key = key.encode();
        Ok(self.stored(&key).map(|bytes| decode(&key, bytes)).transpose()?)
    }

    /// Like [`View::read`], but rejects the command if there is no such record.
    pub(crate) fn require<K: RecordKey>(&self, key: K, missing: impl FnOnce() -> Reason) -> Verdict<K::Record> {
        match self.read(key)? {
            Some(record) => Ok(record),
            None => reject(missing()),
        }
    }

    pub(crate) fn has(&self, key: impl Into<TypedKey>) -> bool {
        self.stored(&key.into().encode()).is_some()
    }

    pub(crate) fn stored(&self, key: &Key) -> Option<&[u8]> {
        self.overlay.get(key).map_or_else(|| self.state.stored(key), Option::as_deref)
    }

    pub(crate) fn put<K: RecordKey>(&mut self, key: K, record: &K::Record) {
        if let Some(fields) = record.optional() {
            self.level_of_fields = self.level_of_fields.max(fields.level());
        }
        self.write(key.encode(), Some(record.to_stored()));
    }

    fn write(&mut self, key: Key, value: Option<Bytes>) {
        if key.keyspace() == Some(Keyspace::Secret) {
            self.written_secrets.take();
        }
        self.overlay.insert(key, value);
    }

    /// Writes a secret's record, which gives the secret a new etag.
    pub(crate) fn put_secret(&mut self, secret: SecretId, record: &mut SecretRecord) -> Result<(), Halt> {
        record.extras.changed = self.make_stamp()?;
        self.put(key::Secret { store: record.store, secret }, record);
        Ok(())
    }

    /// Returns the stamp for the secrets that this command changes, if the feature level has stamps.
    pub(crate) fn make_stamp(&self) -> Result<Option<ChangeStamp>, Halt> {
        let stamp = ChangeStamp { revision: self.next_position()?.revision, time: self.time };
        Ok(self.state.supports(Feature::Etags)?.then_some(stamp))
    }

    /// Whether this command has created, changed or deleted the record.
    pub(crate) fn has_changed(&self, key: impl Into<TypedKey>) -> bool {
        let key = key.into().encode();
        self.overlay.get(&key).is_some_and(|written| written.as_deref() != self.state.stored(&key))
    }

    /// Changes a record, which starts from its default if it does not exist yet.
    pub(crate) fn update<K: RecordKey<Record: Default>>(
        &mut self,
        key: K,
        change: impl FnOnce(&mut K::Record),
    ) -> Result<(), Halt> {
        let mut record = self.read(key.clone())?.unwrap_or_default();
        change(&mut record);
        self.put(key, &record);
        Ok(())
    }

    /// Stores a record under a second key.
    pub(crate) fn copy_record<K: RecordKey>(&mut self, from: K, to: impl RecordKey<Record = K::Record>) {
        self.write(to.encode(), self.stored(&from.encode()).map(Bytes::copy_from_slice));
    }

    pub(crate) fn delete(&mut self, key: impl Into<TypedKey>) {
        self.write(key.into().encode(), None);
    }

    /// Returns whether any record's key starts with `prefix`. Works only for records that are not replicated to edges.
    pub(crate) fn any(&self, prefix: &Prefix) -> bool {
        let start = (Bound::Included(prefix.as_bytes()), Bound::Unbounded);
        let mut written =
            self.overlay.range::<[u8], _>(start).take_while(|(key, _)| key.as_bytes().starts_with(prefix.as_bytes()));
        written.any(|(_, value)| value.is_some())
            || self.state.scan_control(prefix).any(|(key, _)| !self.overlay.contains_key(key))
    }

    /// The keys in `keyspaces` whose records this command has created, changed or deleted so far, in key order.
    pub(crate) fn list_changed_keys(&self, keyspaces: &[Keyspace]) -> Vec<Key> {
        let is_wanted = |key: &Key| keyspaces.iter().any(|keyspace| key.as_bytes().starts_with(&[keyspace.number()]));
        let changed =
            self.overlay.iter().filter(|(key, value)| is_wanted(key) && self.state.stored(key) != value.as_deref());
        changed.map(|(key, _)| key.clone()).collect()
    }

    /// The records for edges that this command has written so far, in key order.
    pub(crate) fn list_propagated_writes(&self) -> impl Iterator<Item = WrittenRecord<'_>> {
        let propagated = self.overlay.iter().take_while(|(key, _)| key.is_propagated());
        propagated.map(|(key, value)| WrittenRecord { key, before: self.state.stored(key), after: value.as_deref() })
    }

    /// The records of one keyspace that this command has written so far. `None` is a deletion.
    pub(crate) fn list_writes(&self, keyspace: Keyspace) -> impl Iterator<Item = (&Key, Option<&[u8]>)> {
        let start = (Bound::Included(&[keyspace.number()][..]), Bound::Unbounded);
        let is_inside = move |(key, _): &(&Key, _)| key.as_bytes().first() == Some(&keyspace.number());
        let written = self.overlay.range::<[u8], _>(start).take_while(is_inside);
        written.map(|(key, value)| (key, value.as_deref()))
    }

    /// The secrets whose records this command has written so far, in key order.
    pub(crate) fn list_written_secrets(&self) -> Result<&[WrittenSecretRecord], Halt> {
        if let Some(written) = self.written_secrets.get() {
            return Ok(written);
        }

        let mut written = Vec::with_capacity(self.list_writes(Keyspace::Secret).count());
        for (key, after) in self.list_writes(Keyspace::Secret) {
            let Ok(TypedKey::Secret { store, secret }) = key.decode() else { continue };
            let before = self.state.stored(key).map(|bytes| decode(key, bytes)).transpose()?;
            let after = after.map(|bytes| decode(key, bytes)).transpose()?;
            written.push(WrittenSecretRecord { store, secret, before, after });
        }
        Ok(self.written_secrets.get_or_init(|| written))
    }

    /// Returns `None` if this command has not written the secret's record.
    pub(crate) fn find_written_secret(
        &self,
        store: StoreId,
        secret: SecretId,
    ) -> Result<Option<&WrittenSecretRecord>, Halt> {
        let written = self.list_written_secrets()?;
        let found = written.binary_search_by_key(&(store, secret), |written| (written.store, written.secret));
        Ok(found.ok().map(|index| &written[index]))
    }

    pub(crate) fn count_writes(&self) -> usize {
        self.overlay.len()
    }

    pub(crate) fn discard(&mut self) {
        self.overlay.clear();
        self.written_secrets.take();
        self.rollout_events.clear();
        self.other_effects.clear();
    }

    /// Reads the cluster's settings, which exist once the cluster is bootstrapped.
    pub(crate) fn settings(&self) -> Verdict<SettingsRecord> {
        match self.read(key::Settings)? {
            Some(settings) => Ok(settings),
            None => reject(Reason::ClusterNotFounded),
        }
    }

    /// Whether `feature` is enabled, taking this command's own writes into account.
    pub(crate) fn supports(&self, feature: Feature) -> Result<bool, Halt> {
        Ok(self.read(key::Settings)?.is_some_and(|settings| settings.supports(feature)))
    }

    pub(crate) fn account(&self, account: AccountId) -> Verdict<AccountRecord> {
        self.require(key::Account { account }, || Reason::NoAccount { account })
    }

    /// Finds a store of this account, unless it is being deleted.
    pub(crate) fn store(&self, account: AccountId, store: StoreId) -> Verdict<StoreRecord> {
        match self.read(key::Store { store })? {
            Some(record) if record.account == account && !record.deleting => Ok(record),
            _ => reject(Reason::NoStore { store }),
        }
    }

    /// Finds a secret, unless it or its store is being deleted.
    pub(crate) fn live_secret(&self, store: StoreId, secret: SecretId) -> Result<Option<SecretRecord>, Halt> {
        let has_store = self.read(key::Store { store })?.is_some_and(|record| !record.deleting);
        Ok(self.read(key::Secret { store, secret })?.filter(|record| has_store && !record.deleting))
    }

    /// The targets of a consumer's bindings, including this command's changes to them.
    pub(crate) fn list_binding_targets(&self, consumer: &ConsumerRef) -> Result<Vec<BindingTarget>, Halt> {
        let prefix = Prefix::bindings(consumer);
        let written = self.list_writes(Keyspace::Binding).filter_map(|(key, _)| match key.decode() {
            Ok(TypedKey::Binding { consumer: owner, name }) if owner == *consumer => Some(name),
            _ => None,
        });
        let names: BTreeSet<_> =
            self.state.keys_of::<key::Binding>(&prefix).map(|key| key.name).chain(written).collect();

        let mut targets = Vec::new();
        for name in names {
            targets.extend(self.read(key::Binding { consumer: consumer.clone(), name })?.map(|binding| binding.target));
        }
        Ok(targets)
    }

    /// Finds a node, even if it was revoked.
    pub(crate) fn node(&self, node: NodeId) -> Verdict<NodeRecord> {
        self.require(key::Node { node }, || Reason::NoNode { node })
    }

    pub(crate) fn is_active_control_node(&self, node: NodeId) -> Result<bool, Halt> {
        Ok(self.read(key::Node { node })?.is_some_and(|record| record.is_active_control()))
    }

    pub(crate) fn authority(&self) -> Result<AuthorityRecord, Halt> {
        self.read(key::Authority)?.ok_or(Halt::Broken { what: "the CA record is missing" })
    }

    /// Returns a secret's effective scopes: its own, or those of its store.
    pub(crate) fn scopes_of(&self, secret: &SecretRecord) -> Result<ScopeSet, Halt> {
        let of_store = self.read(key::StoreScopes { store: secret.store })?;
        Ok(secret.scopes.within(of_store.unwrap_or(ScopeSet::WORKERS)))
    }

    pub(crate) fn usage(&self, account: AccountId) -> Result<UsageRecord, Halt> {
        Ok(self.read(key::Usage { account })?.unwrap_or_default())
    }

    pub(crate) fn totals(&self) -> Result<TotalsRecord, Halt> {
        Ok(self.read(key::Totals)?.unwrap_or_default())
    }

    /// Updates a counter record, and deletes the record when the count reaches zero.
    pub(crate) fn change_count(
        &mut self,
        key: impl RecordKey<Record = u64>,
        change: impl FnOnce(u64) -> Option<u64>,
    ) -> Result<(), Halt> {
        let count = self.read(key.clone())?.unwrap_or(0_u64);
        match change(count).ok_or(Halt::Broken { what: "a counter is out of range" })? {
            0 => self.delete(key),
            count => self.put(key, &count),
        }
        Ok(())
    }

    /// The writes to records that only control nodes hold.
    pub(crate) fn into_control_writes(mut self) -> Overlay {
        self.overlay.retain(|key, _| !key.is_propagated());
        self.overlay
    }

    /// The position that this command's change set gets, if it has one.
    pub(crate) fn next_position(&self) -> Result<Position, Halt> {
        next_position(self.state.position()).ok_or(Halt::Broken { what: "the revision overflowed" })
    }

    /// Builds the change set from the writes to records that are replicated to edges. Returns `None` if no such record
    /// has changed.
    pub(crate) fn change_set(&self) -> Verdict<Option<Arc<ChangeSet>>> {
        let mut changes = Vec::new();
        for (key, value) in &self.overlay {
            let size = record_bytes(key, value.as_deref());
            if size > RECORD_BYTES_MAX {
                return reject(Reason::RecordTooLarge { bytes: size, max: RECORD_BYTES_MAX });
            }
            if key.is_propagated() && self.state.stored(key) != value.as_deref() {
                changes.push(Change { key: key.clone(), value: value.clone() });
            }
        }

        if changes.is_empty() {
            return Ok(None);
        }
        if changes.len() > CHANGES_MAX {
            return reject(Reason::TooManyChanges { count: changes.len(), max: CHANGES_MAX });
        }

        let head = self.state.head();
        let position = self.next_position()?;
        let position = if mutation::is_on(Mutation::RevisionReused) && position.revision.get().is_multiple_of(16) {
            head.position
        } else {
            position
        };

        let set = ChangeSet::new(head.chain, position, self.time, head.hash, changes);
        if set.encoded().len() > CHANGE_SET_BYTES_MAX {
            return reject(Reason::ChangesTooLarge { bytes: set.encoded().len(), max: CHANGE_SET_BYTES_MAX });
        }
        Ok(Some(Arc::new(set)))
    }
}

/// Returns the position after `position`. The first change set has position 1.1.
fn next_position(position: Position) -> Option<Position> {
    let generation = if position == Position::default() { position.generation.next()? } else { position.generation };
    Some(Position::new(generation, position.revision.next()?))
}

impl View<'_> {
    /// Records when a token was replaced (rolled). A log time reset uses this record to avoid extending the old token's
    /// grace period.
    pub(crate) fn note_rolled(&mut self, token: TokenId) -> Result<(), Halt> {
        if self.supports(Feature::TokenRollTime)? {
            self.put(key::TokenRolled { token }, &{ self.time });
        }
        Ok(())
    }
}
