//! Adds to bindings of whole stores how many secrets the scopes exclude. Such a binding is valid even if it reads
//! nothing.

use std::collections::BTreeMap;

use state::State;
use types::StoreId;
use wire::{PublicError, parse, v1};

use super::lists::run_aside;
use crate::error::corrupt;

/// Scans each store once for each kind of consumer.
pub(super) async fn add_exclusions(state: &State, bindings: &mut [v1::Binding]) -> Result<(), PublicError> {
    let read_target = |binding: &v1::Binding| {
        let store = binding.store_id.parse::<StoreId>().ok().filter(|_| binding.secret_id.is_empty());
        store.zip(parse::consumer_kind("kind", binding.consumer_kind).ok())
    };
    let mut counted = BTreeMap::new();
    for binding in bindings {
        let Some(target @ (store, kind)) = read_target(binding) else { continue };
        let state = state.clone();
        binding.exclusion = match counted.get(&target).cloned() {
            Some(exclusion) => exclusion,
            None => run_aside(move || lookup::count_excluded(state.propagated(), store, kind).map_err(corrupt)).await?,
        };
        counted.insert(target, binding.exclusion.clone());
    }
    Ok(())
}
