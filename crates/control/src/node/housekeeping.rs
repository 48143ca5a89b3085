//! Some work is left for later, and done in bounded steps: clearing what a deleted store or secret held. This
//! node also reports its address and feature level when the registry has others.

use std::{sync::Arc, time::Duration};

use state::CommandBody;

use crate::{cluster::enrol::replace, core::Core, keys::root_key};

/// The node looks for open jobs this often.
const EVERY: Duration = Duration::from_millis(500);

/// At most this many reminders are counted. A larger number would say no more.
const OVERDUE_MAX: usize = 10_000;

/// Runs until the node stops. A step that fails is tried again in the next round. Jobs are part of the state, so none is lost.
pub(crate) async fn run(core: Arc<Core>) {
    while core.pause(EVERY).await {
        count_overdue(&core);
        report_address_and_level(&core).await;
        replace::note_own_certificate(&core).await;
        // Only the leader takes steps, because two nodes that take the same one would only fill the log.
        if !core.is_leader() {
            continue;
        }
        continue_time_reset(&core).await;
        replace::maintain_authorities(&core).await;
        root_key::retire_if_due(&core).await;
        while let Some(job) = core.consensus.local_state().next_job().filter(|_| !core.tasks.token().is_cancelled()) {
            if let Err(error) = core.propose_own(CommandBody::Step { job }).await {
                tracing::warn!(%job, kind = error.kind.name(), reason = error.message, "a background step failed; this node will try again");
                break;
            }
        }
    }
}

async fn continue_time_reset(core: &Core) {
    if matches!(core.consensus.local_state().time_reset(), Ok(Some(reset)) if !reset.is_complete)
        && let Err(error) = core.propose_own(CommandBody::ContinueTimeReset).await
    {
        tracing::warn!(reason = error.message, "cannot correct the remaining future timestamps; retrying");
    }
}

/// Counts the secrets whose reminder is overdue: by kind, without names. The cost grows with their number, which is bounded.
fn count_overdue(core: &Core) {
    let now = core.consensus.time();
    for (kind, count) in core.consensus.local_state().overdue(now, OVERDUE_MAX) {
        metrics::gauge!("cinnabar_control_secrets_overdue", "kind" => kind.name()).set(count as f64);
    }
}

/// Reports this node's address and feature level if the registry has others, for example after an update. A node that is not registered
/// reports nothing.
pub(crate) async fn report_address_and_level(core: &Core) {
    let Some(record) = core.consensus.local_state().node(core.node).ok().flatten() else { return };
    let (node, address, feature_level) = (core.node, Some(core.advertised.clone()), core.level_max);
    if record.revoked.is_some() || record.address == address && record.feature_level == feature_level {
        return;
    }
    let update = CommandBody::UpdateNode { node, address, feature_level };
    if let Err(error) = core.propose_own(update).await {
        tracing::debug!(
            kind = error.kind.name(),
            reason = error.message,
            "cannot report this node's address and feature level; will try again"
        );
    }
}
