//! The atomic write for a store: puts and deletions by name, each with an optional precondition.
//!
//! The names are resolved here, so that a misspelt one stays out of the log, and an error can list every failing item.
//! `apply` checks the etags again, and has the write planned again if a name has changed its meaning.
//!
//! **Invariant**: whether a write fails, and how, does not depend on the stored values that the caller may not read. A
//! wrong guess therefore always overwrites the secret, and a dry run does not compare such values.

mod request;
mod resolve;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use state::{CommandBody, CommandKind, Modifier, Principal, Reply, ReplyBody, State, StoreWrite, WrittenSecret};
use types::{SecretName, StoreId};
use wire::v1;

use self::{request::Request, resolve::Resolved};
use super::{
    find_writable_store,
    plans::{self, Draft, Rehearsed},
    together::{SealedBatch, seal_batch},
};
use crate::{
    api::{
        call::{Call, PlannedCommand},
        caller::Caller,
        operation::{KeyUse, Need, Operation},
    },
    core::Core,
    error::{ApiError, broken, wrong_reply},
    operations::{
        receipts::EdgeCounter,
        write::{commit_confirmed, convert_check_result},
    },
};

pub(crate) static WRITE: Operation<v1::WriteSecretsRequest, v1::WriteSecretsReply> =
    Operation::change("secrets.write", Need::Of(CommandKind::WriteSecrets.right()), &write)
        .with_keys(|message| if message.put.is_empty() { KeyUse::default() } else { KeyUse::SEALS_VALUE });

async fn write(
    core: Arc<Core>,
    call: Call,
    message: v1::WriteSecretsRequest,
) -> Result<v1::WriteSecretsReply, ApiError> {
    let request = Request::parse(message)?;
    let result =
        if request.is_dry_run { request.rehearse(&core, &call).await } else { request.commit(&core, &call).await };
    result.map_err(|error| request.name_failing_items(error))
}

impl Request {
    async fn commit(&self, core: &Core, call: &Call) -> Result<v1::WriteSecretsReply, ApiError> {
        // Reserve the wait first, so that `busy` means that nothing was changed.
        let waiting = if self.wait_ms > 0 { Some(call.begin_wait()?) } else { None };

        let find = |state: &State, caller: &Caller| self.resolve(core, state, caller);
        let plan = |state: &State, writer: Principal, resolved: &Resolved<'_>| self.plan(core, state, writer, resolved);
        // A stale node may have missed that a mark was removed, or that a skipped value was hidden by another.
        let needs_newest = |resolved: &Resolved<'_>| {
            resolved.base.is_some() || resolved.updates.iter().any(|update| update.found.is_json_object)
        };
        let (resolved, reply) = commit_confirmed(core, call, find, needs_newest, plan).await?;

