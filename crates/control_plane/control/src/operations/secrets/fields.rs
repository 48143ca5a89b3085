//! Changes one field of a secret that is marked as a JSON object. The node decrypts the value, changes the field, and
//! seals the result as a new version.
//!
//! **Invariants**
//! 1. The response does not depend on the old fields, unless the result is too large. Every write creates a version.
//! 2. The result has no writer (see `value_ids.rs`). A writer could test guesses of the fields that it did not write.
//!
//! **Concurrency**: `apply` rejects a result whose base is outdated, and the write is then planned again. To keep that
//! rare, field writes go to the leader, which runs those of one secret in turn.

use std::{collections::BTreeSet, sync::Arc};

use import_file::fields::Fields;
use state::{
    CommandKind, Feature, Modifier, NewIngredient, Principal, Reason, SecretEdit, Stage, State, record::VersionRef,
};
use tokio::sync::SemaphorePermit;
use types::{SecretId, Version};
use wire::{ErrorKind, parse, parse::FieldError, v1};
use zeroize::Zeroizing;

use super::{ValueTarget, ValueWrite, find_writable_secret, ingredients};
use crate::{
    api::{
        call::{Call, PlannedCommand},
        caller::Caller,
        operation::{KeyUse, Need, Operation},
    },
    cluster::hand_over::hand_to_leader,
    core::Core,
    error::{ApiError, broken, from_rejection, internal},
    keys,
    operations::{
        resolve::ResolvedSecret,
        write::{commit_confirmed, convert_check_result, require_feature},
    },
};

const NAME_BYTES_MAX: usize = 255;

pub(crate) static SET_FIELD: Operation<v1::SetFieldRequest, v1::SetValueReply> =
    Operation::change("secrets.set_field", Need::Of(CommandKind::SetValue.right()), &set_field)
        .with_keys(|_| KeyUse::SEALS_VALUE);

async fn set_field(core: Arc<Core>, call: Call, message: v1::SetFieldRequest) -> Result<v1::SetValueReply, ApiError> {
    let call = call.with_etags(message.write.iter().map(|write| &write.etag));
    let request = FieldWrite::parse(message.clone())?;
    let find = |state: &State, caller: &Caller| request.find_target(state, caller);

    // Only an authorized write joins a queue. `commit_confirmed` rejects any other, or recognises it as a retry.
    let mut _turn = None;
    if let Ok(target) = core.read(&call, find).await {
        if let Some(reply) = forward_to_leader(&core, &call, message).await? {
            return Ok(reply);
        }
        _turn = Some(wait_for_turn(&core, &call, target.secret.id).await?);
    }

    let plan = |state: &State, principal: Principal, target: &ValueTarget| {
        request.plan(&core, &call, state, principal, target)
    };
    let (target, reply) = commit_confirmed(&core, &call, find, |_| true, plan).await?;
    request.write.build_response(&core, &call, target, &reply)
}

async fn wait_for_turn<'a>(core: &'a Core, call: &Call, secret: SecretId) -> Result<SemaphorePermit<'a>, ApiError> {
    let queue = &core.field_queues[usize::from(secret.as_bytes()[0]) % core.field_queues.len()];
    match seams::timeout(&*core.clock, call.time_left(core), queue.acquire()).await {
        Some(Ok(permit)) => Ok(permit),
        _ => Err(ApiError::new(ErrorKind::Busy, "timed out waiting for other field writes, so nothing was changed")),
    }
}

/// Returns `None` if this node must run the write itself: it is the leader, or the leader is unreachable or locked.
async fn forward_to_leader(
    core: &Core,
    call: &Call,
    message: v1::SetFieldRequest,
) -> Result<Option<v1::SetValueReply>, ApiError> {
    let leader = match core.leader().await {
        Some(leader) if leader != core.node && !call.handed_over => leader,
        _ => return Ok(None),
    };

    // Include the request id, so that the leader can recognise a retry.
    let request_id = call.sent.as_ref().map(|sent| sent.id.to_string()).unwrap_or_default();
    match hand_to_leader(core, call, leader, SET_FIELD.name(), v1::SetFieldRequest { request_id, ..message }).await {
        Err(error) if matches!(error.kind, ErrorKind::Locked | ErrorKind::Unavailable) => Ok(None),
        result => result.map(Some),
    }
}

struct FieldWrite {
    /// Its value is the field's new text.
    write: ValueWrite,
    field: String,
    remove: bool,
}

