//! Returns a new token again to a caller whose first response was lost.
//!
//! The command carries a copy that only the caller's own token can decrypt, and `apply` keeps it for five minutes. A
//! retry gets it only if the caller could still create that token, and neither of the two was rolled or revoked.

use state::{Modifier, Reply, State};
use types::TokenId;

use crate::{
    core::Core,
    error::ApiError,
    request::{call::Call, caller::Caller},
};

/// Adds a copy of `token` to the call's command, if the call can be retried.
pub(super) fn attach(core: &Core, call: Call, token: &str) -> Result<Call, ApiError> {
    let Some(sent) = &call.sent else { return Ok(call) };
    let Some(own) = call.parse_own_token() else { return Ok(call) };

    let state = core.consensus.local_state();
    let is_rolled = state.operator_by_token(own.hash())?.is_some_and(|own| state.is_rolled(own.token_id));
    if is_rolled {
        return Ok(call);
    }

    let sealed = own.seal_issued(&*core.entropy, sent.id, token)?;
    Ok(call.with_modifier(Modifier::KeepTokenCopy(sealed)))
}

/// Finds the token with this text, if it exists and the caller may manage it.
pub(super) type FindManaged = fn(&State, &Caller, &str) -> Result<Option<TokenId>, ApiError>;

/// Returns the token that the first attempt created, or an empty text.
pub(super) async fn recall(core: &Core, call: &Call, reply: &Reply, find: FindManaged) -> Result<String, ApiError> {
    let (caller, state) = core.identify_on_newest(call).await?;
    let (Some(sent), Some(own), Some(own_id)) = (&call.sent, call.parse_own_token(), caller.token_id()) else {
        return Ok(String::new());
    };

    let sealed = state.token_copy(own_id, sent.id, reply.time, core.now())?;
    let Some(token) = sealed.and_then(|sealed| own.open_issued(sent.id, &sealed)) else { return Ok(String::new()) };
    Ok(match find(&state, &caller, token.expose())? {
        Some(id) if !state.is_rolled(id) => token.expose().to_owned(),
        _ => String::new(),
    })
}
