//! Hands leadership to another voter without this node's disk or openraft's core, either of which may hang.

use std::{sync::atomic::Ordering, time::Duration};

use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _, raft::TransferLeaderRequest};
use types::NodeId;

use super::monitor::CHECK_INTERVAL;
use crate::{
    Runtime,
    network::encode_transfer,
    peer::{PeerRpc, call_within},
    voter::Voter,
};

const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// The number of lease periods for which a resigning leader sends nothing. If its successor does not win, its lease
/// must expire before the others can elect a leader, and a split vote takes another period.
const SILENT_LEASES: u32 = 4;

impl<R: Runtime> Voter<R> {
    pub(super) async fn resign(&self, reason: String, successors: &[u64]) {
        let vitals = &self.core.vitals;
        tracing::warn!(reason, "giving up leadership, because the other voters form a healthy quorum");
        vitals.record_resignation(reason);

        // Let the commands in flight finish. The followers commit them without this node's disk.
        vitals.is_resigning.store(true, Ordering::Relaxed);
        let drained_by = R::Instant::now() + self.timing.heartbeat / 4;
        while !self.gather.is_idle() && R::Instant::now() < drained_by {
            R::sleep(DRAIN_CHECK_INTERVAL).await;
        }

        vitals.is_silent.store(true, Ordering::Relaxed);
        vitals.fell_silent.notify_waiters();
        let deadline = R::Instant::now() + self.timing.election_max * SILENT_LEASES;
        self.ask_to_campaign(successors).await;

        while R::Instant::now() < deadline && self.remote_leader().is_none() {
            R::sleep(CHECK_INTERVAL).await;
        }
        vitals.is_silent.store(false, Ordering::Relaxed);
        vitals.is_resigning.store(false, Ordering::Relaxed);
    }

    /// Asks the successor with the longest log to start an election that need not wait for this leader's lease.
    async fn ask_to_campaign(&self, successors: &[u64]) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let Some(replication) = metrics.replication else { return };
        let rows = successors.iter().filter_map(|node| Some((*replication.get(node)?, *node)));
        let Some((matched, to)) = rows.max() else { return };
        let Some(member) = metrics.membership_config.membership().get_node(&to) else { return };

        let request = encode_transfer::<R>(&TransferLeaderRequest::new(metrics.vote, to, matched));
        let timeout = self.timing.election_min;
        let call =
            call_within::<R>(&*self.transport, NodeId::new(to), &member.addr, PeerRpc::Transfer, request, timeout);
        if let Err(error) = call.await {
            tracing::warn!(%error, "could not reach a successor; the other voters will elect a leader");
        }
    }
}
