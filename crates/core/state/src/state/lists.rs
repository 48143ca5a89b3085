//! Paginated lists in ascending key order.

use std::{collections::BTreeSet, ops::ControlFlow};

use types::{
    AccountId, AccountName, BindingName, ConsumerRef, Hash, KekEpoch, KeyDomain, NodeId, SecretId, StoreId, WorkerName,
    WorkerVersionId,
};

use super::State;
use crate::{
    Content, Key, Keyspace, Prefix, Propagated, RecordError, TypedKey,
    limits::PAGE_MAX,
    propagated::{decode as decode_bytes, decode_content as decode},
    record::{
        AccountRecord, BindingRecord, BoundTo, ConsumerRecord, ConsumerTokenRecord, DekRecord, JoinTokenRecord,
        KekEpochRecord, NodeRecord, SecretRecord, StoreRecord, WorkerRecord, WorkerVersionRecord,
    },
};

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    /// At most the requested number of items, and at most [`PAGE_MAX`].
    pub items: Vec<T>,
    /// The key after which the next page begins; `None` on the last page.
    pub next: Option<Key>,
}

/// Reads a page. `item` decodes a record, or returns `None` to skip it. [`Page::next`] is never the key of a skipped
/// record, because the caller might not have permission to see that key.
pub(crate) fn page<'a, T>(
    records: impl Iterator<Item = (&'a Key, &'a Content)>,
    limit: usize,
    mut item: impl FnMut(&'a Key, &'a Content) -> Result<Option<T>, RecordError>,
) -> Result<Page<T>, RecordError> {
    let mut page = Page { items: Vec::new(), next: None };
    for (key, content) in records {
        if page.add(key, item(key, content)?, limit).is_break() {
            return Ok(page);
        }
    }
    Ok(Page { next: None, ..page })
}

impl<T> Page<T> {
    /// Breaks at the first item that belongs to the next page.
    fn add(&mut self, key: &Key, item: Option<T>, limit: usize) -> ControlFlow<()> {
        if let Some(item) = item {
            if self.items.len() == limit.clamp(1, PAGE_MAX) {
                return ControlFlow::Break(());
            }
            self.items.push(item);
            self.next = Some(key.clone());
        }
        ControlFlow::Continue(())
    }
}

/// Reads a whole list, page by page.
pub fn read_all_pages<T>(
    mut page: impl FnMut(Option<&Key>) -> Result<Page<T>, RecordError>,
) -> impl Iterator<Item = Result<T, RecordError>> {
    let mut items = Vec::new().into_iter();
    let mut after = None;
    let mut has_more = true;

    std::iter::from_fn(move || {
        loop {
            if let Some(item) = items.next() {
                return Some(Ok(item));
            }
            if !has_more {
                return None;
            }

            match page(after.as_ref()) {
                Ok(found) => {
                    has_more = found.next.is_some();
                    items = found.items.into_iter();
                    after = found.next;
                }
                Err(error) => {
                    has_more = false;
                    return Some(Err(error));
                }
            }
        }
    })
}

impl Propagated {
    /// Like [`page`], for records that an edge may have to read from disk.
    fn read_page<T>(
        &self,
        prefix: &Prefix,
        after: Option<&Key>,
        limit: usize,
        mut item: impl FnMut(&Key, &[u8]) -> Result<Option<T>, RecordError>,
    ) -> Result<Page<T>, RecordError> {
        let mut page = Page { items: Vec::new(), next: None };
        let flow = self.visit_records(prefix, after, |key, bytes| Ok(page.add(key, item(key, bytes)?, limit)))?;
        Ok(if flow.is_break() { page } else { Page { next: None, ..page } })
    }

    /// All nodes by number, revoked ones included.
    pub fn each_node(&self) -> impl Iterator<Item = Result<(NodeId, NodeRecord), RecordError>> {
        read_all_pages(|after| self.nodes(after, PAGE_MAX))
    }

