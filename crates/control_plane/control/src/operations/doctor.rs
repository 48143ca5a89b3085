//! Shows the findings of [`crate::cluster::doctor`].

use std::sync::Arc;

use state::{GrantScope, Right};
use wire::v1;

use crate::{
    cluster::doctor,
    core::Core,
    error::ApiError,
    operations::operation::{Need, Operation},
    request::call::Call,
};

pub(crate) static DIAGNOSE: Operation<v1::DiagnoseRequest, v1::DiagnoseReply> =
    Operation::read("doctor.diagnose", Need::Everywhere(Right::ReadCluster), &diagnose).polled();

async fn diagnose(core: Arc<Core>, call: Call, _: v1::DiagnoseRequest) -> Result<v1::DiagnoseReply, ApiError> {
    // Do not require a quorum, because operators need `doctor` most when there is none.
    let (caller, state) = core.identify_here(&call).await?;
    caller.require(GrantScope::Cluster)?;

    // A node with a stalled disk would wrongly report that there is no leader, so fail unless it can get the newest
    // state.
    if core.consensus.health().is_sidelined {
        core.newest_state().await?;
    }

    core.refresh_receipts(state.position()).await;
    let leader = core.leader().await;
    if let Some(age) = doctor::rescan_if_quick(&core, &state).await? {
        let warning = format!("the findings about secrets, apps and tokens are {} old", types::roughly(age));
        call.warn(wire::reason::REPLY_INCOMPLETE, warning);
    }
    doctor::diagnose(&core, state, leader).await
}
