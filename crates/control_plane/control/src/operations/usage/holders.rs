//! Lists the holders of a secret, from the nodes' reports. The response also names the nodes whose reports are missing,
//! because they may have more holders.

use std::sync::Arc;

use state::{GrantScope, RecordError, Right, State, record::SecretRecord};
use types::{SecretId, Version};
use wire::{PAGE_MAX, parse::SecretTarget, v1};

use super::{Call, Core, IntoApi, Need, Operation, parse_required, resolve, run_scan};
use crate::{
    cluster::{
        holders::{HolderSurvey, Versions},
        live::find_counted_domain,
    },
    error::ApiError,
    request::{caller::Caller, names::show_outdated},
};

pub(crate) static HOLDERS: Operation<v1::ListHoldersRequest, v1::ListHoldersReply> =
    Operation::read("secrets.holders", Need::Of(Right::ReadMetadata), &list);

async fn list(core: Arc<Core>, call: Call, message: v1::ListHoldersRequest) -> Result<v1::ListHoldersReply, ApiError> {
    let target: SecretTarget = parse_required("secret", message.secret.clone())?;
    let (caller, state) = core.identify_on_newest(&call).await?;
    let secret = resolve::secret(&state, &caller, &target)?;
    if message.denied {
        caller.require_right(Right::ReadAudit, secret.store.reach())?;
    }
    let sees_instances = caller.may(Right::ReadAudit, secret.store.reach());

    let build = move || build_reply(&core, &state, &caller, secret.id, &secret.record, &message).into_api();
    let mut reply = run_scan(build).await?;

    if !sees_instances {
        for holder in &mut reply.holders {
            holder.instance.clear();
        }
    }
    Ok(reply)
}

fn build_reply(
    core: &Core,
    state: &State,
    caller: &Caller,
    secret: SecretId,
    record: &SecretRecord,
    request: &v1::ListHoldersRequest,
) -> Result<v1::ListHoldersReply, RecordError> {
    let survey = HolderSurvey::take(core, state)?;
    let versions = if request.version == 0 { Versions::All } else { Versions::Exactly(Version::new(request.version)) };
    let domain = find_counted_domain(state, record.store);
    let mut unreported: Vec<_> =
        survey.list_gaps(state, secret, record, versions, domain.as_ref()).collect::<Result<_, _>>()?;

    let mut outdated_values = Vec::new();
    let mut holders = if request.denied {
        unreported.extend(survey.list_denial_gaps());
        survey.list_denials(secret)
    } else {
        let outdated = state.list_outdated_by(secret)?.into_iter();
        for found in outdated.filter(|found| versions.contains(found.ingredient.version.get())).take(PAGE_MAX) {
            outdated_values.push(show_outdated(state, Some(caller), found)?);
        }
        [survey.list_holders(secret, record), list_indirect(state, caller, &survey, secret, record)?].concat()
    };
    holders.retain(|holder| versions.contains(holder.version));

    // List outdated holders first, so that they survive truncation.
    let current_version = record.current.get();
    holders.sort_by_key(|holder| (holder.version == current_version && !holder.lost, holder.version, !holder.certain));
    let left_out = holders.drain(holders.len().min(PAGE_MAX)..).count() as u32;
    let unreported_left_out = unreported.drain(unreported.len().min(PAGE_MAX)..).count() as u32;
    Ok(v1::ListHoldersReply { holders, left_out, unreported, unreported_left_out, current_version, outdated_values })
}

/// The readers of another store are not named to a caller who may not see that.
fn list_indirect(
    state: &State,
    caller: &Caller,
    survey: &HolderSurvey,
    secret: SecretId,
    record: &SecretRecord,
) -> Result<Vec<v1::SecretHolder>, RecordError> {
    let mut holders = Vec::new();
    for (dependant, mut holder) in survey.list_indirect_holders(state, secret, record)? {
        let SecretRecord { account, store, name, .. } = dependant;
        if !caller.may(Right::ReadAudit, GrantScope::Store(account, store)) {
            holder.instance.clear();
        }

        match state.store(store)? {
            Some(found) if caller.sees_store(account, store) => holder.via = format!("{}/{name}", found.name),
            _ => {
                holder.via = "another secret".to_owned();
                holder.consumer = "another consumer".to_owned();
            }
        }
        holders.push(holder);
    }
    Ok(holders)
}