impl FieldWrite {
    fn parse(message: v1::SetFieldRequest) -> Result<Self, ApiError> {
        let v1::SetFieldRequest { write, field, remove, .. } = message;
        let mut write = parse::required("write", write)?;
        write.allow_empty |= remove;
        let write = ValueWrite::parse(write)?;

        if field.is_empty() || field.len() > NAME_BYTES_MAX {
            return Err(FieldError::new("field", format!("must have 1 to {NAME_BYTES_MAX} bytes")).into());
        }
        if write.stage == Stage::Candidate {
            return Err(FieldError::new("stage", "cannot be STAGE_CANDIDATE for a field: use a rollout plan").into());
        }
        if remove && !write.value.is_empty() {
            return Err(FieldError::new("value", "must be empty when the field is removed").into());
        }
        if std::str::from_utf8(&write.value).is_err() {
            return Err(FieldError::new("value", "is not UTF-8 text: encode a binary field, such as in Base64").into());
        }
        Ok(Self { write, field, remove })
    }

    fn find_target(&self, state: &State, caller: &Caller) -> Result<ValueTarget, ApiError> {
        let secret = find_writable_secret(state, caller, &self.write.secret)?;
        require_feature(state, Feature::JsonObjects, "changing a field")?;

        // The other fields still contain what they did.
        let parts = ingredients::list_present(state, secret.id, &secret.record).into_iter();
        let keep = |VersionRef { store, secret, version }| NewIngredient { store, secret, version: Some(version) };
        let is_json_object = state.is_json_object(secret.store.id, secret.id);
        Ok(ValueTarget { is_json_object, secret, same_as: None, kept: parts.map(keep).collect() })
    }

    fn plan(
        &self,
        core: &Core,
        call: &Call,
        state: &State,
        caller: Principal,
        target: &ValueTarget,
    ) -> Result<PlannedCommand, ApiError> {
        let (base, merged) = self.merge(core, state, &target.secret)?;
        let plan_value = |value: &[u8]| {
            let mut planned = self.write.plan(core, state, Principal::System, target, value)?;
            planned.modifiers.push(Modifier::MergedFrom(base));
            Ok::<_, ApiError>(planned)
        };

        let max = state.quota(target.secret.store.account)?.value_bytes as usize;
        if merged.len() <= max {
            return plan_value(&merged);
        }

        // Report any other problem first. Otherwise writes that are certain to fail would measure the other fields
        // without ever creating a version. Leave out the exact size, too.
        let PlannedCommand { body, modifiers } = plan_value(b"{}")?;
        let modifiers = [call.modifiers.clone(), modifiers].concat();
        convert_check_result(state.dry_run_with_modifiers(caller, &body, &modifiers, core.now()))?;
        Err(FieldError::too_large("value", format_args!("would make the secret exceed {max} bytes")).into())
    }

    /// Returns the version that the write replaces, and that version's value with the field changed.
    fn merge(
        &self,
        core: &Core,
        state: &State,
        secret: &ResolvedSecret,
    ) -> Result<(Version, Zeroizing<Vec<u8>>), ApiError> {
        if !state.is_json_object(secret.store.id, secret.id) {
            return Err(from_rejection(Reason::SecretNotJsonObject { secret: secret.record.name.clone() }.into()));
        }

        let base = state.staged(secret.id)?.map_or(secret.record.current, |staged| staged.version);
        let entry = secret.record.version(base).ok_or_else(|| broken("the version to change is missing"))?;
        let old = keys::open_value(core, state, secret.id, &secret.record, entry.value_id)?;

        let text = std::str::from_utf8(&self.write.value)
            .map_err(|error| internal("a field's checked value is not UTF-8", &error))?;
        let fields = Fields::parse(old.expose())
            .map_err(|error| internal("a value that is marked as a JSON object is none", &error))?;
        Ok((base, fields.encode_with(&self.field, if self.remove { None } else { Some(text) })))
    }
}

/// Decrypts every version of a secret, and returns the edit that marks it as a JSON object.
pub(super) fn plan_mark(core: &Core, state: &State, secret: &ResolvedSecret) -> Result<SecretEdit, ApiError> {
    let mut non_objects = BTreeSet::new();
    for entry in &secret.record.versions {
        let value = keys::open_value(core, state, secret.id, &secret.record, entry.value_id)?;
        if Fields::parse(value.expose()).is_err() {
            non_objects.insert(entry.version);
        }
    }
    Ok(SecretEdit::MarkJsonObject { checked: secret.record.newest, non_objects })
}
