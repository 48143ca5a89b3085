//! A rollback to a locked user must wait until a rotator has unlocked it. Otherwise services would restart into a login
//! that fails.

use std::time::Duration;

use state::{CommandBody, PointerMove, Reason, RotatorChange, State, record::RotatorRules};

use crate::{
    core::Core,
    error::{ApiError, from_rejection},
    request::{call::Call, caller::Caller, resolve::ResolvedSecret},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The part of the caller's time that is left for the rollback itself.
const TIME_RESERVED: Duration = Duration::from_secs(1);

struct LockedUser {
    name: String,
    /// Rotators have been asked to unlock it.
    is_requested: bool,
}

/// Returns once the version that `to` selects has no locked user. If no rotator unlocks it in time, the request to do
/// so stays in place, and the caller can try again.
pub(crate) async fn unlock_before_move(
    core: &Core,
    call: &Call,
    find: impl Fn(&State, &Caller) -> Result<ResolvedSecret, ApiError> + Send + Sync,
    to: PointerMove,
) -> Result<(), ApiError> {
    // The move itself reports a target that cannot be found, or replays the response to an earlier attempt.
    let found = core.find(call, |state, caller| Ok((find(state, caller)?, caller.principal()))).await;
    let Ok((secret, principal)) = found else { return Ok(()) };
    let Some(user) = find_locked_user(&core.consensus.local_state(), &secret, to)? else { return Ok(()) };
    if core.first_response(call).await?.is_some() {
        return Ok(());
    }

    let deadline = core.clock.monotonic() + call.time_left(core).saturating_sub(TIME_RESERVED);
    if !user.is_requested {
        let change = RotatorChange::Keep { user: user.name.clone() };
        let body = CommandBody::ChangeRotator {
            account: secret.store.account,
            store: secret.store.id,
            secret: secret.id,
            change,
        };
        // The request id belongs to the move.
        core.propose(&Call { sent: None, ..call.clone() }, principal, body).await?;
    }

    while find_locked_user(&core.consensus.local_state(), &secret, to)?.is_some() {
        if core.clock.monotonic() >= deadline {
            return Err(from_rejection(Reason::UserLocked { user: user.name }.into()));
        }
        core.clock.sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn find_locked_user(state: &State, secret: &ResolvedSecret, to: PointerMove) -> Result<Option<LockedUser>, ApiError> {
    let version = match to {
        PointerMove::Rollback { to } => Some(to),
        PointerMove::Revert if secret.record.candidate.is_none() => secret.record.previous,
        PointerMove::Revert | PointerMove::Promote | PointerMove::DropCandidate => None,
    };
    let Some(version) = version else { return Ok(None) };
    let Some(record) = state.rotator(secret.store.id, secret.id)? else { return Ok(None) };
    let Some(first) = state.secret(secret.store.id, record.secrets[0])? else { return Ok(None) };

    let details = state.rotator_details(&record)?;
    let rules = RotatorRules { record: &record, details: &details, first: &first };
    let owner = record
        .users
        .iter()
        .find(|user| record.secrets.iter().zip(&user.versions).any(|pair| pair == (&secret.id, &version)));
    let locked = owner.filter(|user| rules.may_be_locked(user));
    Ok(locked.map(|user| LockedUser { name: user.name.clone(), is_requested: !rules.is_unused(user) }))
}
