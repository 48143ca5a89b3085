//! The parts of a reply that say who is behind a credential.

use state::record::OwnershipRecord;
use types::UnixMillis;
use wire::v1;

use crate::{
    core::Core,
    request::call::{Call, Credential},
};

pub(super) fn show_ownership(record: &OwnershipRecord) -> v1::Ownership {
    v1::Ownership {
        created_by: record.creators.first().map(|creator| creator.name.to_string()).unwrap_or_default(),
        last_used_ms: record.last_used.map_or(0, UnixMillis::get),
    }
}

/// Returns a warning if a new credential expires later than the caller's own token, and otherwise an empty string.
pub(super) fn warn_if_outlives_caller(core: &Core, call: &Call, expires: Option<UnixMillis>) -> String {
    let Credential::Token(hash) = call.credential else { return String::new() };
    let own_token = core.consensus.local_state().operator_by_token(hash).ok().flatten();

    match own_token.and_then(|token| token.expires) {
        Some(own_expiry) if expires.is_none_or(|expires| expires > own_expiry) => {
            format!("this credential keeps working after your own token expires at {}", runtime::date(own_expiry.get()))
        }
        _ => String::new(),
    }
}
