//! The scopes of secrets before [`Feature::StoreScopes`].

use state::{Feature, State};
use types::{ScopeSet, SecretScopes};
use wire::ErrorKind;

use crate::error::{ApiError, level_needed};

/// Converts a secret's scopes to a form that the cluster's feature level can store. At older feature levels, a secret
/// cannot inherit its store's scopes, so it gets the default scope `workers` instead. An empty list of scopes is
/// rejected at those levels.
pub(crate) fn scopes_for_level(state: &State, scopes: SecretScopes) -> Result<SecretScopes, ApiError> {
    if state.supports(Feature::StoreScopes)? {
        return Ok(scopes);
    }

    let effective = scopes.within(ScopeSet::WORKERS);
    if effective.is_empty() {
        let error = level_needed(ErrorKind::InvalidArgument, "a secret without scopes", Feature::StoreScopes);
        return Err(error.with_subject("scopes"));
    }
    Ok(effective.into())
}
