//! Reports each election in the log and in the metrics.

use std::sync::Arc;

use consensus::Leadership;

use crate::core::Core;

/// Call this once a quorum has confirmed the log. Until then, Raft reports the leader from before the restart.
pub(crate) fn watch(core: &Arc<Core>) {
    let watching = core.tasks.token().clone().run_until_cancelled_owned(report_leaders(core.clone()));
    core.spawn("watch elections", async { watching.await.unwrap_or_default() });
}

async fn report_leaders(core: Arc<Core>) {
    let current_term = metrics::gauge!("cinnabar_consensus_term");
    let leader_changes = metrics::counter!("cinnabar_consensus_leader_changes_total");

    let mut known = None;
    let mut reported_term = None;
    while let Some(leadership) = core.consensus.next_leadership(known).await {
        known = Some(leadership);
        let Leadership { term, leader } = leadership;
        current_term.set(term as f64);

        let Some(leader_id) = leader else { continue };
        match reported_term.replace(term) {
            Some(reported) if reported == term => continue,
            Some(_) => leader_changes.increment(1),
            // The leader that this node finds at its start is no change.
            None => {}
        }

        let record = core.consensus.local_state().node(leader_id).ok().flatten();
        let leader = record.as_ref().map(|record| record.name.as_str());
        tracing::info!(node = %core.name, leader, %leader_id, term, "leader elected");
    }
}