    /// Accounts by id. Only those that `keep` accepts are returned.
    pub fn accounts(
        &self,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(AccountId) -> bool,
    ) -> Result<Page<(AccountId, AccountRecord)>, RecordError> {
        page(self.scan_after(&Prefix::keyspace(Keyspace::Account), after), limit, |key, content| match key.decode() {
            Ok(TypedKey::Account { account }) if keep(account) => Ok(Some((account, decode(key, content)?))),
            _ => Ok(None),
        })
    }

    /// Finds all accounts with this name.
    pub fn accounts_named(&self, name: &AccountName) -> Result<Vec<AccountId>, RecordError> {
        let all = Prefix::keyspace(Keyspace::Account);
        let mut found = Vec::new();
        for (key, content) in self.scan(&all) {
            if let Ok(TypedKey::Account { account }) = key.decode()
                && decode::<AccountRecord>(key, content)?.name == *name
            {
                found.push(account);
            }
        }
        Ok(found)
    }

    /// The stores of an account, by name. Only those that `keep` accepts are returned, and none that are being deleted.
    pub fn stores(
        &self,
        account: AccountId,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(StoreId) -> bool,
    ) -> Result<Page<(StoreId, StoreRecord)>, RecordError> {
        page(self.scan_after(&Prefix::store_names(account), after), limit, |key, content| {
            let store: StoreId = decode(key, content)?;
            if !keep(store) {
                return Ok(None);
            }
            Ok(self.store(store)?.map(|record| (store, record)))
        })
    }

    /// The secrets of a store, by name, without those that are being deleted.
    pub fn secrets(
        &self,
        store: StoreId,
        after: Option<&Key>,
        limit: usize,
    ) -> Result<Page<(SecretId, SecretRecord)>, RecordError> {
        self.secrets_where(store, after, limit, |_, _| Ok(true))
    }

    /// Like [`Self::secrets`], but returns only those that `keep` accepts. To fill one page, it may read the whole
    /// store.
    pub fn secrets_where(
        &self,
        store: StoreId,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(SecretId, &SecretRecord) -> Result<bool, RecordError>,
    ) -> Result<Page<(SecretId, SecretRecord)>, RecordError> {
        if self.store(store)?.is_none() {
            return Ok(Page { items: Vec::new(), next: None });
        }

        self.read_page(&Prefix::secret_names(store), after, limit, |key, bytes| {
            let secret: SecretId = decode_bytes(key, bytes)?;
            match self.secret_even_deleting(store, secret)? {
                Some(record) if !record.deleting && keep(secret, &record)? => Ok(Some((secret, record))),
                _ => Ok(None),
            }
        })
    }

    /// Lists the ids of a store's secrets without reading their records. Returns `None` if it has more than `limit`.
    pub fn secret_ids(&self, store: StoreId, limit: usize) -> Result<Option<Vec<SecretId>>, RecordError> {
        let read = |key: &Key, bytes: &[u8]| decode_bytes(key, bytes).map(Some);
        let all = read_all_pages(|after| self.read_page(&Prefix::secret_names(store), after, PAGE_MAX, read));
        let ids: Vec<_> = all.take(limit + 1).collect::<Result<_, _>>()?;
        Ok((ids.len() <= limit).then_some(ids))
    }

    /// The secrets of all accounts and stores, by store and id, including those that are being deleted. `keep` returns
    /// `None` to skip a secret, or extra data to return with it.
    pub fn all_secrets<T>(
        &self,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(SecretId, &SecretRecord) -> Result<Option<T>, RecordError>,
    ) -> Result<Page<(SecretId, SecretRecord, T)>, RecordError> {
        self.read_page(&Prefix::keyspace(Keyspace::Secret), after, limit, |key, bytes| match key.decode() {
            Ok(TypedKey::Secret { secret, .. }) => {
                let record: SecretRecord = decode_bytes(key, bytes)?;
                Ok(keep(secret, &record)?.map(|kept| (secret, record, kept)))
            }
            _ => Ok(None),
        })
    }

