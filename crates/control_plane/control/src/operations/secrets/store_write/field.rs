//! Changes one field of a secret that is marked as a JSON object. The node decrypts the value, changes the field, and
//! seals the result as a new version.
//!
//! **Invariants**
//! 1. The response does not depend on the old fields, unless the result is too large. Every write creates a version.
//! 2. The result has no writer (see `value_ids.rs`). A writer could test guesses of the fields that it did not write.
//!
//! **Concurrency**: `apply` rejects a result whose base is outdated, and the write is then planned again. To keep that
//! rare, field writes go to the leader, which runs those of one secret in turn.

use import_file::fields::Fields;
use state::{Modifier, Principal, State};
use tokio::sync::SemaphorePermit;
use types::{SecretId, StoreId, Version};
use wire::{ErrorKind, parse::FieldError, v1};
use zeroize::Zeroizing;

use super::{WRITE, request::Request, resolve::Update};
use crate::{
    cluster::hand_over::hand_to_leader,
    core::Core,
    error::{ApiError, broken, convert_check_result, internal},
    keys,
    operations::secrets::sealing::RequestedValue,
    request::{
        call::{Call, PlannedCommand},
        resolve::ResolvedStore,
    },
};

const NAME_BYTES_MAX: usize = 255;

pub(super) type Turn<'a> = SemaphorePermit<'a>;

pub(super) async fn commit_in_turn(
    core: &Core,
    call: &Call,
    request: &Request,
    message: v1::WriteSecretsRequest,
) -> Result<v1::WriteSecretsReply, ApiError> {
    // Only an authorized write joins a queue. `commit` rejects any other, or recognises it as a retry.
    let mut turn = None;
    if let Ok(resolved) = core.read(call, |state, caller| request.resolve(core, state, caller)).await
        && let Some(update) = resolved.updates.first()
    {
        if let Some(reply) = forward_to_leader(core, call, message).await? {
            return Ok(reply);
        }
        turn = Some(wait_for_turn(core, call, update.found.id).await?);
    }
    request.commit(core, call, turn).await
}

async fn wait_for_turn<'a>(core: &'a Core, call: &Call, secret: SecretId) -> Result<Turn<'a>, ApiError> {
    let queue = &core.field_queues[usize::from(secret.as_bytes()[0]) % core.field_queues.len()];
    match seams::timeout(&*core.clock, call.time_left(core), queue.acquire()).await {
        Some(Ok(permit)) => Ok(permit),
        _ => Err(ApiError::new(ErrorKind::Busy, "timed out waiting for other field writes, so nothing was changed")),
    }
}

/// Returns `None` if this node must run the write itself: it is the leader, or the leader is unreachable, locked or too old.
async fn forward_to_leader(
    core: &Core,
    call: &Call,
    message: v1::WriteSecretsRequest,
) -> Result<Option<v1::WriteSecretsReply>, ApiError> {
    let leader = match core.leader().await {
        Some(leader) if leader != core.node && !call.handed_over => leader,
        _ => return Ok(None),
    };

    // Include the request id, so that the leader can recognise a retry.
    let request_id = call.sent.as_ref().map(|sent| sent.id.to_string()).unwrap_or_default();
    match hand_to_leader(core, call, leader, WRITE.name(), v1::WriteSecretsRequest { request_id, ..message }).await {
        Err(error) if matches!(error.kind, ErrorKind::Locked | ErrorKind::Unavailable | ErrorKind::Unsupported) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

pub(super) struct FieldEdit {
    name: String,
    removes: bool,
}

impl FieldEdit {
    pub(super) fn parse(name: Option<String>, removes: bool, text: &[u8]) -> Result<Option<Self>, FieldError> {
        let Some(name) = name else { return if removes { Err(FieldError::missing("field")) } else { Ok(None) } };

        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            return Err(FieldError::new("field", format!("must have 1 to {NAME_BYTES_MAX} bytes")));
        }
        if removes && !text.is_empty() {
            return Err(FieldError::new("value", "must be empty when the field is removed"));
        }
        if std::str::from_utf8(text).is_err() {
            return Err(FieldError::new("value", "is not UTF-8 text: encode a binary field, such as in Base64"));
        }
        Ok(Some(Self { name, removes }))
    }

    /// `plan_value` builds the command that writes a whole value.
    pub(super) fn plan(
        &self,
        core: &Core,
        state: &State,
        caller: Principal,
        store: &ResolvedStore,
        update: &Update<'_>,
        plan_value: impl Fn(&RequestedValue) -> Result<PlannedCommand, ApiError>,
    ) -> Result<PlannedCommand, ApiError> {
        let (base, merged) = self.merge(core, state, store.id, update)?;
        let plan_merged = |value| {
            let mut planned = plan_value(&RequestedValue { value, ..update.put.new.clone() })?;
            planned.modifiers.push(Modifier::MergedFrom(base));
            Ok::<_, ApiError>(planned)
        };

        let max = state.quota(store.account)?.value_bytes as usize;
        if merged.len() <= max {
            return plan_merged(merged);
        }

        // Report any other problem first. Otherwise writes that are certain to fail would measure the other fields
        // without ever creating a version. Leave out the exact size, too.
        let PlannedCommand { body, modifiers } = plan_merged(Zeroizing::new(b"{}".to_vec()))?;
        convert_check_result(state.dry_run_with_modifiers(caller, &body, &modifiers, core.now()))?;
        Err(FieldError::too_large("value", format_args!("would make the secret exceed {max} bytes")).into())
    }

    /// Returns the version that the write replaces, and that version's value with the field changed.
    fn merge(
        &self,
        core: &Core,
        state: &State,
        store: StoreId,
        update: &Update<'_>,
    ) -> Result<(Version, Zeroizing<Vec<u8>>), ApiError> {
        let secret = update.found.id;
        let record = state.secret(store, secret)?.ok_or_else(|| broken("the secret to change is missing"))?;
        let base = state.staged(secret)?.map_or(record.current, |staged| staged.version);
        let entry = record.inline_entry(base).ok_or_else(|| broken("the version to change is missing"))?;
        let old = keys::open_value(core, state, secret, &record, entry)?;

        let text = std::str::from_utf8(&update.put.new.value)
            .map_err(|error| internal("a field's checked value is not UTF-8", &error))?;
        let fields = Fields::parse(old.expose())
            .map_err(|error| internal("a value that is marked as a JSON object is none", &error))?;
        Ok((base, fields.encode_with(&self.name, if self.removes { None } else { Some(text) })))
    }
}
