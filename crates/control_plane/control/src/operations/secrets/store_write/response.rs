//! Builds the response to a write. Its ids and versions come from what `apply` has recorded, so a retry gets the same
//! ones, whatever has happened since. An etag never covers a later write.

use std::collections::{BTreeMap, BTreeSet};

use state::{Reply, ReplyBody, Stage, State, WrittenSecret, record::ChangeStamp};
use types::{Position, SecretId, SecretName, StoreId, Version};
use wire::v1;

use super::{request::Request, resolve::Resolved};
use crate::{
    core::Core,
    error::{ApiError, wrong_reply},
    operations::{outcome, receipts, secrets::plans::Base, show},
    request::call::Call,
};

impl Request {
    /// `resolved` is `None` for a retry that its first attempt has made invalid, as by taking a name.
    pub(super) fn build_response(
        &self,
        core: &Core,
        call: &Call,
        resolved: Option<&Resolved<'_>>,
        reply: &Reply,
    ) -> Result<v1::WriteSecretsReply, ApiError> {
        let state = core.consensus.local_state();
        let store = match resolved {
            Some(resolved) => Some(resolved.store.id),
            None => self.find_store(core, call, &state).map(|store| store.id),
        };

        // Only the commands for a single job store an outcome.
        let recalled = outcome::recall_secrets(core, call, reply)?.unwrap_or_default();
        let (written, rollout) = match &reply.body {
            ReplyBody::SecretsDeleted { .. } => (Vec::new(), None),
            ReplyBody::SecretsWritten { secrets, rollout, .. } => {
                (self.name_written(&state, store, secrets)?, *rollout)
            }
            ReplyBody::SecretsCreated { secrets } => (self.name_in_order(secrets, reply), None),
            ReplyBody::ValuesSet { values, .. } => (self.name_in_order(values, reply), None),
            ReplyBody::RolloutStarted { rollout, values, .. } => (self.name_in_order(values, reply), Some(*rollout)),
            ReplyBody::ValueSet { version } => {
                let id = match recalled.first() {
                    Some(secret) => secret.id.parse().ok(),
                    None => resolved.and_then(|resolved| resolved.updates.first()).map(|update| update.found.id),
                };
                (self.name_in_order(&[(id.ok_or_else(wrong_reply)?, *version)], reply), None)
            }
            _ => return Err(wrong_reply()),
        };

        // Such a reply does not say when the secret last changed.
        let lacks_stamp = matches!(
            reply.body,
            ReplyBody::ValuesSet { modified: false, .. } | ReplyBody::RolloutStarted { modified: false, .. }
        );

        let position = match resolved {
            Some(resolved) if state.is_known_withdrawal(reply.position) => choose_receipt(&state, resolved, reply)?,
            _ => reply.position,
        };

        let mut recalled = recalled.into_iter();
        let mut secrets = Vec::with_capacity(written.len());
        for (name, secret) in written {
            let metadata = match (recalled.next(), store) {
                (Some(metadata), _) => metadata,
                (None, Some(store)) => self.show_metadata(core, store, resolved, &name, secret, reply.position)?,
                (None, None) => v1::Secret { id: secret.id.to_string(), ..Default::default() },
            };

            let name = if name.is_empty() { metadata.name.clone() } else { name };
            let mut shown = show_written(&state, name, secret);
            if lacks_stamp && !metadata.etag.is_empty() {
                shown.etag.clone_from(&metadata.etag);
            }
            shown.secret = Some(v1::Secret { etag: shown.etag.clone(), ..metadata });
            secrets.push(shown);
        }

        // A value that needed no write may not be current yet.
        let mut skipped = resolved.into_iter().flat_map(|resolved| &resolved.skipped);
        let rollout = rollout.or_else(|| skipped.find_map(|update| Some(state.staged(update.found.id).ok()??.rollout)));

        let receipt = Some(position.into());
        Ok(v1::WriteSecretsReply { secrets, receipt, rollout: rollout.map(Into::into), ..Default::default() })
    }