        let store = resolved.as_ref().map(|resolved| resolved.store.id);
        call.lock_trace().warnings.extend(resolved.into_iter().flat_map(|resolved| resolved.warnings));
        let mut response = self.build_response(call, &core.consensus.local_state(), store, &reply)?;
        if waiting.is_some()
            && let Ok(counter) = self.prepare_counter(core, call)
        {
            call.lock_trace().change_permit = None;
            response.live = Some(counter.wait(core, call, reply.position, self.wait_ms).await);
        }
        Ok(response)
    }

    fn prepare_counter(&self, core: &Core, call: &Call) -> Result<EdgeCounter, ApiError> {
        let state = core.consensus.local_state();
        let caller = Caller::identify(&state, call, core.now())?;
        let store = find_writable_store(&state, &caller, &self.store).ok();
        Ok(EdgeCounter::new(&state, &caller, store.map(|store| store.id)))
    }

    async fn rehearse(&self, core: &Core, call: &Call) -> Result<v1::WriteSecretsReply, ApiError> {
        let (caller, state) = core.identify_on_newest(call).await?;
        let mut resolved = self.resolve(core, &state, &caller)?;
        let command = self.plan(core, &state, caller.principal(), &resolved)?;

        let store = resolved.store.id;
        let base = resolved.base.as_ref().ok_or_else(|| broken("a dry run has no base"))?;
        let notes = std::mem::take(&mut resolved.notes);
        let draft = Draft { account: resolved.store.account, store, command, base, notes };
        let Rehearsed { reply, after, plan } = plans::rehearse(core, call, &caller, &state, draft).await?;
        call.lock_trace().warnings.extend(resolved.warnings);

        // The new ids and etags exist only in the copy of the state.
        let mut secrets = self.build_response(call, &after, Some(store), &reply)?.secrets;
        for shown in &mut secrets {
            let name = shown.name.parse().map_err(|_| wrong_reply())?;
            (shown.id, shown.etag) = match state.secret_by_name(store, &name)? {
                Some((id, record)) => (id.to_string(), state.compute_etag(id, record.stamp()).to_string()),
                None => Default::default(),
            };
        }
        Ok(v1::WriteSecretsReply { secrets, plan: Some(plan), ..Default::default() })
    }

    fn plan(
        &self,
        core: &Core,
        state: &State,
        writer: Principal,
        resolved: &Resolved<'_>,
    ) -> Result<PlannedCommand, ApiError> {
        let Resolved { store, updates, creations, .. } = resolved;
        let SealedBatch { values, create, new_dek, mut declarations } = if updates.is_empty() && creations.is_empty() {
            SealedBatch::default()
        } else {
            seal_batch(
                core,
                state,
                writer,
                store,
                updates.iter().map(|update| (&update.put.new, &update.found)),
                creations,
            )?
        };
        // Importing a file again thus records what its unchanged values were built from.
        for update in &resolved.skipped {
            declarations.declare_built_from(state, store.id, &create, update.found.id, &update.put.new.built_from)?;
        }

        let mut planned = declarations.attach_to(CommandBody::WriteSecrets(StoreWrite {
            account: store.account,
            store: store.id,
            values,
            create,
            delete: resolved.deletions.clone(),
            force: self.force,
            new_dek,
            plan: self.plan.clone(),
        }));
        planned.modifiers.extend(self.list_modifiers(resolved));

        // An unchanged value takes no room, so a limit could tell a right guess from a wrong one. Keep such a value only
        // if the write would also pass without that. For a caller who cannot read, even the work must be the same.
        if !self.is_dry_run && updates.iter().any(|update| !update.may_read) {
            let blind = forget_comparisons(planned.body.clone(), resolved);
            if convert_check_result(state.dry_run_with_modifiers(writer, &blind, &planned.modifiers, core.now()))
                .is_err()
            {
                planned.body = blind;
            }
        }
        Ok(planned)
    }

    fn list_modifiers(&self, resolved: &Resolved<'_>) -> Vec<Modifier> {
        let mut modifiers = Vec::new();
        let deletions = self.deletions.iter().map(|deletion| deletion.condition.etag());
        let updates = resolved.updates.iter().map(|update| update.put.condition.etag());
        let etags: Vec<_> = deletions.chain(updates).collect();
        if etags.iter().any(Option::is_some) {
            modifiers.push(Modifier::ExpectEtags(etags));
        }

        // An updated secret may have another spelling than its put.
        let updated = resolved.updates.iter().filter(|update| update.put.is_plain).map(|update| &update.found.name);
        let plain = self.puts.iter().filter(|put| put.is_plain).map(|put| &put.name).chain(updated);
        let plain: BTreeSet<_> = plain.cloned().collect();
        if !plain.is_empty() {
            modifiers.push(Modifier::Plain(plain));
        }

        if self.protects_shared {
            modifiers.push(Modifier::ProtectSharedValues);
        }
        modifiers.extend(resolved.base.as_ref().map(plans::Base::to_modifier));
        modifiers
    }

    /// Unless values were left out, the response depends only on the request and the reply, so a retry gets the same.
    fn build_response(
        &self,
        call: &Call,
        state: &State,
        store: Option<StoreId>,
        reply: &Reply,
    ) -> Result<v1::WriteSecretsReply, ApiError> {
        let ReplyBody::SecretsWritten { secrets, rollout, .. } = &reply.body else { return Err(wrong_reply()) };
        let written =
            if self.skips_unchanged { name_by_id(state, store, secrets)? } else { self.name_by_order(secrets)? };
        if rollout.is_some() {
            call.lock_trace().warnings.extend(warn_about_unstaged(&written, reply));
        }

        let show = |(name, secret): (String, WrittenSecret)| v1::WrittenSecret {
            name,
            id: secret.id.to_string(),
            version: secret.version.get(),
            etag: state.compute_etag(secret.id, secret.stamp).to_string(),
            created: secret.is_created,
            staged: secret.is_staged,
            secret: None,
        };
        Ok(v1::WriteSecretsReply {
            secrets: written.into_iter().map(show).collect(),
            receipt: Some(reply.position.into()),
            rollout: rollout.map(Into::into),
            ..Default::default()
        })
    }

    /// Returns the secrets in the order of the puts. The reply has them sorted by name.
    fn name_by_order(&self, secrets: &[WrittenSecret]) -> Result<Vec<(String, WrittenSecret)>, ApiError> {
        let sorted: BTreeSet<_> = self.puts.iter().map(|put| &put.name).collect();
        let by_name: BTreeMap<&SecretName, _> = sorted.into_iter().zip(secrets.iter().copied()).collect();
        self.puts
            .iter()
            .map(|put| Ok((put.name.to_string(), *by_name.get(&put.name).ok_or_else(wrong_reply)?)))
            .collect()
    }
}

/// A secret that has been destroyed since gets no name.
pub(super) fn name_by_id(
    state: &State,
    store: Option<StoreId>,
    secrets: &[WrittenSecret],
) -> Result<Vec<(String, WrittenSecret)>, ApiError> {
    let mut named = Vec::new();
    for secret in secrets {
        let record = store.map(|store| state.secret_even_deleted(store, secret.id)).transpose()?.flatten();
        named.push((record.map(|record| record.name.into()).unwrap_or_default(), *secret));
    }
    Ok(named)
}

/// The writer may expect readers to get all its values together.
pub(super) fn warn_about_unstaged(written: &[(String, WrittenSecret)], reply: &Reply) -> Option<String> {
    let has_changed_at_once =
        |secret: &WrittenSecret| !secret.is_staged && secret.stamp.revision == reply.position.revision;
    let unstaged = written.iter().filter(|(_, secret)| has_changed_at_once(secret)).map(|(name, _)| name);

    let first = unstaged.clone().min()?;
    let names = match unstaged.count() - 1 {
        0 => first.clone(),
        more => format!("{first} and {more} more"),
    };
    Some(format!(
        "the change to {names} is not part of the rollout: it applies at once, and stays if the rollout fails"
    ))
}

/// Treats the values that the caller may not read as changed.
fn forget_comparisons(mut body: CommandBody, resolved: &Resolved<'_>) -> CommandBody {
    if let CommandBody::WriteSecrets(write) = &mut body {
        for (new, _) in write.values.iter_mut().zip(&resolved.updates).filter(|(_, update)| !update.may_read) {
            new.same_as = None;
        }
    }
    body
}
