//! The scopes of secrets before [`Feature::StoreScopes`].

use state::{Feature, State};
use types::{ScopeSet, SecretScopes};
use wire::{ErrorKind, PublicError};

use crate::error::{corrupt, level_needed};

/// Converts scopes to those that the cluster's feature level can store. Older levels have no scopes of stores: a secret
/// that would follow its store gets `workers` there, which every store has, and a secret without any scope is rejected.
pub(crate) fn scopes_for_level(state: &State, scopes: SecretScopes) -> Result<SecretScopes, PublicError> {
    if state.supports(Feature::StoreScopes).map_err(corrupt)? {
        return Ok(scopes);
    }
    match scopes.within(ScopeSet::WORKERS) {
        none if none.is_empty() => {
            let error = level_needed(ErrorKind::InvalidArgument, "a secret without scopes", Feature::StoreScopes);
            Err(error.with_subject("scopes"))
        }
        some => Ok(some.into()),
    }
}
