//! Lists the holders of a secret, from the nodes' reports. The response also names the nodes whose reports are missing,
//! because they may have more holders.

use std::sync::Arc;

use state::Right;
use wire::{parse::SecretTarget, v1};

use super::{Call, Core, IntoApi, Need, Operation, parse_required, resolve, run_scan};
use crate::{
    cluster::{holders::collect_holders, live::find_counted_domain},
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

    let domain = find_counted_domain(&state, secret.store.id);
    let mut reply =
        run_scan(move || collect_holders(&core, &state, secret.id, &secret.record, domain, &message).into_api())
            .await?;

    if !sees_instances {
        for holder in &mut reply.holders {
            holder.instance.clear();
        }
    }
    Ok(reply)
}
