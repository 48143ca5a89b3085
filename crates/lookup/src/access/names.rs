//! Resolves the names for an access log event. For a denied lookup, the requested name is logged only if it exists in
//! the account, because it could be a secret value pasted by mistake.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use state::{Propagated, RecordError, limits::PAGE_MAX, read_all_pages, record::BindingTarget};
use types::{AccountId, BindingName, ConsumerRef, SecretId, SecretName, StoreId};

use super::{Access, AccessOutcome};
use crate::LookupTarget;

const SEARCHED_BINDINGS_MAX: usize = 10_000;

#[derive(Clone, Default)]
pub(super) struct KnownName {
    pub(super) account_name: Option<String>,
    pub(super) id: Option<SecretId>,
    pub(super) secret: Option<String>,
    pub(super) binding: Option<String>,
}

/// Caches the names of each account's bindings in one state.
#[derive(Default)]
pub(super) struct NameFinder(BTreeMap<AccountId, BTreeSet<BindingName>>);

impl NameFinder {
    pub(super) fn find(&mut self, state: &Propagated, access: &Access) -> Result<KnownName, RecordError> {
        let Some(consumer) = &access.reader.consumer else { return Ok(KnownName::default()) };
        let mut known = KnownName {
            account_name: state.account(consumer.account)?.map(|it| it.name.to_string()),
            ..KnownName::default()
        };

        let secret = match &access.outcome {
            AccessOutcome::Read(value) => Some((value.store, value.secret, value.name.clone())),
            AccessOutcome::Denied { wanted: None, .. } => None,
            AccessOutcome::Denied { wanted: Some(wanted), .. } => {
                let exists = state.binding(consumer, &wanted.binding)?.is_some()
                    || self.list_bindings(state, consumer.account)?.contains(&wanted.binding);
                known.binding = exists.then(|| wanted.binding.to_string());
                find_denied_secret(state, consumer, wanted)?
            }
        };

        if let Some((store, id, name)) = secret {
            let store =
                state.store_even_deleting(store)?.map_or_else(|| store.to_string(), |store| store.name.to_string());
            known.id = Some(id);
            known.secret = Some(format!("{store}/{name}"));
        }
        Ok(known)
    }

    fn list_bindings(&mut self, state: &Propagated, account: AccountId) -> Result<&BTreeSet<BindingName>, RecordError> {
        let bindings = read_all_pages(|after| state.bindings_of_account(account, after, PAGE_MAX, |_, _| true))
            .take(SEARCHED_BINDINGS_MAX);
        Ok(match self.0.entry(account) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(bindings.map(|found| found.map(|(_, name, _)| name)).collect::<Result<_, _>>()?)
            }
        })
    }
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
