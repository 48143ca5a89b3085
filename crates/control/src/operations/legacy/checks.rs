//! Checks that the proposer runs on its own state at feature levels where `apply` does not run them yet.

use state::{Command, Feature, State};
use wire::PublicError;

use crate::{
    core::Core,
    error::{corrupt, from_rejection},
    operations::write::convert_judgement,
};

/// Runs the checks that `apply` lacks at the command's level, and removes modifiers that older nodes cannot decode.
pub(crate) fn check_before_proposing(core: &Core, state: &State, command: &mut Command) -> Result<(), PublicError> {
    if !Feature::Modifiers.is_enabled_at(command.level) && !command.modifiers.is_empty() {
        let preconditions = std::mem::take(&mut command.modifiers);
        convert_judgement(state.rehearse_modified(command.principal, &command.body, &preconditions, core.now()))?;
    }

    // Before workers own their secrets, an upload itself writes those secrets with ordinary commands.
    if Feature::WorkerOwnedSecrets.is_enabled_at(command.level)
        && !Feature::OwnedSecretGuard.is_enabled_at(command.level)
        && let Some(reason) = state.check_own_secret_write(&command.body).map_err(corrupt)?
    {
        return Err(from_rejection(reason.into()));
    }
    Ok(())
}
