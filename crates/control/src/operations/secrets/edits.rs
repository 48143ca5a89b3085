//! Edits the scopes, comment and reminder of a secret.
//!
//! From feature level 8 on, the edits go into the log as they are, and `apply` adds and removes scopes. Below it, a
//! command can only replace all scopes. The leader then computes them from the newest state, and lets none of its other
//! edits of scopes in between. It cannot hold back a request that replaces the scopes at another node, or one that
//! changes the store's scopes.

use std::sync::Arc;

use state::{
    CommandBody, CommandKind, Feature, Modifier, Principal, Reminder, ReminderEdit, SecretEdit, State,
    limits::ITEMS_MAX,
};
use tokio::sync::SemaphorePermit;
use types::{ScopeSet, SecretScopes, UnixMillis};
use wire::{
    ErrorKind, PublicError, parse,
    parse::{FieldError, SecretTarget},
    v1,
    v1::secret_edit::Edit,
};

use super::{changeable_secret, scopes_for_level};
use crate::{
    api::{
        call::Call,
        caller::Caller,
        operation::{Need, Operation},
    },
    cluster::hand_over::hand_to_leader,
    core::Core,
    error::corrupt,
    operations::{
        outcome,
        resolve::{ResolvedSecret, parse_required},
        write::{commit, convert_judgement, require_feature},
    },
};

pub(crate) static EDIT: Operation<v1::EditSecretRequest, v1::EditSecretReply> =
    Operation::change("secrets.edit", Need::Of(CommandKind::EditSecret.right()), &edit);

async fn edit(core: Arc<Core>, call: Call, message: v1::EditSecretRequest) -> Result<v1::EditSecretReply, PublicError> {
    let message = v1::ChangeSecretRequest::from(message);
    commit_edits(&core, &call, &parse_required("secret", message.secret)?, &parse_edits(message.edits)?).await
}

pub(crate) static CHANGE: Operation<v1::ChangeSecretRequest, v1::EditSecretReply> =
    Operation::change("secrets.change", Need::Of(CommandKind::ChangeSecret.right()), &change).open_to_hand_over();

async fn change(
    core: Arc<Core>,
    call: Call,
    message: v1::ChangeSecretRequest,
) -> Result<v1::EditSecretReply, PublicError> {
    let target = parse_required("secret", message.secret.clone())?;
    let edits = parse_edits(message.edits.clone())?;
    if edits.iter().any(depends_on_scopes)
        && !call.handed_over
        && !has_edit_lists(&core.consensus.local_state())?
        && let Some(leader) = core.leader().await.filter(|leader| *leader != core.node)
    {
        // Send the id along, so that the leader recognises a retry.
        let request_id = call.sent.as_ref().map(|sent| sent.id.to_string()).unwrap_or_default();
        return hand_to_leader(&core, &call, leader, CHANGE.name(), v1::ChangeSecretRequest { request_id, ..message })
            .await;
    }
    commit_edits(&core, &call, &target, &edits).await
}

pub(crate) static CHANGE_AS_PREVIEWED: Operation<v1::ChangeAsPreviewedRequest, v1::EditSecretReply> =
    Operation::change("secrets.change_as_previewed", Need::Of(CommandKind::ChangeSecret.right()), &change_as_previewed);

async fn change_as_previewed(
    core: Arc<Core>,
    call: Call,
    message: v1::ChangeAsPreviewedRequest,
) -> Result<v1::EditSecretReply, PublicError> {
    let target = parse_required("secret", message.secret)?;
    let edits = parse_edits(message.edits)?;
    if !core.read(&call, |state, _| has_edit_lists(state)).await? {
        return Err(crate::error::level_needed(ErrorKind::Level, "a previewed change", Feature::SecretEditLists));
    }
    let call = call.with_modifier(Modifier::ExpectLostAccess(message.tag));
    commit_edits(&core, &call, &target, &edits).await
}

async fn commit_edits(
    core: &Core,
    call: &Call,
    target: &SecretTarget,
    edits: &[SecretEdit],
) -> Result<v1::EditSecretReply, PublicError> {
    let find = |state: &State, caller: &Caller| changeable_secret(state, caller, target);
    let _turn = wait_for_turn(core, call, edits).await?;
    let plan = |state: &State, _: Principal, secret: &ResolvedSecret| make_command(state, secret, edits);
    let (secret, reply) = commit(core, call, find, plan).await?;
    let secret = outcome::show_secret(core, call, &reply, secret.map(|secret| (secret.store.id, secret.id)), None)?;
    Ok(v1::EditSecretReply { secret, receipt: Some(reply.position.into()) })
}

