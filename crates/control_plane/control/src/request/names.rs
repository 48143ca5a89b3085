//! Names secrets and apps in responses, leaving out what the caller may not see.

use state::{OutdatedValue, RecordError, State, record::VersionRef};
use types::{ConsumerKind, ConsumerRef, SecretId, StoreId};
use wire::v1;

use super::caller::Caller;

/// Returns `STORE/NAME`, or `None` if the secret is gone or the caller may not see it. Without a caller, all are seen.
pub(crate) fn name_secret(
    state: &State,
    caller: Option<&Caller>,
    store: StoreId,
    secret: SecretId,
) -> Result<Option<String>, RecordError> {
    let Some(record) = state.secret_even_deleted(store, secret)? else { return Ok(None) };
    if caller.is_some_and(|caller| !caller.sees_store(record.account, store)) {
        return Ok(None);
    }
    Ok(state.store(store)?.map(|store| format!("{}/{}", store.name, record.name)))
}

pub(crate) fn show_outdated(
    state: &State,
    caller: Option<&Caller>,
    outdated: OutdatedValue,
) -> Result<v1::OutdatedValue, RecordError> {
    let name = |of: VersionRef| name_secret(state, caller, of.store, of.secret).map(Option::unwrap_or_default);
    Ok(v1::OutdatedValue {
        secret: name(outdated.value)?,
        ingredient: name(outdated.ingredient)?,
        version: outdated.ingredient.version.get(),
    })
}

pub(crate) fn name_app(consumer: &ConsumerRef) -> String {
    if consumer.kind == ConsumerKind::Worker { consumer.name.to_string() } else { consumer.to_string() }
}
