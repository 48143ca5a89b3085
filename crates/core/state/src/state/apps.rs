//! Reads apps and the consumers of a store.
//!
//! An app is a consumer with a store of its own. From feature level 10, every consumer that is bound to the whole store
//! of its own name is one. Its record is implied until a command stores one, so raising the level writes nothing,
//! however many apps there are.

use std::{collections::BTreeSet, time::Duration};

use types::{AccountId, BindingName, ConsumerKind, ConsumerName, ConsumerRef, StoreId, UnixMillis, WorkerVersionId};

use super::{Page, State, lists::page, read_all_pages};
use crate::{
    Feature, Key, Prefix, Propagated, RecordError, StoreBinding, TypedKey, key,
    limits::PAGE_MAX,
    record::{AppRecord, BindingTarget, BoundTo, DeletedAppRecord},
};

impl Propagated {
    /// Returns `None` for a plain consumer.
    pub fn app(&self, consumer: &ConsumerRef) -> Result<Option<AppRecord>, RecordError> {
        if let Some(stored) = self.stored_app(consumer)? {
            return Ok(Some(stored));
        }
        if !self.settings()?.is_some_and(|settings| settings.supports(Feature::Apps)) {
            return Ok(None);
        }

        // Use the name that a store had when it was bound. Otherwise the Admin of a shared store could give it
        // precedence, by undeleting it under the consumer's name.
        let mut former = None;
        for StoreBinding { store, store_name: name, .. } in self.list_store_bindings(consumer)? {
            if name.as_str() != consumer.name.as_str() {
                continue;
            }
            if self.store_id(consumer.account, &name)? == Some(store) {
                return Ok(Some(AppRecord::migrated(store)));
            }
            former = Some(store);
        }
        Ok(former.map(AppRecord::migrated))
    }

    /// The apps of an account, by kind and name. Only those that `keep` accepts are returned.
    pub fn apps(
        &self,
        account: AccountId,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(&AppRecord) -> bool,
    ) -> Result<Page<(ConsumerRef, AppRecord)>, RecordError> {
        page(self.scan_after(&Prefix::consumers(account), after), limit, |key, _| match key.decode() {
            Ok(TypedKey::Consumer { consumer }) => Ok(self.app(&consumer)?.filter(&keep).map(|app| (consumer, app))),
            _ => Ok(None),
        })
    }

    pub fn list_binding_targets(
        &self,
        consumer: &ConsumerRef,
    ) -> Result<Vec<(BindingName, BindingTarget)>, RecordError> {
        let bindings = read_all_pages(|after| self.bindings(consumer, after, PAGE_MAX, |_| true));
        bindings.map(|binding| binding.map(|(name, record)| (name, record.target))).collect()
    }
}

impl State {
    /// Lists the consumers that are bound to the whole store.
    pub fn list_store_readers(&self, store: StoreId, limit: usize) -> BTreeSet<ConsumerRef> {
        self.bound_by_after(BoundTo::Store(store), None, limit).into_iter().map(|(consumer, _)| consumer).collect()
    }

    /// Finds the app that owns a store. It has the store's name, so this does not depend on the number of readers.
    pub fn find_app_of_store(&self, store: StoreId) -> Result<Option<ConsumerRef>, RecordError> {
        let Some(record) = self.store(store)? else { return Ok(None) };
        let Ok(name) = ConsumerName::new(record.name.as_str()) else { return Ok(None) };

        for kind in ConsumerKind::all() {
            let consumer = ConsumerRef { account: record.account, kind, name: name.clone() };
            if self.app(&consumer)?.is_some_and(|app| app.store == store) {
                return Ok(Some(consumer));
            }
        }
        Ok(None)
    }

    /// Whether another consumer than `owner` is bound to the store, or to one of its secrets.
    pub fn is_bound_by_others(&self, store: StoreId, owner: &ConsumerRef) -> bool {
        self.list_targets_in(store).into_iter().any(|target| {
            self.keys_of::<key::BoundBy>(&Prefix::bound_by(target)).any(|binding| binding.consumer != *owner)
        })
    }

    /// Lists the consumers that are bound to the store, or to one of its secrets.
    pub fn list_consumers_of_store(&self, store: StoreId) -> BTreeSet<ConsumerRef> {
        let mut consumers = BTreeSet::new();
        for target in self.list_targets_in(store) {
            consumers.extend(self.keys_of::<key::BoundBy>(&Prefix::bound_by(target)).map(|binding| binding.consumer));
        }
        consumers
    }

    fn list_targets_in(&self, store: StoreId) -> Vec<BoundTo> {
        let all = Prefix::secrets(store);
        let secrets = self.keys_of::<key::Secret>(&all).map(|key| BoundTo::Secret(key.secret));
        [BoundTo::Store(store)].into_iter().chain(secrets).collect()
    }

    /// Lists the consumer of this name, and those of a Worker of this name. Each running version has its own.
    pub fn list_with_worker_versions(&self, wanted: &ConsumerRef) -> Result<Vec<ConsumerRef>, RecordError> {
        let is_version = |consumer: &ConsumerRef| {
            consumer.name.as_str().split_once('.').is_some_and(|(worker, version)| {
                worker == wanted.name.as_str() && version.parse::<WorkerVersionId>().is_ok()
            })
        };
        let prefix = Prefix::version_consumers(wanted);
        let versions = self.keys_of::<key::Consumer>(&prefix).map(|key| key.consumer).filter(is_version);
        Ok(self.consumer(wanted)?.map(|_| wanted.clone()).into_iter().chain(versions).collect())
    }

    /// Whether a new app would share secrets with an unrelated store or consumer. `store` is the one with its name.
    pub fn is_app_name_in_use(&self, consumer: &ConsumerRef, store: StoreId) -> Result<bool, RecordError> {
        for (_, target) in self.list_binding_targets(consumer)? {
            if self.has_target(&target)? {
                return Ok(true);
            }
        }
        Ok(self.has_secrets(store))
    }

    /// The apps of an account that can be undeleted, by kind and name. Only those that `keep` accepts are returned.
    pub fn deleted_apps(
        &self,
        account: AccountId,
        now: UnixMillis,
        after: Option<&Key>,
        limit: usize,
        keep: impl Fn(&AppRecord) -> bool,
    ) -> Result<Page<(ConsumerRef, DeletedAppRecord)>, RecordError> {
        page(self.scan_control_after(&Prefix::deleted_apps(account), after), limit, |key, _| match key.decode() {
            Ok(TypedKey::DeletedApp { consumer }) if self.consumer(&consumer)?.is_none() => {
                Ok(self.deleted_app(&consumer, now)?.filter(|deleted| keep(&deleted.app)).map(|app| (consumer, app)))
            }
            _ => Ok(None),
        })
    }

    /// Finds an app that can still be undeleted at the time `now`.
    pub fn deleted_app(
        &self,
        consumer: &ConsumerRef,
        now: UnixMillis,
    ) -> Result<Option<DeletedAppRecord>, RecordError> {
        let window = Duration::from_millis(self.limits(consumer.account)?.undelete_window_ms);
        let record = self.read_control(key::DeletedApp { consumer: consumer.clone() })?;
        Ok(record.filter(|record| now < record.deleted.plus(window)))
    }
}