pub(crate) fn parse_edits(messages: Vec<v1::SecretEdit>) -> Result<Vec<SecretEdit>, FieldError> {
    if messages.len() > ITEMS_MAX {
        return Err(FieldError::too_large(
            "edits",
            format_args!("has {} entries; the limit per request is {ITEMS_MAX}", messages.len()),
        ));
    }
    let parse = |message: v1::SecretEdit| {
        Ok(match message.edit {
            Some(Edit::Scopes(list)) => SecretEdit::SetScopes(parse::scopes("scopes", &list.scopes)?),
            Some(Edit::AddScopes(list)) => SecretEdit::AddScopes(parse_some_scopes("add_scopes.scopes", &list)?),
            Some(Edit::RemoveScopes(list)) => {
                SecretEdit::RemoveScopes(parse_some_scopes("remove_scopes.scopes", &list)?)
            }
            Some(Edit::PlanExempt(is_exempt)) => SecretEdit::SetPlanExempt(is_exempt),
            Some(Edit::Comment(text)) => SecretEdit::SetComment(parse::name("comment", text)?),
            Some(Edit::ExpiresMs(ms)) => SecretEdit::SetExpiry(unless_zero(ms).map(UnixMillis::new)),
            Some(Edit::RotateEveryMs(ms)) => SecretEdit::SetRotation(unless_zero(ms)),
            None => {
                return Err(FieldError::new(
                    "edits",
                    "has an edit that is empty or unsupported by this control node's version",
                ));
            }
        })
    };
    messages.into_iter().map(parse).collect()
}

fn parse_some_scopes(field: &str, list: &v1::ScopeList) -> Result<ScopeSet, FieldError> {
    match parse::scopes(field, &list.scopes)? {
        SecretScopes::Own(scopes) if !scopes.is_empty() => Ok(scopes),
        _ => Err(FieldError::new(field, "cannot be empty, `none` or `store` here: these can only replace all scopes")),
    }
}

/// Converts the reminder for new secrets.
pub(super) fn parse_reminder(message: Option<v1::Reminder>) -> Reminder {
    let v1::Reminder { expires_ms, rotate_every_ms } = message.unwrap_or_default();
    Reminder { expires: unless_zero(expires_ms).map(UnixMillis::new), rotate_every_ms: unless_zero(rotate_every_ms) }
}

fn unless_zero(ms: u64) -> Option<u64> {
    (ms > 0).then_some(ms)
}

fn has_edit_lists(state: &State) -> Result<bool, PublicError> {
    state.supports(Feature::SecretEditLists).map_err(corrupt)
}

/// Makes the command for the cluster's feature level.
pub(super) fn make_command(
    state: &State,
    found: &ResolvedSecret,
    edits: &[SecretEdit],
) -> Result<CommandBody, PublicError> {
    let account = found.store.account;
    let store = found.store.id;
    let secret = found.id;
    if edits.iter().any(|edit| matches!(edit, SecretEdit::SetPlanExempt(_))) {
        require_feature(state, Feature::PlanExemptions, "exempting a secret from the default plan")?;
    }
    if has_edit_lists(state)? {
        return Ok(CommandBody::ChangeSecret { account, store, secret, edits: edits.to_vec() });
    }
    let mut scopes = None;
    let mut comment = None;
    let mut reminder = ReminderEdit::default();
    for edit in edits {
        match edit {
            SecretEdit::SetScopes(new) => scopes = Some(*new),
            SecretEdit::AddScopes(_) | SecretEdit::RemoveScopes(_) | SecretEdit::SetPlanExempt(_) => {}
            SecretEdit::SetComment(new) => comment = Some(new.clone()),
            SecretEdit::SetExpiry(new) => reminder.expires = Some(*new),
            SecretEdit::SetRotation(new) => reminder.rotate_every_ms = Some(*new),
        }
    }
    if edits.iter().any(depends_on_scopes) {
        scopes = Some(convert_judgement(state.scopes_after(secret, &found.record, edits))?);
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
pub(super) async fn wait_for_turn<'a>(
    core: &'a Core,
    call: &Call,
    edits: &[SecretEdit],
) -> Result<Option<SemaphorePermit<'a>>, PublicError> {
    let changes_scopes = edits.iter().any(|edit| depends_on_scopes(edit) || matches!(edit, SecretEdit::SetScopes(_)));
    if !changes_scopes || has_edit_lists(&core.consensus.local_state())? {
        return Ok(None);
    }
    // Strangers must not get into the queue.
    core.find(call, |_, _| Ok(())).await?;
    let turn =
        seams::timeout(&*core.clock, call.time_left(core), core.scope_edits.acquire()).await.and_then(Result::ok);
    let turn = turn.ok_or_else(|| {
        PublicError::new(ErrorKind::Unavailable, "timed out waiting for other scope edits, so nothing was changed")
    })?;
    core.identify_on_newest(call).await?;
    Ok(Some(turn))
}
