//! Cleans up after edges and relays that have left or were revoked, so that fleet churn does not slow the cluster down.

use std::{sync::Arc, time::Duration};

use runtime::jobs::{Job, Outcome, step};
use state::{CommandBody, RecordError, State, limits::ITEMS_MAX};
use types::{NodeId, UnixMillis};

use crate::{core::Core, error::ApiError, keys};

/// How often to check for removed nodes. This bounds how long a receipt keeps waiting for a removed edge.
const INTERVAL: Duration = Duration::from_secs(2);
/// How often the leader scans the whole registry for former nodes to unlist.
const UNLIST_INTERVAL: Duration = Duration::from_secs(10 * 60);

pub(crate) fn start_jobs(core: &Arc<Core>) {
    let job = Job { delay: INTERVAL, ..Job::new("unlist_nodes", UNLIST_INTERVAL) };
    core.leader_jobs().start(job, core.clone(), |core| step(unlist_due_nodes(core)));

    let core = core.clone();
    let mut gone = None;
    core.jobs.clone().watch(Job { delay: INTERVAL, ..Job::new("forget_nodes", INTERVAL) }, move || {
        let gone_now = count_gone(&core).ok();
        if std::mem::replace(&mut gone, gone_now) != gone_now {
            forget_acknowledgements(&core);
        }
    });
}

fn count_gone(core: &Core) -> Result<u32, RecordError> {
    let state = core.consensus.local_state();
    Ok(state.totals()?.nodes.saturating_sub(state.count_members()?))
}

/// Drops the acknowledgements of removed and revoked nodes. Skips a node that is still connected, because its stream is
/// about to notify it of the removal.
fn forget_acknowledgements(core: &Core) {
    let state = core.consensus.local_state();
    let acks = core.publisher.acks();
    for row in acks.rows().iter().filter(|row| !row.connected) {
        if state.node_even_former(row.node).is_ok_and(|record| record.is_some_and(|record| record.revoked.is_some())) {
            acks.forget(row.node);
            core.peer_reports.forget_certificate(row.node);
        }
    }
}

/// Unlists one batch of former edges and relays from the registry, a day after they left or were revoked. They can
/// still be looked up.
async fn unlist_due_nodes(core: &Core) -> Result<Outcome, ApiError> {
    let state = core.consensus.local_state();

    let now = keys::now(core, &state);
    let nodes = keys::run_blocking(move || list_due_nodes(&state, now)).await??;
    let is_full = nodes.len() == ITEMS_MAX;
    if !nodes.is_empty() {
        core.propose_own(CommandBody::UnlistNodes { nodes }).await?;
    }

    Ok(if is_full { Outcome::RunAgainIn(INTERVAL) } else { Outcome::Done })
}

fn list_due_nodes(state: &State, now: UnixMillis) -> Result<Vec<NodeId>, RecordError> {
    let highest = state.highest_node()?;
    let mut due = Vec::new();
    for node in state.each_node() {
        let (node, record) = node?;
        if node != highest && record.is_due_to_be_unlisted(now) {
            due.push(node);
        }
    }

    due.truncate(ITEMS_MAX);
    Ok(due)
}
