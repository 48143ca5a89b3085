//! Edits of a secret's metadata before [`Feature::SecretEditLists`].
//!
//! The older commands can only replace all scopes. To add or remove some, the leader computes the result from the
//! newest state, and runs its scope edits one at a time. Such an edit can still race with a request that replaces the
//! scopes at another node, or that changes the store's scopes.

use state::{CommandBody, Feature, ReminderEdit, SecretEdit, State};
use tokio::sync::SemaphorePermit;
use types::NodeId;
use wire::ErrorKind;

use super::scopes::scopes_for_level;
use crate::{
    api::call::Call,
    core::Core,
    error::{ApiError, IntoApi},
    operations::{resolve::ResolvedSecret, write::convert_check_result},
};

fn has_edit_lists(state: &State) -> Result<bool, ApiError> {
    state.supports(Feature::SecretEditLists).into_api()
}

/// Returns the leader if this edit must be forwarded to it to compute the new scopes. Returns `None` on the leader
/// itself.
pub(crate) async fn find_leader_to_forward_to(
    core: &Core,
    call: &Call,
    edits: &[SecretEdit],
) -> Result<Option<NodeId>, ApiError> {
    if !edits.iter().any(depends_on_scopes) || call.handed_over || has_edit_lists(&core.consensus.local_state())? {
        return Ok(None);
    }
    Ok(core.leader().await.filter(|leader| *leader != core.node))
}

/// Translates a list of edits into a command that has one field for each option.
pub(crate) fn make_command(
    state: &State,
    found: &ResolvedSecret,
    edits: &[SecretEdit],
) -> Result<CommandBody, ApiError> {
    let account = found.store.account;
    let store = found.store.id;
    let secret = found.id;

    let mut scopes = None;
    let mut comment = None;
    let mut reminder = ReminderEdit::default();
    for edit in edits {
        match edit {
            SecretEdit::SetScopes(new) => scopes = Some(*new),
            SecretEdit::AddScopes(_)
            | SecretEdit::RemoveScopes(_)
            | SecretEdit::SetPlanExempt(_)
            | SecretEdit::MarkJsonObject { .. }
            | SecretEdit::UnmarkJsonObject => {}
            SecretEdit::SetComment(new) => comment = Some(new.clone()),
            SecretEdit::SetExpiry(new) => reminder.expires = Some(*new),
            SecretEdit::SetRotation(new) => reminder.rotate_every_ms = Some(*new),
        }
    }

    if edits.iter().any(depends_on_scopes) {
        scopes = Some(convert_check_result(state.scopes_after(secret, &found.record, edits))?);
    }
    let scopes = scopes.map(|scopes| scopes_for_level(state, scopes)).transpose()?;

    Ok(if reminder == ReminderEdit::default() {
        CommandBody::EditSecret { account, store, secret, scopes, comment }
    } else {
        CommandBody::EditWithReminder { account, store, secret, scopes, comment, reminder }
    })
}

const fn depends_on_scopes(edit: &SecretEdit) -> bool {
    matches!(edit, SecretEdit::AddScopes(_) | SecretEdit::RemoveScopes(_))
}

/// Below feature level 8, waits until no other edit of scopes is under way at this node, and until the node has the
/// newest state. Keep the permit until the command is applied.
pub(crate) async fn acquire_scope_edit_permit<'a>(
    core: &'a Core,
    call: &Call,
    edits: &[SecretEdit],
) -> Result<Option<SemaphorePermit<'a>>, ApiError> {
    let changes_scopes = edits.iter().any(|edit| depends_on_scopes(edit) || matches!(edit, SecretEdit::SetScopes(_)));
    if !changes_scopes || has_edit_lists(&core.consensus.local_state())? {
        return Ok(None);
    }

    // Keep unauthenticated callers out of the queue.
    core.find(call, |_, _| Ok(())).await?;

    let permit =
        seams::timeout(&*core.clock, call.time_left(core), core.scope_edits.acquire()).await.and_then(Result::ok);
    let permit = permit.ok_or_else(|| {
        ApiError::new(ErrorKind::Unavailable, "timed out waiting for other scope edits, so nothing was changed")
    })?;

    core.identify_on_newest(call).await?;
    Ok(Some(permit))
}
