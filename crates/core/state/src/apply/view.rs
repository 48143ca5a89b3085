//! The state as a handler sees it: the state before the command, overlaid with the handler's own writes.

mod versions;

use std::{
    cell::{Cell, OnceCell},
    collections::BTreeMap,
    ops::Bound,
    sync::Arc,
};

use types::{
    AccountId, ConsumerRef, DekId, FeatureLevel, KeyDomain, LogIndex, NodeId, Position, PrincipalName, ScopeSet,
    SecretId, SecretScopes, StoreId, TokenId, UnixMillis,
    mutation::{self, Mutation},
};

use super::{Halt, Verdict, reject};
use crate::{
    AuditChange, ChangeSet, Content, Feature, Key, Keyspace, Modifier, Operator, Prefix, Reason, State, TypedKey,
    change_set::record_bytes,
    format::Stored,
    key::{self, RecordKey},
    limits::{CHANGE_SET_BYTES_MAX, CHANGES_MAX, RECORD_BYTES_MAX},
    map::KeyspaceSet,
    propagated::{decode, decode_summary},
    record::{
        AccountRecord, AuthorityRecord, BindingRecord, BindingTarget, ChangeStamp, NodeRecord, RolloutEvent,
        SecretRecord, SecretSummary, SettingsRecord, StoreRecord, TotalsRecord, UsageRecord,
    },
    request_cache::RequestChanges,
};

/// A write that is not committed yet.
struct Pending<'a> {
    /// `None` is a deletion.
    after: Option<Content>,
    /// The stored record, which is looked up at most once.
    before: OnceCell<Option<&'a [u8]>>,
}

impl Pending<'_> {
    fn after(&self) -> Option<&[u8]> {
        self.after.as_ref().map(Content::as_bytes)
    }
}

/// A record before and after a command. It is `None` where it does not exist.
pub(crate) struct WrittenRecord<'a> {
    pub(crate) key: &'a Key,
    pub(crate) before: Option<&'a [u8]>,
    pub(crate) after: Option<&'a [u8]>,
}

impl WrittenRecord<'_> {
    fn is_changed(&self) -> bool {
        self.before != self.after
    }
}

/// A secret's record before and after a command, also while the secret is being deleted.
pub(crate) struct WrittenSecretRecord {
    pub(crate) store: StoreId,
    pub(crate) secret: SecretId,
    pub(crate) before: Option<SecretSummary>,
    pub(crate) after: Option<SecretSummary>,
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
    /// The changes to the cache of requests, which is not in the overlay.
    pub(crate) requests: RequestChanges,
    pub(crate) modifiers: &'a [Modifier],
    pub(crate) author: Option<&'a PrincipalName>,
    /// The operator who has sent the command. That is not its author if it comes from a proposal.
    pub(crate) caller: Option<&'a Operator>,
    /// Those who have approved that proposal.
    pub(crate) approvers: Vec<PrincipalName>,
    /// The secrets whose values the command has copied.
    pub(crate) copied: Vec<(StoreId, SecretId)>,
    /// The highest feature level among the optional fields that were written.
    pub(crate) level_of_fields: Option<FeatureLevel>,
    overlay: BTreeMap<Key, Pending<'a>>,
    /// The keyspaces in which `overlay` may have records.
    written: KeyspaceSet,
    is_preview: bool,
    /// Decoded once for all the rules that follow a handler, and dropped when a secret is written.
    written_secrets: OnceCell<Vec<WrittenSecretRecord>>,
    pub(crate) passed: PassedChecks,
}

/// Checks that a batch need not repeat for each secret. Writing to any keyspace but [`PassedChecks::KEPT_BY`] forgets them.
#[derive(Default)]
pub(crate) struct PassedChecks {
    /// This store of this account exists.
    pub(crate) store: Cell<Option<(AccountId, StoreId)>>,
    pub(crate) dek: Option<AcceptedDek>,
}

impl PassedChecks {
    const KEPT_BY: [Keyspace; 5] =
        [Keyspace::Secret, Keyspace::SecretName, Keyspace::Value, Keyspace::Authors, Keyspace::DekUses];
}

/// Values of this store may be sealed with this data key, until it has had `uses_max` uses.
pub(crate) struct AcceptedDek {
    pub(crate) subject: (AccountId, StoreId, DekId, KeyDomain),
    pub(crate) uses_max: u64,
}

impl<'a> View<'a> {
    pub(crate) const fn new(state: &'a State, index: LogIndex, time: UnixMillis) -> Self {
        Self {
            state,
            index,
            time,
            rollout_events: Vec::new(),
            other_effects: Vec::new(),
            requests: RequestChanges { added: None, evicted: 0 },
            modifiers: &[],
            author: None,
            caller: None,
            approvers: Vec::new(),
            copied: Vec::new(),
            level_of_fields: None,
            overlay: BTreeMap::new(),
            written: KeyspaceSet::EMPTY,
            is_preview: false,
            written_secrets: OnceCell::new(),
            passed: PassedChecks { store: Cell::new(None), dek: None },
        }
    }