    /// Consumers of an account, by kind and name.
    pub fn consumers(
        &self,
        account: AccountId,
        after: Option<&Key>,
        limit: usize,
    ) -> Result<Page<(ConsumerRef, ConsumerRecord)>, RecordError> {
        page(self.scan_after(&Prefix::consumers(account), after), limit, |key, content| match key.decode() {
            Ok(TypedKey::Consumer { consumer }) => Ok(Some((consumer, decode(key, content)?))),
            _ => Ok(None),
        })
    }

    /// The bindings of a consumer, by name. Only those that `keep` accepts are returned.
    pub fn bindings(
        &self,
        consumer: &ConsumerRef,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(&BindingRecord) -> bool,
    ) -> Result<Page<(BindingName, BindingRecord)>, RecordError> {
        self.read_page(&Prefix::bindings(consumer), after, limit, |key, bytes| match key.decode() {
            Ok(TypedKey::Binding { name, .. }) => {
                Ok(Some(decode_bytes(key, bytes)?).filter(&keep).map(|record| (name, record)))
            }
            _ => Ok(None),
        })
    }

    /// The bindings of all consumers of an account, by consumer and name. Only those that `keep` accepts are returned.
    pub fn bindings_of_account(
        &self,
        account: AccountId,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(&ConsumerRef, &BindingRecord) -> bool,
    ) -> Result<Page<(ConsumerRef, BindingName, BindingRecord)>, RecordError> {
        self.read_page(&Prefix::bindings_of_account(account), after, limit, |key, bytes| match key.decode() {
            Ok(TypedKey::Binding { consumer, name }) => {
                let record = decode_bytes(key, bytes)?;
                Ok(keep(&consumer, &record).then_some((consumer, name, record)))
            }
            _ => Ok(None),
        })
    }

    /// Lists the workers of an account, sorted by name. There are at most
    /// [`WORKERS_PER_ACCOUNT_MAX`](crate::limits::WORKERS_PER_ACCOUNT_MAX).
    pub fn workers(&self, account: AccountId) -> Result<Vec<(WorkerName, WorkerRecord)>, RecordError> {
        let all = Prefix::workers(account);
        let found = self.scan(&all).filter_map(|(key, content)| match key.decode() {
            Ok(TypedKey::Worker { worker, .. }) => Some(decode(key, content).map(|record| (worker, record))),
            _ => None,
        });
        found.collect()
    }

    /// Lists the versions of a worker, sorted by id. There are at most
    /// [`WORKER_VERSIONS_MAX`](crate::limits::WORKER_VERSIONS_MAX).
    pub fn worker_versions(
        &self,
        account: AccountId,
        worker: &WorkerName,
    ) -> Result<Vec<(WorkerVersionId, WorkerVersionRecord)>, RecordError> {
        let all = Prefix::worker_versions(account, worker);
        let found = self.scan(&all).filter_map(|(key, content)| match key.decode() {
            Ok(TypedKey::WorkerVersion { version, .. }) => Some(decode(key, content).map(|record| (version, record))),
            _ => None,
        });
        found.collect()
    }

    /// Lists the accounts that have workers.
    pub fn accounts_with_workers(&self) -> BTreeSet<AccountId> {
        let all = Prefix::keyspace(Keyspace::Worker);
        let found = self.scan(&all).filter_map(|(key, _)| match key.decode() {
            Ok(TypedKey::Worker { account, .. }) => Some(account),
            _ => None,
        });
        found.collect()
    }

    /// Lists the scripts that any worker version of any account refers to.
    pub fn worker_scripts(&self) -> Result<BTreeSet<Hash>, RecordError> {
        let mut named = BTreeSet::new();
        for (key, content) in self.scan(&Prefix::keyspace(Keyspace::WorkerVersion)) {
            let version: WorkerVersionRecord = decode(key, content)?;
            named.extend(version.content.modules.iter().map(|module| module.hash));
        }
        Ok(named)
    }

