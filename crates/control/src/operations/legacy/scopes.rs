//! The scopes of secrets before [`Feature::StoreScopes`].

use state::{Feature, State};
use types::{ScopeSet, SecretScopes};
use wire::ErrorKind;

use crate::error::{ApiError, level_needed};

/// Converts scopes to a form that the cluster's feature level can store. Older levels have no store scopes: a secret
/// that would inherit them gets `workers`, which every store has, and a secret without any scope is rejected.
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