    /// Returns a view that is never committed, and may do the work of many commands. To stay small, it forgets the
    /// deletion of a record that the state lacks. A command must not, because its writes count towards its limits.
    pub(crate) fn for_preview(state: &'a State) -> Self {
        Self { is_preview: true, ..Self::new(state, state.applied, state.time) }
    }

    pub(crate) fn read<K: RecordKey>(&self, key: K) -> Result<Option<K::Record>, Halt> {
        if self.is_empty(K::KEYSPACE) {
            return Ok(None);
        }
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
        let key = key.into();
        !self.is_empty(key.keyspace()) && self.stored(&key.encode()).is_some()
    }

    /// Most keyspaces are for features that a cluster may not use.
    #[inline]
    fn is_empty(&self, keyspace: Keyspace) -> bool {
        !self.has_written(keyspace) && !self.state.has_records_in(keyspace)
    }

    #[inline]
    const fn has_written(&self, keyspace: Keyspace) -> bool {
        self.written.contains(keyspace.number())
    }

    fn find_pending(&self, key: &Key) -> Option<(&Key, &Pending<'a>)> {
        key.keyspace().is_none_or(|keyspace| self.has_written(keyspace)).then(|| self.overlay.get_key_value(key))?
    }

    pub(crate) fn stored(&self, key: &Key) -> Option<&[u8]> {
        self.find_pending(key).map_or_else(|| self.state.stored(key), |(_, write)| write.after())
    }

    pub(crate) fn put<K: RecordKey>(&mut self, key: K, record: &K::Record) {
        if let Some(fields) = record.optional() {
            self.level_of_fields = self.level_of_fields.max(fields.level());
        }
        let key = key.encode();
        self.write(key.clone(), Some(record.with_stored(|bytes| Content::new(key, bytes))));
    }

    /// Writes stored bytes, whatever their type. `None` deletes the record.
    pub(crate) fn put_stored(&mut self, key: &Key, bytes: Option<&[u8]>) {
        self.write(key.clone(), bytes.map(|bytes| Content::new(key.clone(), bytes)));
    }

    fn write(&mut self, key: Key, after: Option<Content>) {
        if key.keyspace() == Some(Keyspace::Secret) {
            self.written_secrets.take();
        }
        if let Some(keyspace) = key.keyspace() {
            self.written.insert(keyspace.number());
            if !PassedChecks::KEPT_BY.contains(&keyspace) {
                self.passed = PassedChecks::default();
            }
        }
        if self.is_preview && after.is_none() && self.state.stored(&key).is_none() {
            self.overlay.remove(&key);
        } else {
            self.overlay.insert(key, Pending { after, before: OnceCell::new() });
        }
    }

    fn compare<'v>(&'v self, (key, write): (&'v Key, &'v Pending<'a>)) -> WrittenRecord<'v> {
        WrittenRecord { key, before: *write.before.get_or_init(|| self.state.stored(key)), after: write.after() }
    }

    /// Writes a secret's record, which gives the secret a new etag.
    pub(crate) fn put_secret(&mut self, secret: SecretId, record: &mut SecretRecord) -> Result<(), Halt> {
        record.extras.changed = self.make_stamp()?;
        self.update_inline_versions(secret, record)?;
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
        let key = key.into();
        self.has_written(key.keyspace())
            && self.overlay.get_key_value(&key.encode()).is_some_and(|write| self.compare(write).is_changed())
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
        let to = to.encode();
        self.write(to.clone(), self.stored(&from.encode()).map(|bytes| Content::new(to, bytes)));
    }

    /// Gives a record another key, if it exists.
    pub(crate) fn move_record<K: RecordKey + Into<TypedKey>>(&mut self, from: K, to: K) -> Result<(), Halt> {
        if let Some(record) = self.read(from.clone())? {
            self.delete(from);
            self.put(to, &record);
        }
        Ok(())
    }

    pub(crate) fn delete(&mut self, key: impl Into<TypedKey>) {
        self.write(key.into().encode(), None);
    }

    /// Returns whether any record's key starts with `prefix`. Works only for records that are not replicated to edges.
    pub(crate) fn any(&self, prefix: &Prefix) -> bool {
        let start = (Bound::Included(prefix.as_bytes()), Bound::Unbounded);
        let mut written =
            self.overlay.range::<[u8], _>(start).take_while(|(key, _)| key.as_bytes().starts_with(prefix.as_bytes()));
        written.any(|(_, write)| write.after.is_some())
            || self.state.scan_control(prefix).any(|(key, _)| !self.overlay.contains_key(key))
    }

    /// The keys in `keyspaces` whose records this command has created, changed or deleted so far, in key order.
    pub(crate) fn list_changed_keys(&self, keyspaces: &[Keyspace]) -> Vec<Key> {
        if !keyspaces.iter().any(|keyspace| self.has_written(*keyspace)) {
            return Vec::new();
        }
        let wanted = self.overlay.iter().filter(|(key, _)| key.keyspace().is_some_and(|own| keyspaces.contains(&own)));
        wanted
            .map(|write| self.compare(write))
            .filter(WrittenRecord::is_changed)
            .map(|write| write.key.clone())
            .collect()
    }

    /// The records for edges that this command has written so far, in key order.
    pub(crate) fn list_propagated_writes(&self) -> impl Iterator<Item = WrittenRecord<'_>> {
        let propagated = self.overlay.iter().take_while(|(key, _)| key.is_propagated());
        propagated.map(|write| self.compare(write))
    }

