//! Edits the scopes, comment and reminder of a secret.
//!
//! The edits go into the log as they are, and `apply` adds and removes scopes.

use std::{collections::BTreeSet, sync::Arc};

use state::{CommandBody, CommandKind, Feature, Modifier, Principal, Reminder, SecretEdit, State, limits::ITEMS_MAX};
use types::{ScopeSet, SecretScopes, UnixMillis, Version};
use wire::{
    ErrorKind, parse,
    parse::{FieldError, SecretTarget},
    v1,
    v1::secret_edit::Edit,
};

use super::{fields, find_writable_secret};
use crate::{
    api::{
        call::Call,
        caller::Caller,
        operation::{KeyUse, Need, Operation},
    },
    cluster::hand_over::hand_to_leader,
    core::Core,
    error::{ApiError, IntoApi},
    operations::{
        legacy, outcome,
        resolve::{ResolvedSecret, parse_required},
        write::{commit, require_feature},
    },
};

pub(crate) static EDIT: Operation<v1::EditSecretRequest, v1::EditSecretReply> =
    Operation::change("secrets.edit", Need::Of(CommandKind::EditSecret.right()), &edit);

async fn edit(core: Arc<Core>, call: Call, message: v1::EditSecretRequest) -> Result<v1::EditSecretReply, ApiError> {
    let call = call.with_etags([&message.etag]);
    let message = v1::ChangeSecretRequest::from(message);
    commit_edits(&core, &call, &parse_required("secret", message.secret)?, &parse_edits(message.edits)?).await
}

pub(crate) static CHANGE: Operation<v1::ChangeSecretRequest, v1::EditSecretReply> =
    Operation::change("secrets.change", Need::Of(CommandKind::ChangeSecret.right()), &change)
        .with_keys(|message| choose_key_use(&message.edits));

async fn change(
    core: Arc<Core>,
    call: Call,
    message: v1::ChangeSecretRequest,
) -> Result<v1::EditSecretReply, ApiError> {
    let call = call.with_etags([&message.etag]);
    let target = parse_required("secret", message.secret.clone())?;
    let edits = parse_edits(message.edits.clone())?;

    if let Some(leader) = legacy::secret_edits::find_leader_to_forward_to(&core, &call, &edits).await? {
        // Include the request id, so that the leader can recognise a retry.
        let request_id = call.sent.as_ref().map(|sent| sent.id.to_string()).unwrap_or_default();
        return hand_to_leader(&core, &call, leader, CHANGE.name(), v1::ChangeSecretRequest { request_id, ..message })
            .await;
    }

    commit_edits(&core, &call, &target, &edits).await
}

pub(crate) static CHANGE_AS_PREVIEWED: Operation<v1::ChangeAsPreviewedRequest, v1::EditSecretReply> =
    Operation::change("secrets.change_as_previewed", Need::Of(CommandKind::ChangeSecret.right()), &change_as_previewed)
        .with_keys(|message| choose_key_use(&message.edits));

/// Marking a secret as a JSON object decrypts its values.
fn choose_key_use(edits: &[v1::SecretEdit]) -> KeyUse {
    let marks = edits.iter().any(|edit| edit.edit == Some(Edit::JsonObject(true)));
    if marks { KeyUse::COPIES_VALUE } else { KeyUse::default() }
}

async fn change_as_previewed(
    core: Arc<Core>,
    call: Call,
    message: v1::ChangeAsPreviewedRequest,
) -> Result<v1::EditSecretReply, ApiError> {
    let call = call.with_etags([&message.etag]);
    let target = parse_required("secret", message.secret)?;
    let edits = parse_edits(message.edits)?;
    if !core.read(&call, |state, _| state.supports(Feature::SecretEditLists).into_api()).await? {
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
) -> Result<v1::EditSecretReply, ApiError> {
    let find = |state: &State, caller: &Caller| find_writable_secret(state, caller, target);
    let _permit = legacy::secret_edits::acquire_scope_edit_permit(core, call, edits).await?;
    let plan = |state: &State, _: Principal, secret: &ResolvedSecret| {
        let mut edits = edits.to_vec();
        if let Some(last) = edits.extract_if(.., |edit| edit.is_about_json()).last() {
            require_feature(state, Feature::JsonObjects, "marking a secret as a JSON object")?;
            edits.push(if last == SecretEdit::UnmarkJsonObject {
                last
            } else {
                fields::plan_mark(core, state, secret)?
            });
        }
        make_command(state, secret, &edits)
    };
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
    messages.into_iter().map(parse_edit).collect()
}

fn parse_edit(message: v1::SecretEdit) -> Result<SecretEdit, FieldError> {
    Ok(match message.edit {
        Some(Edit::Scopes(list)) => SecretEdit::SetScopes(parse::scopes("scopes", &list.scopes)?),
        Some(Edit::AddScopes(list)) => SecretEdit::AddScopes(parse_non_empty_scopes("add_scopes.scopes", &list)?),
        Some(Edit::RemoveScopes(list)) => {
            SecretEdit::RemoveScopes(parse_non_empty_scopes("remove_scopes.scopes", &list)?)
        }
        Some(Edit::PlanExempt(is_exempt)) => SecretEdit::SetPlanExempt(is_exempt),
        // `commit_edits` fills this in, once it has found the secret.
        Some(Edit::JsonObject(true)) => {
            SecretEdit::MarkJsonObject { checked: Version::default(), non_objects: BTreeSet::new() }
        }
        Some(Edit::JsonObject(false)) => SecretEdit::UnmarkJsonObject,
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
}

fn parse_non_empty_scopes(field: &str, list: &v1::ScopeList) -> Result<ScopeSet, FieldError> {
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

/// Builds the command for the cluster's feature level.
pub(super) fn make_command(
    state: &State,
    found: &ResolvedSecret,
    edits: &[SecretEdit],
) -> Result<CommandBody, ApiError> {
    if edits.iter().any(|edit| matches!(edit, SecretEdit::SetPlanExempt(_))) {
        require_feature(state, Feature::PlanExemptions, "exempting a secret from the default plan")?;
    }
    if !state.supports(Feature::SecretEditLists)? {
        return legacy::secret_edits::make_command(state, found, edits);
    }

    Ok(CommandBody::ChangeSecret {
        account: found.store.account,
        store: found.store.id,
        secret: found.id,
        edits: edits.to_vec(),
    })
}
