//! Narrows a change to a store down to the variables that can give a warning, so that the others are never resolved.
//!
//! A variable gives none if its only source is an ordinary secret that the consumer keeps. What remains is either
//! *notable* for every reader, such as a deleted secret, or has a further source at one consumer.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use state::{RecordError, State, record::BindingTarget};
use types::{
    ConsumerRef, ScopeSet, SecretId, StoreId,
    variables::{NameRisk, name_variable},
};

pub(super) struct ChangedNames {
    store: StoreId,
    secrets: BTreeSet<SecretId>,
    names: BTreeSet<String>,
    /// The names that are risky, have several spellings in the store, or may be lost.
    notable: BTreeSet<String>,
    has_only_new_values: bool,
    /// Which of `names` each other store has. Many consumers share the same stores.
    overlaps: BTreeMap<StoreId, Vec<String>>,
}

/// The variables of one consumer that may give a warning.
pub(super) enum Candidates<'a> {
    None,
    /// They come from the shared store alone, so all such consumers of one kind get the same warnings.
    Common(&'a BTreeSet<String>),
    Own(BTreeSet<String>),
}

/// A secret's variable and scopes, or `None` if the secret does not exist.
fn read_supply(state: &State, store: StoreId, secret: SecretId) -> Result<Option<(String, ScopeSet)>, RecordError> {
    let Some(record) = state.secret_summary(store, secret)? else { return Ok(None) };
    Ok(Some((name_variable(record.name.as_str()), state.scopes_in(store, record.scopes)?)))
}

impl ChangedNames {
    pub(super) fn of_secrets(
        before: &State,
        after: &State,
        store: StoreId,
        secrets: &[SecretId],
    ) -> Result<Self, RecordError> {
        let mut names = BTreeSet::new();
        let mut notable = BTreeSet::new();
        let mut has_only_new_values = true;
        for &secret in secrets {
            let old = read_supply(before, store, secret)?;
            let new =
                if before.position() == after.position() { old.clone() } else { read_supply(after, store, secret)? };
            let may_be_lost = old.is_some() && old != new;
            has_only_new_values &= old == new;

            let Some((name, _)) = new.or(old) else { continue };
            if may_be_lost || NameRisk::of(&name).is_some() {
                notable.insert(name.clone());
            }
            names.insert(name);
        }

        let mut supplied = after.find_supplied_variables(store, &names)?;
        supplied.sort_unstable();
        notable.extend(supplied.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0].clone()));

        let secrets = secrets.iter().copied().collect();
        Ok(Self { store, secrets, names, notable, has_only_new_values, overlaps: BTreeMap::new() })
    }

    /// A store's secrets count as changed if the store has lost its existence or changed its scopes.
    pub(super) fn of_store(before: &State, after: &State, store: StoreId) -> Result<Self, RecordError> {
        let read = |state: &State| Ok::<_, RecordError>((state.store(store)?.is_some(), state.store_scopes(store)?));
        let secrets = if read(before)? == read(after)? { None } else { before.secret_ids(store, usize::MAX - 1)? };
        Self::of_secrets(before, after, store, &secrets.unwrap_or_default())
    }

    /// Whether every secret has kept its name and scopes.
    pub(super) const fn has_only_new_values(&self) -> bool {
        self.has_only_new_values
    }

    pub(super) fn find_candidates(
        &mut self,
        state: &State,
        consumer: &ConsumerRef,
        own_store: Option<StoreId>,
    ) -> Result<Candidates<'_>, RecordError> {
        let mut contested = BTreeSet::new();
        let mut is_shared = false;
        for (binding, target) in state.list_binding_targets(consumer)? {
            match target {
                BindingTarget::Store { store, .. } if store == self.store => is_shared = own_store != Some(store),
                // The own store hides the others, and a new value changes nothing about that.
                BindingTarget::Store { .. } if self.has_only_new_values && own_store == Some(self.store) => {}
                BindingTarget::Store { store, .. } => {
                    contested.extend(self.find_overlap(state, store)?.iter().cloned())
                }
                BindingTarget::Secret { secret, .. } => {
                    let name = name_variable(binding.as_str());
                    if self.secrets.contains(&secret) || self.names.contains(&name) {
                        contested.insert(name);
                    }
                }
            }
        }

        Ok(match (contested.is_empty(), self.notable.is_empty()) {
            (true, true) => Candidates::None,
            (true, false) if is_shared => Candidates::Common(&self.notable),
            _ => Candidates::Own(&contested | &self.notable),
        })
    }

    fn find_overlap(&mut self, state: &State, other: StoreId) -> Result<&[String], RecordError> {
        Ok(match self.overlaps.entry(other) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(state.find_supplied_variables(other, &self.names)?),
        })
    }
}
