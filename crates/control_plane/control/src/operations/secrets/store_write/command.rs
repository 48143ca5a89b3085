//! Seals the values of a write, and chooses its command.
//!
//! `WriteSecrets` can carry most requests. One that only creates, only deletes, or changes a single value gets the
//! command for that job instead, because the command is the action in the audit log. Only these commands can carry a
//! reminder, a candidate, or the consumers that may lose access, and only they store the tags for a retry.

use std::{collections::BTreeSet, time::Duration};

use state::{CommandBody, Modifier, NewValue, Principal, State, StoreWrite};

use super::{
    request::Request,
    resolve::{Resolved, Update},
};
use crate::{
    cluster::level::if_supported,
    core::Core,
    error::{ApiError, convert_check_result},
    operations::secrets::{
        plans::Base,
        sealing::{RequestedValue, SealedBatch, seal_batch},
    },
    request::call::PlannedCommand,
};

/// Added to the wait for a replaced Worker version, because the retry may reach a node whose clock is behind.
const DRAIN_MARGIN: Duration = Duration::from_secs(1);

impl Request {
    pub(super) fn plan(
        &self,
        core: &Core,
        state: &State,
        writer: Principal,
        resolved: &Resolved<'_>,
    ) -> Result<PlannedCommand, ApiError> {
        if let [update] = &resolved.updates[..]
            && let Some(field) = &update.put.field
        {
            let plan_value = |new: &RequestedValue| {
                let batch = [(new, &update.found)].into_iter();
                let sealed = seal_batch(core, state, Principal::System, &resolved.store, batch, &[])?;
                let PlannedCommand { body, modifiers } = self.assemble(state, resolved, sealed)?;
                Ok(PlannedCommand { body: self.narrow(body), modifiers })
            };
            return field.plan(core, state, writer, &resolved.store, update, plan_value);
        }

        let sealed = seal(core, state, writer, resolved)?;
        let PlannedCommand { mut body, modifiers } = self.assemble(state, resolved, sealed)?;
        let try_out = |body: &CommandBody| {
            convert_check_result(state.dry_run_with_modifiers(writer, body, &modifiers, core.now()))
        };

        // An unchanged value takes no room, so a limit could tell a right guess from a wrong one. Keep such a value only
        // if the write would also pass without that. For a caller who cannot read, even the work must be the same.
        if !self.is_dry_run && resolved.updates.iter().any(|update| !update.may_read) {
            let blind = forget_comparisons(body.clone(), &resolved.updates);
            if try_out(&blind).is_err() {
                body = blind;
            }
        }
        let body = self.narrow(body);

        // Reject it before it is proposed. `apply` would store its rejection, and replay that to the retry.
        if resolved.is_bound
            && let Some(end) = state.find_drain_end(&resolved.deletions)?
            && let Err(error) = try_out(&body)
        {
            return Err(error.with_retry_after(end.since(core.now()) + DRAIN_MARGIN));
        }
        Ok(PlannedCommand { body, modifiers })
    }

    fn assemble(
        &self,
        state: &State,
        resolved: &Resolved<'_>,
        sealed: SealedBatch,
    ) -> Result<PlannedCommand, ApiError> {
        let SealedBatch { values, create, new_dek, declarations } = sealed;
        let mut planned = declarations.attach_to(CommandBody::WriteSecrets(StoreWrite {
            account: resolved.store.account,
            store: resolved.store.id,
            values,
            create,
            delete: resolved.deletions.clone(),
            force: self.force,
            new_dek,
            plan: self.plan.clone(),
        }));
        planned.modifiers.extend(self.list_modifiers(resolved));
        if self.leaves_outdated {
            planned.modifiers.extend(if_supported(state, Modifier::LeaveOutdated)?);
        }
        Ok(planned)
    }

