//! Detects a voter that makes no progress. Heartbeats are small and need no disk, so Raft alone would keep a leader
//! that cannot commit.
//!
//! The log, the state machine and the network record their progress in [`Vitals`]. One task (`monitor`) reads them. If
//! this node is unhealthy and the other voters form a healthy quorum (`quorum`), it yields to them:
//!
//! | symptom, lasting for [`Timing::stall`](crate::Timing::stall) | action |
//! |---|---|
//! | leader: entries are pending, but none is applied or replicated | resign |
//! | leader: a follower's large messages reach a quorum but not this node (`forwarding`) | resign |
//! | leader: the disk is slow | resign |
//! | any node: disk writes take seconds | *sideline*: reject reads and writes, so that clients fail over immediately |
//!
//! **Invariants**
//! 1. None of this waits for the disk or for openraft's core, which may be blocked on the disk.
//! 2. A leader resigns by asking a successor to campaign, and then sends no Raft message for a while. To Raft that is a
//!    leadership transfer and a partition, so it is always safe. If the request is lost, the others wait for the lease
//!    to expire. If they elect nobody, the node continues to lead.

mod forwarding;
mod monitor;
mod quorum;
mod resignation;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use seams::Clock;
use storage::IoTimer;
use tokio::sync::Notify;
use types::{Backoff, NodeId, roughly};

use crate::options::Timing;

/// After resigning, a node neither resigns again nor counts as healthy for this long. This prevents leadership from
/// flapping.
const RESIGNATION_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(160));
/// How long a leader's resignation appears in its health report. After this time, the backoff between resignations is
/// also reset.
const RESIGNATION_MEMORY: Duration = Duration::from_secs(600);

/// Whether a voter makes progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The time since an entry was last applied here. A working cluster applies a tick every second.
    pub idle_for: Duration,
    /// True while a large entry or a snapshot is moving to or from this node.
    pub is_transferring: bool,
    /// The duration of the last write to disk, or the age of one that has not returned.
    pub disk_latency: Duration,
    /// True if the disk takes seconds while the other voters form a healthy quorum. The node then rejects reads and
    /// writes.
    pub is_sidelined: bool,
    /// The reason why this node gave up leadership, if it did so recently.
    pub resigned_because: Option<String>,
}

pub(crate) struct Vitals {
    clock: Arc<dyn Clock>,
    pub(crate) disk: IoTimer,
    pub(crate) apply: IoTimer,
    /// Set while this node accepts no new commands.
    is_resigning: AtomicBool,
    /// Set while this node sends no Raft messages either.
    is_silent: AtomicBool,
    /// Wakes the commands in flight when this node falls silent, because it may never learn their outcome.
    pub(crate) fell_silent: Notify,
    is_sidelined: AtomicBool,
    activity: Mutex<Activity>,
}

#[derive(Default)]
struct Activity {
    applied_at: Duration,
    transferred_at: Option<Duration>,
    /// The number of upload parts and snapshot chunks that each peer has accepted.
    parts_sent: BTreeMap<NodeId, u64>,
    resignation: Option<Resignation>,
    /// The time at which this follower began trying, so far without success, to forward commands larger than one
    /// network packet.
    forwarding_since: Option<Duration>,
    /// The term in which a follower reported that messages larger than one network packet do not reach this node.
    unreachable_in_term: Option<u64>,
}

#[derive(Clone)]
struct Resignation {
    at: Duration,
    reason: String,
    /// The number of resignations that led up to this one.
    earlier: u32,
}

impl Vitals {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            disk: IoTimer::new(clock.clone()),
            apply: IoTimer::new(clock.clone()),
            is_resigning: AtomicBool::new(false),
            is_silent: AtomicBool::new(false),
            fell_silent: Notify::new(),
            is_sidelined: AtomicBool::new(false),
            activity: Activity { applied_at: clock.monotonic(), ..Activity::default() }.into(),
            clock,
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    pub(crate) fn record_applied(&self) {
        self.activity.lock().applied_at = self.now();
    }

    /// Records that more of a large message has reached `peer`, or this node if `peer` is `None`.
    pub(crate) fn record_transfer(&self, peer: Option<NodeId>) {
        let mut activity = self.activity.lock();
        activity.transferred_at = Some(self.now());
        if let Some(peer) = peer {
            *activity.parts_sent.entry(peer).or_default() += 1;
        }
    }

    pub(crate) fn time_since_transfer(&self) -> Duration {
        self.activity.lock().transferred_at.map_or(Duration::MAX, |at| self.now().saturating_sub(at))
    }

    pub(crate) fn begin_forwarding(&self) {
        self.activity.lock().forwarding_since.get_or_insert(self.now());
    }

    pub(crate) fn end_forwarding(&self) {
        self.activity.lock().forwarding_since = None;
    }

    fn time_without_forwarding(&self) -> Duration {
        self.activity.lock().forwarding_since.map_or(Duration::ZERO, |since| self.now().saturating_sub(since))
    }

    pub(crate) fn is_resigning(&self) -> bool {
        self.is_resigning.load(Ordering::Relaxed)
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::Relaxed)
    }

    pub(crate) fn is_sidelined(&self) -> bool {
        self.is_sidelined.load(Ordering::Relaxed)
    }

    /// Returns the reason why clients should use another node, if there is one.
    pub(crate) fn check_serving(&self) -> Result<(), String> {
        if self.is_sidelined() {
            return Err(format!(
                "a write to this node's disk has taken {}, so use another control node",
                roughly(self.disk.latency())
            ));
        }
        Ok(())
    }

    pub(crate) fn summarize(&self, timing: &Timing) -> Health {
        let applied_at = self.activity.lock().applied_at;
        Health {
            idle_for: self.now().saturating_sub(applied_at),
            is_transferring: self.time_since_transfer() < timing.stall(),
            disk_latency: self.disk.latency(),
            is_sidelined: self.is_sidelined(),
            resigned_because: self.find_recent_resignation().map(|resignation| resignation.reason),
        }
    }

    fn record_resignation(&self, reason: String) {
        let earlier = self.find_recent_resignation().map_or(0, |last| last.earlier.saturating_add(1));
        self.activity.lock().resignation = Some(Resignation { at: self.now(), reason, earlier });
    }

    fn find_recent_resignation(&self) -> Option<Resignation> {
        self.activity.lock().resignation.clone().filter(|last| self.now() < last.at + RESIGNATION_MEMORY)
    }

    fn is_backing_off(&self) -> bool {
        self.find_recent_resignation()
            .is_some_and(|last| self.now() < last.at + RESIGNATION_BACKOFF.pause_after(last.earlier))
    }
}

#[cfg(test)]
mod tests {
    use seams::sim::ManualClock;

    use super::*;

    #[test]
    fn repeated_leader_resignations_increase_the_backoff() {
        let clock = Arc::new(ManualClock::at(Default::default()));
        let vitals = Vitals::new(clock.clone());
        let measure_backoff = || {
            let start = vitals.now();
            vitals.record_resignation(String::new());
            while vitals.is_backing_off() {
                clock.advance(Duration::from_secs(1));
            }
            (vitals.now() - start).as_secs()
        };

        assert_eq!([(); 6].map(|()| measure_backoff()), [10, 20, 40, 80, 160, 160]);
        clock.advance(RESIGNATION_MEMORY);
        assert_eq!(measure_backoff(), 10);
    }
}
