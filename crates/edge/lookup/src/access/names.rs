//! Resolves the names for an access log event. For a denied lookup, the requested name is logged only if it exists in
//! the account, because it could be a secret value pasted by mistake.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
};

use state::{Propagated, RecordError, limits::PAGE_MAX, read_all_pages, record::BindingTarget};
use types::{AccountId, BindingName, ConsumerRef, SecretId, SecretName, StoreId};

use super::{Access, AccessOutcome};
use crate::{LookupTarget, interner::Interner};

const SEARCHED_BINDINGS_MAX: usize = 10_000;

/// The names that an access does not have itself. All reads from one store share them.
#[derive(Default, PartialEq, Eq, Hash)]
pub(super) struct KnownNames {
    pub(super) account: Option<String>,
    pub(super) store: Option<String>,
    /// The secret that a denied lookup has requested.
    pub(super) denied: Option<(SecretId, SecretName)>,
    pub(super) binding: Option<String>,
}

/// Caches names from one state.
#[derive(Default)]
pub(super) struct NameFinder {
    bindings: BTreeMap<AccountId, BTreeSet<BindingName>>,
    stores: BTreeMap<StoreId, Arc<KnownNames>>,
}

impl NameFinder {
    pub(super) fn find(
        &mut self,
        state: &Propagated,
        access: &Access,
        shared: &Interner<KnownNames>,
    ) -> Result<Arc<KnownNames>, RecordError> {
        let Some(consumer) = &access.reader.consumer else { return Ok(Arc::default()) };
        let account = || state.account(consumer.account).map(|record| record.map(|record| record.name.to_string()));

        match &access.outcome {
            AccessOutcome::Read(value) => Ok(Arc::clone(match self.stores.entry(value.store) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let store = Some(name_store(state, value.store)?);
                    new.insert(shared.share(KnownNames { account: account()?, store, ..KnownNames::default() }))
                }
            })),
            AccessOutcome::Denied { wanted, .. } => {
                let known = match wanted {
                    Some(wanted) => self.find_denied(state, consumer, wanted).unwrap_or_default(),
                    None => KnownNames::default(),
                };
                Ok(Arc::new(KnownNames { account: account()?, ..known }))
            }
        }
    }

    fn find_denied(
        &mut self,
        state: &Propagated,
        consumer: &ConsumerRef,
        wanted: &LookupTarget,
    ) -> Result<KnownNames, RecordError> {
        let exists = state.binding(consumer, &wanted.binding)?.is_some()
            || self.list_bindings(state, consumer.account)?.contains(&wanted.binding);
        let mut known = KnownNames { binding: exists.then(|| wanted.binding.to_string()), ..KnownNames::default() };

        if let Some((store, id, name)) = find_denied_secret(state, consumer, wanted)? {
            known.store = Some(name_store(state, store)?);
            known.denied = Some((id, name));
        }
        Ok(known)
    }

    fn list_bindings(&mut self, state: &Propagated, account: AccountId) -> Result<&BTreeSet<BindingName>, RecordError> {
        let bindings = read_all_pages(|after| state.bindings_of_account(account, after, PAGE_MAX, |_, _| true))
            .take(SEARCHED_BINDINGS_MAX);
        Ok(match self.bindings.entry(account) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(bindings.map(|found| found.map(|(_, name, _)| name)).collect::<Result<_, _>>()?)
            }
        })
    }
}

fn name_store(state: &Propagated, store: StoreId) -> Result<String, RecordError> {
    Ok(state.store_even_deleting(store)?.map_or_else(|| store.to_string(), |record| record.name.to_string()))
}

/// Finds the secret that a denied lookup requested, through the consumer's binding. Without a binding, the requested
/// name must match exactly one secret in the account.
fn find_denied_secret(
    state: &Propagated,
    consumer: &ConsumerRef,
    wanted: &LookupTarget,
) -> Result<Option<(StoreId, SecretId, SecretName)>, RecordError> {
    let stores = match state.binding(consumer, &wanted.binding)?.map(|binding| binding.target) {
        Some(BindingTarget::Secret { store, secret, name }) => return Ok(Some((store, secret, name))),
        Some(BindingTarget::Store { store, .. }) => vec![store],
        None => {
            let stores = state.stores(consumer.account, None, PAGE_MAX, |_| true)?.items.into_iter();
            let named = stores.filter(|(_, store)| {
                wanted.secret.is_none() || types::name_store_binding(store.name.as_str()) == wanted.binding.as_str()
            });
            named.map(|(id, _)| id).collect()
        }
    };

    let Some(name) = wanted.secret.clone().or_else(|| wanted.binding.as_str().parse().ok()) else { return Ok(None) };
    let mut found = Vec::new();
    for store in stores {
        found.extend(state.secret_id(store, &name)?.map(|id| (store, id, name.clone())));
    }
    Ok(if found.len() == 1 { found.pop() } else { None })
}
