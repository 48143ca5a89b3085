//! Edits the scopes, comment and reminder of a secret.
//!
//! The edits go into the log as they are, and `apply` adds and removes scopes.

use std::{collections::BTreeSet, sync::Arc};

use import_file::fields::Fields;
use state::{CommandBody, CommandKind, Modifier, Principal, Reminder, SecretEdit, State, limits::ITEMS_MAX};
use types::{ScopeSet, SecretScopes, UnixMillis, Version};
use wire::{
    parse,
    parse::{FieldError, SecretTarget},
    v1,
    v1::secret_edit::Edit,
};

use super::find_writable_secret;
use crate::{
    core::Core,
    error::ApiError,
    keys,
    operations::{
        operation::{KeyUse, Need, Operation},
        outcome,
        write::commit,
    },
    request::{
        call::Call,
        caller::Caller,
        resolve::{ResolvedSecret, parse_required},
    },
};

pub(crate) static CHANGE: Operation<v1::ChangeSecretRequest, v1::EditSecretReply> =
    Operation::change("secrets.change", Need::Of(CommandKind::ChangeSecret.right()), &change)
        .with_keys(|message| choose_key_use(&message.edits));

/// Marking a secret as a JSON object decrypts its values.
fn choose_key_use(edits: &[v1::SecretEdit]) -> KeyUse {
    let marks = edits.iter().any(|edit| edit.edit == Some(Edit::JsonObject(true)));
    if marks { KeyUse::COPIES_VALUE } else { KeyUse::default() }
}

async fn change(
    core: Arc<Core>,
    call: Call,
    message: v1::ChangeSecretRequest,
) -> Result<v1::EditSecretReply, ApiError> {
    let mut call = call.with_etags([&message.etag]);
    if let Some(tag) = message.lost_access_tag {
        call = call.with_modifier(Modifier::ExpectLostAccess(tag));
    }
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let edits = parse_edits(message.edits)?;

    let find = |state: &State, caller: &Caller| find_writable_secret(state, caller, &target);
    let plan = |state: &State, _: Principal, secret: &ResolvedSecret| {
        let mut edits = edits.clone();
        match edits.extract_if(.., |edit| edit.is_about_json()).last() {
            Some(SecretEdit::UnmarkJsonObject) => edits.push(SecretEdit::UnmarkJsonObject),
            Some(_) => edits.push(plan_mark(&core, state, secret)?),
            None => {}
        }
        Ok(CommandBody::ChangeSecret {
            account: secret.store.account,
            store: secret.store.id,
            secret: secret.id,
            edits,
        })
    };
    let (secret, reply) = commit(&core, &call, find, plan).await?;

    let secret = outcome::show_secret(&core, &call, &reply, secret.map(|secret| (secret.store.id, secret.id)), None)?;
    Ok(v1::EditSecretReply { secret, receipt: Some(reply.position.into()), ..Default::default() })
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
        // `change` fills this in, once it has found the secret.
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

/// Decrypts every version of a secret, and returns the edit that marks it as a JSON object.
fn plan_mark(core: &Core, state: &State, secret: &ResolvedSecret) -> Result<SecretEdit, ApiError> {
    let mut non_objects = BTreeSet::new();
    for entry in state.versions(secret.id, &secret.record)? {
        let value = keys::open_value(core, state, secret.id, &secret.record, &entry)?;
        if Fields::parse(value.expose()).is_err() {
            non_objects.insert(entry.version);
        }
    }
    Ok(SecretEdit::MarkJsonObject { checked: secret.record.newest, non_objects })
}
