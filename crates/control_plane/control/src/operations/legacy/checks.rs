//! At older feature levels, `apply` lacks some checks. The node that proposes a command runs them here instead, on its
//! local state.

use state::{Command, Feature, Halt, PointerMove, Reason, Rejection, State, record::SecretRecord};
use types::Version;

use crate::{
    core::Core,
    error::{ApiError, from_rejection},
};

/// Before [`Feature::Modifiers`], checks the command's preconditions and removes them: older nodes cannot decode them.
pub(crate) fn check_and_strip_preconditions(
    core: &Core,
    state: &State,
    command: &mut Command,
) -> Result<Result<(), Rejection>, Halt> {
    if Feature::Modifiers.is_enabled_at(command.level) || command.modifiers.is_empty() {
        return Ok(Ok(()));
    }

    let preconditions = std::mem::take(&mut command.modifiers);
    state.dry_run_with_modifiers(command.principal, &command.body, &preconditions, core.now())
}

/// Before [`Feature::OwnedSecretGuard`], rejects a direct write to a worker's own secret.
pub(crate) fn reject_own_secret_write(state: &State, command: &Command) -> Result<(), ApiError> {
    // Skip the check below `WorkerOwnedSecrets`, where an upload itself writes per-Worker secrets with ordinary
    // commands.
    if Feature::WorkerOwnedSecrets.is_enabled_at(command.level)
        && !Feature::OwnedSecretGuard.is_enabled_at(command.level)
        && let Some(reason) = state.check_own_secret_write(&command.body)?
    {
        return Err(from_rejection(reason.into()));
    }
    Ok(())
}

/// Checks the candidate below feature level 11. A promotion becomes a move to that version, so that a concurrent write
/// cannot make it promote another.
pub(crate) fn pin_candidate(
    record: &SecretRecord,
    to: PointerMove,
    expected: Version,
) -> Result<PointerMove, ApiError> {
    if record.candidate != Some(expected) {
        return Err(crate::error::from_rejection(
            Reason::CandidateNotExpected { secret: record.name.clone(), expected }.into(),
        ));
    }
    Ok(if to == PointerMove::Promote { PointerMove::Rollback { to: expected } } else { to })
}
