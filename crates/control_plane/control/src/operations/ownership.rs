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

/// Returns a warning if the caller's own access has limited a new credential's lifetime, or ends before it. Otherwise
/// returns an empty string.
pub(super) fn warn_about_expiry(core: &Core, call: &Call, expires: Option<UnixMillis>) -> String {
    if let Some(expires) = expires.filter(|_| call.lock_trace().has_limited_lifetime) {
        return format!("this credential expires at {}, together with your own access", runtime::date(expires.get()));
    }

    let Credential::Token(hash) = call.credential else { return String::new() };
    let own_token = core.consensus.local_state().operator_by_token(hash).ok().flatten();
    match own_token.and_then(|token| token.expires) {
        Some(own_expiry) if expires.is_none_or(|expires| expires > own_expiry) => {
            format!("this credential keeps working after your own token expires at {}", runtime::date(own_expiry.get()))
        }
        _ => String::new(),
    }
}
