//! Detects a network fault that drops large packets on their way to the leader. Such a leader still commits its own
//! small entries and appears healthy. Only a follower can notice, because the writes that it forwards get lost.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use types::NodeId;

use super::quorum::HealthRequest;
use crate::{Runtime, upload::Uploader, voter::Voter};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const PROBE_AFTER: Duration = Duration::from_secs(1);

impl<R: Runtime> Voter<R> {
    pub(crate) async fn monitor_forwarding(self: Arc<Self>) {
        loop {
            R::sleep(CHECK_INTERVAL).await;
            if self.core.vitals.time_without_forwarding() >= PROBE_AFTER {
                self.notify_leader_if_unreachable().await;
            }
        }
    }

    async fn notify_leader_if_unreachable(&self) {
        let vitals = &self.core.vitals;
        let term = self.raft.metrics().borrow_watched().current_term;
        let Some((leader, address)) = self.remote_leader() else { return vitals.end_forwarding() };

        let reached = self.probe_voters().await;
        if reached.contains(&leader.get()) {
            return vitals.end_forwarding();
        }

        // Blame the leader only if forwarding is stalled and probes reach a quorum. Otherwise the failed probe may have
        // queued behind other traffic, or this node's own link may be at fault.
        let is_stuck = vitals.time_without_forwarding().min(vitals.time_since_transfer()) >= self.timing.stall();
        if is_stuck && self.is_quorum(&reached) {
            self.fetch_health(leader, &address, HealthRequest { unreachable_in_term: Some(term) }).await;
        }
    }

    /// Returns the voters that receive large messages from this node.
    async fn probe_voters(&self) -> BTreeSet<u64> {
        let voters = self.members().voters;
        join_all(voters.iter().map(|(voter, address)| self.probe_voter(*voter, address)))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    async fn probe_voter(&self, to: NodeId, address: &str) -> Option<u64> {
        let uploader =
            Uploader { transport: &*self.transport, to, address, timing: &self.timing, vitals: &self.core.vitals };
        (to == self.node || uploader.probe::<R>().await).then_some(to.get())
    }
}