    /// Nodes by id, revoked ones included.
    pub fn nodes(&self, after: Option<&Key>, limit: usize) -> Result<Page<(types::NodeId, NodeRecord)>, RecordError> {
        page(self.scan_after(&Prefix::keyspace(Keyspace::Node), after), limit, |key, content| match key.decode() {
            Ok(TypedKey::Node { node }) => Ok(Some((node, decode(key, content)?))),
            _ => Ok(None),
        })
    }

    /// All KEK epochs, by domain and number.
    pub fn all_kek_epochs(&self, after: Option<&Key>, limit: usize) -> Result<Page<KekEpochRecord>, RecordError> {
        page(self.scan_after(&Prefix::keyspace(Keyspace::KekEpoch), after), limit, |key, content| {
            decode(key, content).map(Some)
        })
    }

    /// Returns up to `limit` data keys that are wrapped under an epoch, across all accounts.
    pub fn deks_under(&self, domain: &KeyDomain, epoch: KekEpoch, limit: usize) -> Result<Vec<DekRecord>, RecordError> {
        let under = |dek: &DekRecord| dek.wrap(domain).is_some_and(|wrap| wrap.epoch == epoch);
        let wrapped = page(self.scan(&Prefix::keyspace(Keyspace::Dek)), limit, |key, content| {
            decode::<DekRecord>(key, content).map(|dek| Some(dek).filter(under))
        });
        wrapped.map(|page| page.items)
    }
}

impl State {
    /// Join tokens by public id, including those that can no longer be used.
    pub fn join_tokens(&self, after: Option<&Key>, limit: usize) -> Result<Page<JoinTokenRecord>, RecordError> {
        let all = Prefix::keyspace(Keyspace::JoinTokenId);
        page(self.scan_control_after(&all, after), limit, |key, content| self.join_token(decode(key, content)?))
    }

    /// The tokens of all consumers, including expired ones.
    pub fn all_consumer_tokens(
        &self,
        after: Option<&Key>,
        limit: usize,
    ) -> Result<Page<ConsumerTokenRecord>, RecordError> {
        let all = Prefix::keyspace(Keyspace::ConsumerTokenId);
        page(self.scan_control_after(&all, after), limit, |key, content| self.consumer_by_token(decode(key, content)?))
    }

    /// Tokens of a consumer, by public id.
    pub fn consumer_tokens(&self, consumer: &ConsumerRef) -> Result<Vec<ConsumerTokenRecord>, RecordError> {
        let all = Prefix::consumer_tokens(consumer);
        let found = self.scan_control(&all).map(|(key, content)| self.consumer_by_token(decode(key, content)?));
        found.filter_map(Result::transpose).collect()
    }

    pub fn count_consumer_tokens(&self, consumer: &ConsumerRef) -> usize {
        self.scan_control(&Prefix::consumer_tokens(consumer)).count()
    }

    /// The consumers that have a secret or store bound, with the names that they use for it. At most [`PAGE_MAX`] are
    /// returned.
    pub fn bound_by(&self, target: BoundTo) -> Vec<(ConsumerRef, BindingName)> {
        self.bound_by_after(target, None, PAGE_MAX)
    }

    /// Returns up to `limit` bindings to a secret or store, by consumer and name, that come after the given one.
    pub fn bound_by_after(
        &self,
        target: BoundTo,
        after: Option<&(ConsumerRef, BindingName)>,
        limit: usize,
    ) -> Vec<(ConsumerRef, BindingName)> {
        let all = Prefix::bound_by(target);
        let after = after.cloned().map(|(consumer, name)| TypedKey::BoundBy { target, consumer, name }.encode());
        let found = self.scan_control_after(&all, after.as_ref()).filter_map(|(key, _)| match key.decode() {
            Ok(TypedKey::BoundBy { consumer, name, .. }) => Some((consumer, name)),
            _ => None,
        });
        found.take(limit).collect()
    }
}
