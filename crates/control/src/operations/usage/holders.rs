//! Lists the holders of a secret, from the nodes' reports. The response also names the nodes whose reports are missing,
//! because they may have more holders.

use std::sync::Arc;

use state::{RecordError, Right, State, record::SecretRecord};
use types::{SecretId, Version};
use wire::{PAGE_MAX, parse::SecretTarget, v1};

use super::{Call, Core, IntoApi, Need, Operation, parse_required, resolve, run_scan};
use crate::{
    cluster::{
        holders::{HolderSurvey, Versions},
        live::find_counted_domain,
    },
    error::ApiError,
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

    let mut reply =
        run_scan(move || build_reply(&core, &state, secret.id, &secret.record, &message).into_api()).await?;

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
    secret: SecretId,
    record: &SecretRecord,
    request: &v1::ListHoldersRequest,
) -> Result<v1::ListHoldersReply, RecordError> {
    let survey = HolderSurvey::take(core, state)?;
    let versions = if request.version == 0 { Versions::All } else { Versions::Exactly(Version::new(request.version)) };
    let domain = find_counted_domain(state, record.store);
    let mut unreported: Vec<_> =
        survey.list_gaps(state, secret, record, versions, domain.as_ref()).collect::<Result<_, _>>()?;

    let mut holders = if request.denied {
        unreported.extend(survey.list_denial_gaps());
        survey.list_denials(secret)
    } else {
        survey.list_holders(secret, record)
    };
    holders.retain(|holder| versions.contains(holder.version));

    // List outdated holders first, so that they survive truncation.
    let current_version = record.current.get();
    holders.sort_by_key(|holder| (holder.version == current_version && !holder.lost, holder.version, !holder.certain));
    let left_out = holders.drain(holders.len().min(PAGE_MAX)..).count() as u32;
    let unreported_left_out = unreported.drain(unreported.len().min(PAGE_MAX)..).count() as u32;
    Ok(v1::ListHoldersReply { holders, left_out, unreported, unreported_left_out, current_version })
}
