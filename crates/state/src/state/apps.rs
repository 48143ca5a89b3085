//! Reads apps, and finds the secrets that supply a consumer's variables. [`types::variables`] decides among them.
//!
//! An app is a consumer with a store of its own. From feature level 10, every consumer that is bound to the whole store
//! of its own name is one. Its record is implied until a command stores one, so raising the level writes nothing,
//! however many apps there are.

use std::{collections::BTreeSet, time::Duration};

use types::{
    AccountId, BindingName, ConsumerKind, ConsumerName, ConsumerRef, SecretId, SecretName, StoreId, UnixMillis,
    variables::{self, Origin, Source, Variable, name_variable},
};

use super::{Page, State, lists::page, read_all_pages};
use crate::{
    Feature, Key, Prefix, Propagated, RecordError, TypedKey, key,
    limits::PAGE_MAX,
    record::{AppRecord, BindingTarget, BoundTo, DeletedAppRecord, SecretRecord},
};

/// A secret, and the binding through which a consumer reads it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BoundSecret {
    pub binding: BindingName,
    pub id: SecretId,
    pub record: SecretRecord,
}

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
        for (_, target) in self.list_binding_targets(consumer)? {
            let BindingTarget::Store { store, name } = target else { continue };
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

    /// Decides all variables of a consumer, sorted by name.
    pub fn variables(&self, consumer: &ConsumerRef) -> Result<Vec<Variable<BoundSecret>>, RecordError> {
        self.resolve_variables(consumer, None)
    }

    /// Decides one variable, without reading other secrets.
    pub fn variable(&self, consumer: &ConsumerRef, name: &str) -> Result<Option<Variable<BoundSecret>>, RecordError> {
        Ok(self.resolve_variables(consumer, Some(name))?.pop())
    }

    fn resolve_variables(
        &self,
        consumer: &ConsumerRef,
        only: Option<&str>,
    ) -> Result<Vec<Variable<BoundSecret>>, RecordError> {
        let app = self.app(consumer)?;
        let own_store = app.as_ref().map(|app| app.store);

        let mut sources = Vec::new();
        for (binding, target) in self.list_binding_targets(consumer)? {
            let origin = match target {
                BindingTarget::Secret { .. } => Origin::Binding,
                BindingTarget::Store { store, .. } if Some(store) == own_store => Origin::OwnStore,
                BindingTarget::Store { .. } => Origin::SharedStore,
            };

            for (id, record) in self.list_bound_secrets(&binding, &target, only)? {
                if record.account == consumer.account && self.scopes_of(&record)?.admits(consumer.kind) {
                    let name = if origin == Origin::Binding { binding.to_string() } else { record.name.to_string() };
                    let tag = record.current_entry().map_or(0, |entry| entry.value_id.tag());
                    let secret = BoundSecret { binding: binding.clone(), id, record };
                    sources.push(Source { name, origin, tag, secret });
                }
            }
        }

        let Some(app) = app else { return Ok(variables::resolve(sources, &BTreeSet::new())) };
        let mut variables = variables::resolve(sources, &app.allowed);
        let orders = app.extras.store_orders.unwrap_or_default();
        for variable in &mut variables {
            if let Some(order) = orders.get(&variable.name) {
                variable.prefer(|source| order.iter().position(|store| *store == source.secret.record.store));
            }
        }
        Ok(variables)
    }

    /// Lists the secrets behind a binding: all of them, or those that supply the variable `only`.
    fn list_bound_secrets(
        &self,
        binding: &BindingName,
        target: &BindingTarget,
        only: Option<&str>,
    ) -> Result<Vec<(SecretId, SecretRecord)>, RecordError> {
        match (target, only) {
            (BindingTarget::Secret { .. }, Some(name)) if name_variable(binding.as_str()) != name => Ok(Vec::new()),
            (&BindingTarget::Secret { store, secret, .. }, _) => {
                Ok(Vec::from_iter(self.secret(store, secret)?.map(|record| (secret, record))))
            }
            (&BindingTarget::Store { store, .. }, Some(name)) => self.find_spellings(store, name),
            (&BindingTarget::Store { store, .. }, None) => {
                read_all_pages(|after| self.secrets(store, after, PAGE_MAX)).collect()
            }
        }
    }

    /// Finds the secrets in a store whose names become `variable`, such as `api-key` and `api_key`.
    pub(crate) fn find_spellings(
        &self,
        store: StoreId,
        variable: &str,
    ) -> Result<Vec<(SecretId, SecretRecord)>, RecordError> {
        // Each `_` may stand for a `-`. Follow only the spellings that some name begins with, because trying all of
        // them would take exponential time.
        let mut words = variable.split('_');
        let mut spellings = Vec::from_iter(words.next().map(str::to_owned));
        for word in words {
            for start in std::mem::take(&mut spellings) {
                for longer in ['-', '_'].map(|joint| format!("{start}{joint}{word}")) {
                    if self.has_records(&Prefix::secret_names_from(store, &longer))? {
                        spellings.push(longer);
                    }
                }
            }
        }

        let mut found = Vec::new();
        for name in spellings.into_iter().filter_map(|spelling| SecretName::new(spelling).ok()) {
            found.extend(self.secret_by_name(store, &name)?);
        }
        Ok(found)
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
        let all = Prefix::secrets(store);
        let secrets = self.keys_of::<key::Secret>(&all).map(|key| BoundTo::Secret(key.secret));

        [BoundTo::Store(store)].into_iter().chain(secrets).any(|target| {
            self.keys_of::<key::BoundBy>(&Prefix::bound_by(target)).any(|binding| binding.consumer != *owner)
        })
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
