//! For each binding to a whole store, counts the secrets that the consumer cannot read because they lack its scope.
//! Such a binding is valid even if all secrets are excluded.

use std::collections::BTreeMap;

use state::State;
use types::StoreId;
use wire::{parse, v1};

use super::lists::run_scan;
use crate::error::{ApiError, IntoApi};

/// Fills in each store binding's number of excluded secrets. Scans each store once for each kind of consumer.
pub(super) async fn add_exclusions(state: &State, bindings: &mut [v1::Binding]) -> Result<(), ApiError> {
    let read_target = |binding: &v1::Binding| {
        if !binding.secret_id.is_empty() {
            return None;
        }
        let store = binding.store_id.parse::<StoreId>().ok();
        store.zip(parse::consumer_kind("kind", binding.consumer_kind).ok())
    };

    let mut counted = BTreeMap::new();
    for binding in bindings {
        let Some(target @ (store, kind)) = read_target(binding) else { continue };
        let state = state.clone();
        binding.exclusion = match counted.get(&target).cloned() {
            Some(exclusion) => exclusion,
            None => run_scan(move || lookup::count_excluded(state.propagated(), store, kind).into_api()).await?,
        };
        counted.insert(target, binding.exclusion.clone());
    }
    Ok(())
}
