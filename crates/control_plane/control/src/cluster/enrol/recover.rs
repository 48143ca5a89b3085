//! The `Recover` RPC restores access to a running cluster whose operators have lost their tokens. The holder of the
//! offline recovery key generates a token and signs a statement about it. A control node verifies the signature and
//! proposes the token.

use std::time::Duration;

use state::{AccessStatement, CommandBody, Modifier, Principal, Statement};
use types::{Hash, TokenId, UnixMillis};
use wire::{
    ErrorKind,
    internal::{RecoverReply, RecoverRequest},
    parse, reason,
};

use crate::{
    cluster::level::if_supported,
    core::Core,
    error::ApiError,
    request::call::{Call, PlannedCommand},
};

/// How far the signing time may differ from this node's clock, in either direction. This limits replays.
const SIGNATURE_AGE_MAX: Duration = Duration::from_secs(300);
/// The maximum lifetime of an emergency token. A day is enough for its owner to create a permanent token.
const LIFETIME_MAX: Duration = Duration::from_secs(86_400);

/// Creates an emergency token, if the request is signed with the recovery key.
pub(crate) async fn recover(core: &Core, call: &Call, message: RecoverRequest) -> Result<RecoverReply, ApiError> {
    let statement = AccessStatement {
        token: TokenId::from_bytes(parse::fixed("token_id", &message.token_id)?),
        hash: Hash::from_bytes(parse::fixed("token_hash", &message.token_hash)?),
        expires: UnixMillis::new(message.expires_ms),
        signed: UnixMillis::new(message.signed_ms),
    };

    let state = core.newest_state().await?;
    let reject = |kind, message: &str| Err(ApiError::new(kind, message));
    let Some(recovery) = state.recovery()? else {
        return reject(ErrorKind::Precondition, "this cluster was bootstrapped without a recovery key");
    };
    if !feed::is_valid_signature(&recovery.signing_key, &statement.signing_bytes(), &message.signature) {
        return reject(
            ErrorKind::Unauthenticated,
            "this is not the recovery key of this cluster, or it has been replaced",
        );
    }

    let now = core.now();
    if now.since(statement.signed).max(statement.signed.since(now)) > SIGNATURE_AGE_MAX {
        return reject(
            ErrorKind::Unauthenticated,
            "your machine's clock and the cluster's differ by more than five minutes: correct whichever is wrong",
        );
    }
    if statement.expires.since(now) > LIFETIME_MAX + SIGNATURE_AGE_MAX {
        let message = "a recovery token is valid for at most one day: use it to create a permanent token";
        return Err(ApiError::new(ErrorKind::InvalidArgument, message).with_reason(reason::RECOVERY_TOKEN_TOO_LONG));
    }

    // If cluster time is ahead of the clocks, extend the expiry by the difference. Otherwise the token could expire
    // immediately.
    let expires = statement.expires.plus(core.measure_time_lead(&state).unwrap_or_default());
    let body = CommandBody::RecoverAccess { token: statement.token, hash: *statement.hash.as_bytes(), expires };
    let modifiers = Vec::from_iter(if_supported(&state, Modifier::ExpectRecoveryKey(recovery.signing_key))?);
    core.propose(call, Principal::Node { node: core.node }, PlannedCommand { body, modifiers }).await?;

    tracing::warn!(
        token = %statement.token,
        peer = call.origin.peer,
        "the recovery key was used to issue a new operator token"
    );
    Ok(RecoverReply {})
}
