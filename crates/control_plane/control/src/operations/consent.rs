//! Stops a change from the dashboard until its user has seen what it would do. The command is applied to a copy of the
//! newest state, so the question has the warnings of the very change, whichever form has sent it.

use std::sync::Arc;

use state::{Command, CommandBody, Principal, State, StoreEdit, StoreWrite};
use types::join_first;
use wire::{ErrorKind, reason, v1::Warning};

use super::{apps, lists::run_scan, usage, write};
use crate::{
    core::Core,
    error::ApiError,
    request::call::{Call, PlannedCommand},
};

pub(super) const NAMED_MAX: usize = 5;
/// These say what to do next, and are no reason to hold back a revocation.
const SHOWN_AFTERWARDS: [&str; 2] = [reason::ACCESS_REMAINS, reason::REPLY_INCOMPLETE];

/// Fails with `warnings_not_accepted` if the command has a warning that the caller has not accepted.
pub(super) async fn check(
    core: &Core,
    call: &Call,
    principal: Principal,
    mut planned: PlannedCommand,
) -> Result<(), ApiError> {
    // A call without a request id may take several commands, and must not stop between them.
    let (Some(accepted), Some(_)) = (&call.accepted_warnings, &call.sent) else { return Ok(()) };
    forget_comparisons(&mut planned.body);

    let trial = Call { trace: Arc::default(), ..call.clone() };
    // A command that fails is proposed all the same, so that the audit log has it.
    if write::dry_run(core, &trial, &core.newest_state().await?, principal, planned).await.is_err() {
        return Ok(());
    }

    let warnings = std::mem::take(&mut trial.lock_trace().warnings);
    ask(accepted, warnings)
}

/// Fails with `warnings_not_accepted`, unless `accepted` has all of these warnings.
pub(super) fn ask(accepted: &str, mut warnings: Vec<Warning>) -> Result<(), ApiError> {
    warnings.retain(|warning| {
        !SHOWN_AFTERWARDS.contains(&warning.reason.as_str())
            && !accepted.lines().any(|line| line == warning.message || line == warning.reason)
    });
    if warnings.is_empty() {
        return Ok(());
    }

    let lines = Vec::from_iter(warnings.into_iter().map(|warning| warning.message)).join("\n");
    let error = ApiError::new(ErrorKind::Precondition, "nothing was changed, because the change has warnings");
    Err(error.with_reason(reason::WARNINGS_NOT_ACCEPTED).with_argument("warnings", lines))
}

/// A question leaves no trace, so it must not tell whether a value equals the stored one.
fn forget_comparisons(body: &mut CommandBody) {
    if let CommandBody::SetValues { values, .. }
    | CommandBody::SetValuesByPlan { values, .. }
    | CommandBody::WriteSecrets(StoreWrite { values, .. }) = body
    {
        values.iter_mut().for_each(|new| new.same_as = None);
    }
}

/// Lists the warnings that are only worth their cost before a change, because the reply shows the result anyway.
pub(super) async fn list_disruptions(
    before: &State,
    after: &State,
    command: &Command,
) -> Result<Vec<Warning>, ApiError> {
    let body = &command.body;
    let mut warnings = Vec::new();
    if let CommandBody::DeleteApp { consumer } = body
        && matches!(command.principal, Principal::Operator { .. })
        && after.deleted_app(consumer, after.last_time())?.is_some()
        && !apps::may_undelete(after, command.principal, consumer, command.stamp)?
    {
        let message = "you cannot restore this app yourself, because that needs a role in every store that it reads";
        warnings.push(Warning::new(reason::DELETION_IS_PERMANENT, message));
    }
    if let CommandBody::DeleteStore { store, .. } = body
        && after.deleted_store(*store)?.is_none()
    {
        let message = "the store cannot be restored, because it has no secret that would be kept";
        warnings.push(Warning::new(reason::DELETION_IS_PERMANENT, message));
    }
    if !matches!(body, CommandBody::SteerRollout { .. }) {
        warnings.extend(list_ended_rollouts(before, after)?);
    }

    if let CommandBody::ChangeStore { store, edits, .. } = body
        && edits.iter().any(|edit| matches!(edit, StoreEdit::SetScopes(_)))
    {
        let before = before.clone();
        let store = *store;
        let scopes = after.scopes_of_store(store)?;
        let lost = run_scan(move || usage::find_lost_by_store_scopes(&before, store, scopes, false)).await?;
        if lost.count > 0 {
            let uses =
                lost.first.iter().take(NAMED_MAX).map(|used| format!("{} of {}", used.binding, used.consumer_name));
            let names = types::join_first_of(&Vec::from_iter(uses), NAMED_MAX, lost.count as usize);
            warnings.push(Warning::new(reason::ACCESS_LOST, format!("these bindings will no longer work: {names}")));
        }
    }
    Ok(warnings)
}

fn list_ended_rollouts(before: &State, after: &State) -> Result<Vec<Warning>, ApiError> {
    let running = after.list_running_rollouts();
    let mut warnings = Vec::new();
    for (account, id) in before.list_running_rollouts().into_iter().filter(|old| running.binary_search(old).is_err()) {
        let Some(rollout) = before.rollout(account, id)? else { continue };
        let mut names = Vec::new();
        for (secret, _) in rollout.secrets {
            names.extend(before.secret(rollout.store, secret)?.map(|record| record.name.to_string()));
        }
        let message = format!("this ends the rollout of {}", join_first(&names, NAMED_MAX));
        warnings.push(Warning::new(reason::ROLLOUT_ENDS, message));
    }
    Ok(warnings)
}