    /// Lists what a dry run has written to `after`, its copy of the state.
    pub(super) fn list_rehearsed(
        &self,
        after: &State,
        store: StoreId,
        reply: &Reply,
    ) -> Result<Vec<v1::WrittenSecret>, ApiError> {
        let ReplyBody::SecretsWritten { secrets, .. } = &reply.body else { return Err(wrong_reply()) };
        let written = self.name_written(after, Some(store), secrets)?;
        Ok(written.into_iter().map(|(name, secret)| show_written(after, name, secret)).collect())
    }

    /// Names the secrets in the reply of `WriteSecrets`.
    fn name_written(
        &self,
        state: &State,
        store: Option<StoreId>,
        secrets: &[WrittenSecret],
    ) -> Result<Vec<(String, WrittenSecret)>, ApiError> {
        let names: Option<Vec<_>> = self.puts.iter().map(|put| put.address.name()).collect();
        match names {
            Some(names) if !self.skips_unchanged => name_by_order(&names, secrets),
            _ => name_by_id(state, store, secrets),
        }
    }

    /// Names the secrets of a command for a single job, and gives them the stamp of a change by that command.
    fn name_in_order(&self, versions: &[(SecretId, Version)], reply: &Reply) -> Vec<(String, WrittenSecret)> {
        let stamp = ChangeStamp { revision: reply.position.revision, time: reply.time };
        let is_created = matches!(reply.body, ReplyBody::SecretsCreated { .. });
        let is_staged = matches!(reply.body, ReplyBody::RolloutStarted { .. });

        let names = self.puts.iter().map(|put| put.address.name().map(ToString::to_string).unwrap_or_default());
        let written = versions.iter().map(|&(id, version)| WrittenSecret { id, version, stamp, is_created, is_staged });
        names.zip(written).collect()
    }

    fn show_metadata(
        &self,
        core: &Core,
        store: StoreId,
        resolved: Option<&Resolved<'_>>,
        name: &str,
        secret: WrittenSecret,
        written: Position,
    ) -> Result<v1::Secret, ApiError> {
        // This node may not have applied the write yet.
        if secret.is_created
            && core.consensus.local_state().position() < written
            && let Some(resolved) = resolved
            && let Some(item) = resolved.creations.iter().find(|item| item.name.as_str() == name)
        {
            return item.show_created(core, store, secret.id, written);
        }
        if !secret.is_staged && self.stage() == Stage::Current {
            return show::secret_at_version(core, store, secret.id, written, secret.version);
        }

        let candidate_version = secret.version.get();
        let staged_version = if secret.is_staged { candidate_version } else { 0 };
        Ok(v1::Secret { candidate_version, staged_version, ..show::secret_after(core, store, secret.id, written)? })
    }
}

fn choose_receipt(state: &State, resolved: &Resolved<'_>, reply: &Reply) -> Result<Position, ApiError> {
    if !resolved.deletions.is_empty() || !resolved.creations.is_empty() {
        return Ok(reply.position);
    }

    let mut last_change = resolved.base.as_ref().map(Base::find_last_change).unwrap_or_default();
    for update in &resolved.updates {
        let record = state.secret(resolved.store.id, update.found.id)?;
        last_change = last_change.max(record.map_or(reply.position.revision, |record| record.stamp().revision));
    }
    Ok(receipts::skip_withdrawals(state, reply.position, last_change))
}

fn show_written(state: &State, name: String, secret: WrittenSecret) -> v1::WrittenSecret {
    v1::WrittenSecret {
        name,
        id: secret.id.to_string(),
        version: secret.version.get(),
        etag: state.compute_etag(secret.id, secret.stamp).to_text(),
        created: secret.is_created,
        staged: secret.is_staged,
        secret: None,
    }
}

/// Returns the secrets in the order of `names`. The reply has them sorted by name.
fn name_by_order(names: &[&SecretName], secrets: &[WrittenSecret]) -> Result<Vec<(String, WrittenSecret)>, ApiError> {
    let sorted: BTreeSet<_> = names.iter().collect();
    let by_name: BTreeMap<_, _> = sorted.into_iter().zip(secrets.iter().copied()).collect();
    names.iter().map(|name| Ok((name.to_string(), *by_name.get(name).ok_or_else(wrong_reply)?))).collect()
}

/// A secret that has been destroyed since gets no name.
fn name_by_id(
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
