//! Deleted secrets and stores that can be undeleted, and reminders.

use types::{AccountId, ScopeSet, SecretId, StoreId, UnixMillis, ValueId};

use super::{Page, State, lists::page};
use crate::{
    Key, Keyspace, Prefix, RecordError, ReminderKind, TypedKey, key,
    propagated::decode_content as decode,
    record::{DeletedRecord, DeletedStoreRecord, ReminderRecord, SecretRecord, StoreDeletionRecord, ValueRecord},
};

/// A deleted store that can be undeleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedStore {
    /// The store at the time of its deletion.
    pub record: DeletedStoreRecord,
    /// How many of its secrets can be undeleted.
    pub secrets: usize,
    /// The log time at which the last secret's undelete window expires.
    pub until: UnixMillis,
}

impl State {
    /// A deleted secret that can be undeleted.
    pub fn deleted_secret(&self, store: StoreId, secret: SecretId) -> Result<Option<DeletedRecord>, RecordError> {
        if self.store(store)?.is_none() {
            return Ok(None);
        }
        let record = self.read_control(key::Deleted { store, secret })?;
        Ok(record.filter(|record| self.time < record.until))
    }

    /// The deleted secrets of a store that can be undeleted, by id. Only those that `keep` accepts are returned.
    pub fn deleted_secrets(
        &self,
        store: StoreId,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(&DeletedRecord) -> bool,
    ) -> Result<Page<(SecretId, DeletedRecord)>, RecordError> {
        if self.store(store)?.is_none() {
            return Ok(Page { items: Vec::new(), next: None });
        }

        let all = Prefix::deleted(store);
        page(self.scan_control_after(&all, after), limit, |key, content| match key.decode() {
            Ok(TypedKey::Deleted { secret, .. }) => {
                let record: DeletedRecord = decode(key, content)?;
                Ok((self.time < record.until && keep(&record)).then_some((secret, record)))
            }
            _ => Ok(None),
        })
    }

    /// The deleted secrets of all accounts and stores that can be undeleted, by store and id. `keep` returns `None` to
    /// skip a secret, or extra data to return with it.
    pub fn all_deleted_secrets<T>(
        &self,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(SecretId, &DeletedRecord) -> Result<Option<T>, RecordError>,
    ) -> Result<Page<(SecretId, DeletedRecord, T)>, RecordError> {
        let all = Prefix::keyspace(Keyspace::Deleted);
        page(self.scan_control_after(&all, after), limit, |key, content| match key.decode() {
            Ok(TypedKey::Deleted { store, secret }) => {
                let record: DeletedRecord = decode(key, content)?;
                // Include the secrets of a deleted store, if that store can itself be undeleted.
                if record.until <= self.time
                    || (self.store(store)?.is_none()
                        && self.deleted_store_record(record.secret.account, store)?.is_none())
                {
                    return Ok(None);
                }
                Ok(keep(secret, &record)?.map(|kept| (secret, record, kept)))
            }
            _ => Ok(None),
        })
    }

    /// The record that a secret had when it was deleted, alone or with its store.
    pub fn secret_at_deletion(&self, store: StoreId, secret: SecretId) -> Result<Option<SecretRecord>, RecordError> {
        Ok(self.read_control(key::Deleted { store, secret })?.map(|deleted| deleted.secret))
    }

    /// The scopes that a deleted store would pass on again after an undelete. `None` if there is no such store.
    pub fn scopes_of_deleted_store(&self, account: AccountId, store: StoreId) -> Result<Option<ScopeSet>, RecordError> {
        let scopes = self.read_control(key::DeletedStoreScopes { store })?.unwrap_or(ScopeSet::WORKERS);
        Ok(self.deleted_store_record(account, store)?.map(|_| scopes))
    }

    /// The record of a deleted store that can be undeleted.
    pub fn deleted_store_record(
        &self,
        account: AccountId,
        store: StoreId,
    ) -> Result<Option<DeletedStoreRecord>, RecordError> {
        self.read_control(key::DeletedStore { account, store })
    }

    pub fn store_deletion(&self, store: StoreId) -> Result<Option<StoreDeletionRecord>, RecordError> {
        self.read_control(key::StoreDeletion { store })
    }

    /// The deleted secrets that are kept for a store, even if the store is deleted too.
    pub fn list_kept_secrets(&self, store: StoreId) -> Result<Vec<(SecretId, DeletedRecord)>, RecordError> {
        let mut kept = Vec::new();
        for key in self.keys_of::<key::Deleted>(&Prefix::deleted(store)) {
            let secret = key.secret;
            kept.extend(
                self.read_control(key)?.filter(|record| self.time < record.until).map(|record| (secret, record)),
            );
        }
        Ok(kept)
    }

    /// Finds a deleted store, and counts its secrets that can be undeleted. This reads the record of every such secret.
    pub fn deleted_store(&self, store: StoreId) -> Result<Option<DeletedStore>, RecordError> {
        let mut secrets = 0;
        let mut last = None;
        for (key, content) in self.scan_control(&Prefix::deleted(store)) {
            let DeletedRecord { until, secret, .. } = decode(key, content)?;
            if self.time < until {
                secrets += 1;
                last = last.max(Some((until, secret.account)));
            }
        }

        let Some((until, account)) = last else { return Ok(None) };
        Ok(self.deleted_store_record(account, store)?.map(|record| DeletedStore { record, secrets, until }))
    }

    /// The deleted stores of an account that can be undeleted, by id. Only those that `keep` accepts are returned.
    pub fn deleted_stores(
        &self,
        account: AccountId,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(StoreId) -> bool,
    ) -> Result<Page<(StoreId, DeletedStore)>, RecordError> {
        let all = Prefix::deleted_stores(account);
        page(self.scan_control_after(&all, after), limit, |key, _| match key.decode() {
            Ok(TypedKey::DeletedStore { store, .. }) if keep(store) => {
                Ok(self.deleted_store(store)?.map(|found| (store, found)))
            }
            _ => Ok(None),
        })
    }

    /// Returns whether any deleted secret of a store can be undeleted at this time.
    pub(crate) fn keeps_any(&self, store: StoreId, now: UnixMillis) -> Result<bool, RecordError> {
        for (key, content) in self.scan_control(&Prefix::deleted(store)) {
            if now < decode::<DeletedRecord>(key, content)?.until {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A sealed value of a deleted secret.
    pub fn deleted_value(&self, secret: SecretId, value: ValueId) -> Result<Option<ValueRecord>, RecordError> {
        self.read_control(key::DeletedValue { secret, value })
    }

    pub fn reminder(&self, store: StoreId, secret: SecretId) -> Result<Option<ReminderRecord>, RecordError> {
        self.read_control(key::Reminder { store, secret })
    }

    /// Counts the due reminders by kind, scanning at most `limit` of them.
    pub fn overdue(&self, now: UnixMillis, limit: usize) -> [(ReminderKind, usize); 2] {
        let all = Prefix::keyspace(Keyspace::Due);
        let mut counts = ReminderKind::ALL.map(|kind| (kind, 0));
        for (key, _) in self.scan_control(&all).take(limit) {
            let Ok(TypedKey::Due { at, kind, .. }) = key.decode() else { continue };
            if now < at {
                break;
            }
            for (counted, count) in &mut counts {
                if *counted == kind {
                    *count += 1;
                }
            }
        }
        counts
    }
}