    /// The records of one keyspace that this command has written so far. `None` is a deletion.
    pub(crate) fn list_writes(&self, keyspace: Keyspace) -> impl Iterator<Item = (&Key, Option<&[u8]>)> {
        self.list_pending(keyspace).map(|(key, write)| (key, write.after()))
    }

    fn list_pending(&self, keyspace: Keyspace) -> impl Iterator<Item = (&Key, &Pending<'a>)> {
        let start = (Bound::Included(&[keyspace.number()][..]), Bound::Unbounded);
        let is_inside = move |(key, _): &(&Key, _)| key.as_bytes().first() == Some(&keyspace.number());
        let pending =
            if self.has_written(keyspace) { self.overlay.range::<[u8], _>(start) } else { Default::default() };
        pending.take_while(is_inside)
    }

    /// The secrets whose records this command has written so far, in key order.
    pub(crate) fn list_written_secrets(&self) -> Result<&[WrittenSecretRecord], Halt> {
        if let Some(written) = self.written_secrets.get() {
            return Ok(written);
        }

        let mut written = Vec::with_capacity(self.list_writes(Keyspace::Secret).count());
        for WrittenRecord { key, before, after } in self.list_pending(Keyspace::Secret).map(|write| self.compare(write))
        {
            let Ok(TypedKey::Secret { store, secret }) = key.decode() else { continue };
            let before = before.map(|bytes| decode_summary(key, bytes)).transpose()?;
            let after = after.map(|bytes| decode_summary(key, bytes)).transpose()?;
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

    /// Returns false if the secret existed before and after the command, with the same effective scopes.
    pub(crate) fn may_change_scopes(&self, written: &WrittenSecretRecord) -> bool {
        let WrittenSecretRecord { store, before: Some(before), after: Some(after), .. } = written else { return true };
        before.deleting
            || after.deleting
            || before.scopes != after.scopes
            || self.has_changed(key::StoreScopes { store: *store })
            || self.has_changed(key::Store { store: *store })
    }

    pub(crate) fn count_writes(&self) -> usize {
        self.overlay.len()
    }

    pub(crate) fn discard(&mut self) {
        self.overlay.clear();
        self.passed = PassedChecks::default();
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
        match self.state.level {
            Some(level) if !self.has_written(Keyspace::Settings) => Ok(feature.is_enabled_at(level)),
            _ => Ok(self.read(key::Settings)?.is_some_and(|settings| settings.supports(feature))),
        }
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
        let bindings = self.scan_propagated(&prefix).map(|(key, bytes)| decode::<BindingRecord>(key, bytes));
        Ok(bindings.map(|binding| binding.map(|binding| binding.target)).collect::<Result<_, _>>()?)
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
        self.scopes_in(secret.store, secret.scopes)
    }

    pub(crate) fn scopes_in(&self, store: StoreId, scopes: SecretScopes) -> Result<ScopeSet, Halt> {
        Ok(scopes.within(self.read(key::StoreScopes { store })?.unwrap_or(ScopeSet::WORKERS)))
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

    /// All writes in key order. `None` is a deletion.
    pub(crate) fn into_writes(self) -> Vec<(Key, Option<Content>)> {
        self.overlay.into_iter().map(|(key, write)| (key, write.after)).collect()
    }

    /// The position that this command's change set gets, if it has one.
    pub(crate) fn next_position(&self) -> Result<Position, Halt> {
        next_position(self.state.position()).ok_or(Halt::Broken { what: "the revision overflowed" })
    }

    /// Builds the change set from the writes to records that are replicated to edges. Returns `None` if no such record
    /// has changed.
    pub(crate) fn change_set(&self) -> Verdict<Option<Arc<ChangeSet>>> {
        let mut changes = Vec::new();
        for (key, write) in &self.overlay {
            let size = record_bytes(key, write.after());
            if size > RECORD_BYTES_MAX {
                return reject(Reason::RecordTooLarge { bytes: size, max: RECORD_BYTES_MAX });
            }
            if key.is_propagated() && self.compare((key, write)).is_changed() {
                changes.push((key, write.after()));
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

        let set = ChangeSet::copy_from(head.chain, position, self.time, head.hash, &changes);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_preview_forgets_a_record_that_it_has_written_and_deleted() {
        let state = State::empty();
        let key = key::TokenRolled { token: TokenId::from_bytes(Default::default()) };

        for (mut view, writes) in [(View::for_preview(&state), 0), (View::new(&state, state.applied, state.time), 1)] {
            view.put(key.clone(), &state.time);
            assert!(view.has(key.clone()));
            view.delete(key.clone());
            assert!(!view.has(key.clone()));
            assert_eq!(view.count_writes(), writes);
        }
    }
}