    /// Replaces `WriteSecrets` with the command for a single job, if that has the same effect.
    fn narrow(&self, body: CommandBody) -> CommandBody {
        let write = match body {
            CommandBody::WriteSecrets(write) if self.may_narrow && !self.has_base() => write,
            body => return body,
        };
        let StoreWrite { account, store, force, .. } = write;

        if self.puts.is_empty() {
            return CommandBody::DeleteSecrets { account, store, secrets: write.delete, force };
        }

        if self.only_creates() {
            let StoreWrite { create: items, new_dek, .. } = write;
            if !self.has_reminders() {
                return CommandBody::CreateSecrets { account, store, items, new_dek };
            }
            let reminders = self.puts.iter().map(|put| put.reminder).collect();
            return CommandBody::CreateWithReminders { account, store, items, new_dek, reminders };
        }

        if self.entries().count() > 1 || write.values.is_empty() {
            return CommandBody::WriteSecrets(write);
        }

        // Only the commands for a list of values can carry a plan or `same_as`.
        let StoreWrite { mut values, create, new_dek, plan, .. } = write;
        if let Some(plan) = plan {
            return CommandBody::SetValuesByPlan { account, store, values, create, new_dek, plan };
        }
        match values.pop_if(|new| new.same_as.is_none()) {
            Some(NewValue { secret, value, expect, scopes, comment, .. }) => {
                let stage = self.stage();
                CommandBody::SetValue { account, store, secret, value, expect, stage, scopes, comment, new_dek }
            }
            None => CommandBody::SetValues { account, store, values, create, new_dek },
        }
    }

    fn list_modifiers(&self, resolved: &Resolved<'_>) -> Vec<Modifier> {
        let mut modifiers = Vec::new();
        let deletions = self.deletions.iter().map(|deletion| deletion.condition.etag());
        let updates = resolved.updates.iter().map(|update| update.put.condition.etag());
        let etags = deletions.chain(updates);
        if etags.clone().any(|etag| etag.is_some()) {
            modifiers.push(Modifier::ExpectEtags(etags.collect()));
        }

        // An updated secret may have another spelling than its put.
        let updated = resolved.updates.iter().filter(|update| update.put.is_plain).map(|update| &update.found.name);
        let requested = self.puts.iter().filter(|put| put.is_plain).filter_map(|put| put.address.name());
        let plain: BTreeSet<_> = requested.chain(updated).cloned().collect();
        if !plain.is_empty() {
            modifiers.push(Modifier::Plain(plain));
        }

        if self.protects_shared {
            modifiers.push(Modifier::ProtectSharedValues);
        }
        modifiers.extend(self.lost_access_tag.map(Modifier::ExpectLostAccess));
        modifiers.extend(resolved.base.as_ref().map(Base::to_modifier));
        modifiers
    }
}

fn seal(core: &Core, state: &State, writer: Principal, resolved: &Resolved<'_>) -> Result<SealedBatch, ApiError> {
    let Resolved { store, updates, creations, .. } = resolved;
    let mut sealed = if updates.is_empty() && creations.is_empty() {
        SealedBatch::default()
    } else {
        let updates = updates.iter().map(|update| (&update.put.new, &update.found));
        seal_batch(core, state, writer, store, updates, creations)?
    };

    // Importing a file again thus records what its unchanged values were built from.
    for Update { put, found, .. } in &resolved.skipped {
        sealed.declarations.declare_built_from(state, store.id, &sealed.create, found.id, &put.new.built_from)?;
    }
    for (built, ingredients) in &resolved.prepared {
        sealed.declarations.declare_ingredients(*built, ingredients);
    }
    Ok(sealed)
}

/// Treats the values that the caller may not read as changed.
fn forget_comparisons(mut body: CommandBody, updates: &[Update<'_>]) -> CommandBody {
    if let CommandBody::WriteSecrets(write) = &mut body {
        for (new, _) in write.values.iter_mut().zip(updates).filter(|(_, update)| !update.may_read) {
            new.same_as = None;
        }
    }
    body
}
