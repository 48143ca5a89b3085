//! The task that makes an unhealthy leader resign, and makes a node whose disk hangs reject client requests.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use openraft::async_runtime::watch::WatchReceiver as _;
use seams::mutation::{self, Mutation};
use types::{NodeId, roughly};

use crate::{Runtime, voter::Voter};

pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A leader considers resigning once its disk latency reaches this value. A smaller delay does little harm, because
/// faster followers can commit entries without waiting for the leader's disk.
const SLOW_DISK: Duration = Duration::from_millis(250);
/// The latency from which a disk counts as stalled. A node with such a disk cannot store a new leader's term in time,
/// and falls behind.
const STALLED_DISK: Duration = Duration::from_secs(1);

/// Changes whenever the leader makes progress.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LeaderProgress {
    term: u64,
    applied: Option<u64>,
    /// The total number of log entries, upload parts and snapshot chunks that the other voters have accepted.
    replicated: u64,
}

/// How long this node has been unhealthy. Each health check adds a fixed interval, so time during which the process was
/// paused does not count.
#[derive(Default)]
struct Symptoms {
    progress: Option<LeaderProgress>,
    stalled_for: Duration,
    slow_disk_for: Duration,
    unreachable_in_term: Option<u64>,
}

impl Symptoms {
    fn update(&mut self, progress: Option<LeaderProgress>, disk_latency: Duration) {
        let is_stalled = progress.is_some() && progress == self.progress;
        self.progress = progress;
        self.stalled_for = if is_stalled { self.stalled_for + CHECK_INTERVAL } else { Duration::ZERO };
        self.slow_disk_for =
            if disk_latency >= SLOW_DISK { self.slow_disk_for + CHECK_INTERVAL } else { Duration::ZERO };
    }
}

impl<R: Runtime> Voter<R> {
    pub(crate) async fn monitor_health(self: Arc<Self>) {
        let vitals = &self.core.vitals;
        let mut symptoms = Symptoms::default();
        loop {
            R::sleep(CHECK_INTERVAL).await;
            self.server.uploads.lock().discard_abandoned(vitals.now());

            symptoms.update(self.read_progress_if_pending(), vitals.disk.latency());
            metrics::gauge!("cinnabar_consensus_disk_latency_seconds").set(vitals.disk.latency().as_secs_f64());
            symptoms.unreachable_in_term = vitals.activity.lock().unreachable_in_term.take();

            let is_healthy = symptoms.stalled_for.max(symptoms.slow_disk_for) < self.timing.stall()
                && symptoms.unreachable_in_term.is_none();
            if is_healthy || mutation::is_on(Mutation::StallIgnored) {
                self.set_sidelined(false);
            } else if let Some((reason, successors)) = self.compare_with_peers(&symptoms).await {
                self.resign(reason, &successors).await;
                symptoms.progress = None;
            }
        }
    }

    /// Returns this node's progress if it is the leader and has entries waiting to be applied.
    fn read_progress_if_pending(&self) -> Option<LeaderProgress> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let matched = metrics.replication?;
        let applied = metrics.last_applied.map(|id| id.index);
        // Check the proposal queue too. A blocked Raft core appends nothing, so its metrics omit waiting proposals.
        if metrics.last_log_index <= applied && self.gather.is_idle() {
            return None;
        }

        let activity = self.core.vitals.activity.lock();
        let mut replicated = 0;
        for voter in metrics.membership_config.membership().voter_ids().filter(|voter| *voter != self.node.get()) {
            replicated += matched.get(&voter).copied().flatten().map_or(0, |id| id.index);
            replicated += activity.parts_sent.get(&NodeId::new(voter)).unwrap_or(&0);
        }
        Some(LeaderProgress { term: metrics.current_term, applied, replicated })
    }

    /// Makes this node reject client requests if its disk is stalled and its peers are healthy. Returns the reason to
    /// resign leadership, if there is one, and the voters that can take over.
    async fn compare_with_peers(&self, symptoms: &Symptoms) -> Option<(String, Vec<u64>)> {
        let vitals = &self.core.vitals;
        let peers = self.survey_voters().await;

        // Read the disk latency again, because the disk may have recovered while the peers were queried.
        let disk_latency = vitals.disk.latency();
        let has_slow_disk = symptoms.slow_disk_for >= self.timing.stall() && disk_latency >= SLOW_DISK;
        let is_stalled =
            symptoms.stalled_for >= self.timing.stall() && self.read_progress_if_pending() == symptoms.progress;

        let has_slowest_disk = has_slow_disk && !self.list_successors(&peers, disk_latency).is_empty();
        self.set_sidelined(has_slowest_disk && disk_latency >= STALLED_DISK);

        // Check the peers' terms too, because a deposed leader that cannot store the new term still considers itself
        // the leader.
        let term = self.raft.metrics().borrow_watched().current_term;
        if !self.is_leader() || peers.values().any(|peer| peer.term > term) || vitals.is_backing_off() {
            return None;
        }

        let resign_for = |reason: String, own_latency| {
            let successors = self.list_successors(&peers, own_latency);
            if successors.is_empty() { None } else { Some((reason, successors)) }
        };
        if has_slowest_disk {
            return resign_for(format!("a write to its disk took {} ms", disk_latency.as_millis()), disk_latency);
        }
        if is_stalled {
            let reason = format!("it could neither replicate nor apply an entry for {}", roughly(symptoms.stalled_for));
            return resign_for(reason, symptoms.stalled_for);
        }
        if symptoms.unreachable_in_term == Some(term) {
            return resign_for("large packets from a follower did not reach it".to_owned(), self.timing.stall());
        }
        None
    }

    fn set_sidelined(&self, is_sidelined: bool) {
        match (self.core.vitals.is_sidelined.swap(is_sidelined, Ordering::Relaxed), is_sidelined) {
            (false, true) => {
                tracing::error!("this node's disk has stalled; directing clients to the other control nodes")
            }
            (true, false) => tracing::info!("this node accepts requests again"),
            _ => {}
        }
    }
}
