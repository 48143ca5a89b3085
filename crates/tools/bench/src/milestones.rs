//! Records when each change has reached each edge.
//!
//! Timestamps are recorded where the event occurs: in the control node's apply task and in each edge's follower.
//! Recording is one atomic store. Changes that an edge processes as a batch share a timestamp.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use runtime::RealClock;
use seams::Clock;
use tokio::sync::Notify;
use types::Position;

/// A step of a change on its way to an edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Milestone {
    /// The edge has verified the change, in memory only.
    Verified,
    /// The change is durable in the edge's log, and lookups see it.
    Readable,
}

impl Milestone {
    pub(crate) const ALL: [Self; 2] = [Self::Verified, Self::Readable];
}

/// The time at which each change reached one milestone, in nanoseconds, or 0 if it has not yet. Changes are numbered
/// from the first measured revision.
struct Track {
    timestamps: Vec<AtomicU64>,
    /// The number of changes that have reached the milestone.
    next: AtomicU64,
}

/// All timestamps, shared by the nodes that record them.
pub(crate) struct Milestones {
    clock: RealClock,
    /// The last revision before the measured ones, or `u64::MAX` before the measurement begins.
    base: AtomicU64,
    applied: Track,
    /// Each edge has one track for each [`Milestone`].
    edges: Vec<[Track; 2]>,
    /// The number of edges at which each change is readable.
    readable: Vec<AtomicU32>,
    progress: Notify,
}

impl Track {
    fn new(changes: usize) -> Self {
        Self { timestamps: (0..changes).map(|_| AtomicU64::new(0)).collect(), next: AtomicU64::new(0) }
    }

    /// Timestamps all changes up to `number` that have no timestamp yet, and returns their numbers. Must not be called
    /// concurrently.
    fn record(&self, number: u64, now: Duration) -> std::ops::Range<u64> {
        let from = self.next.load(Ordering::Relaxed);
        let to = (number + 1).min(self.timestamps.len() as u64);
        for timestamp in self.timestamps.iter().take(to as usize).skip(from as usize) {
            timestamp.store(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        }

        self.next.store(to.max(from), Ordering::Release);
        from..to.max(from)
    }

    fn time_of_change(&self, number: usize) -> Result<Duration> {
        let nanos = self.timestamps.get(number).map_or(0, |timestamp| timestamp.load(Ordering::Relaxed));
        if nanos == 0 { Err(anyhow::anyhow!("change {number} never arrived")) } else { Ok(Duration::from_nanos(nanos)) }
    }
}

impl Milestones {
    /// Preallocates the timestamps of `changes` changes.
    pub(crate) fn new(clock: RealClock, edges: u16, changes: usize) -> Arc<Self> {
        Arc::new(Self {
            clock,
            base: AtomicU64::new(u64::MAX),
            applied: Track::new(changes),
            edges: (0..edges).map(|_| [Track::new(changes), Track::new(changes)]).collect(),
            readable: (0..changes).map(|_| AtomicU32::new(0)).collect(),
            progress: Notify::new(),
        })
    }

    /// Measures all changes after `position` from now on.
    pub(crate) fn begin(&self, position: Position) {
        self.base.store(position.revision.get(), Ordering::Release);
    }

    /// Returns the zero-based index of the change at `position`, or `None` if the change precedes the measurement.
    pub(crate) fn number(&self, position: Position) -> Option<u64> {
        let base = self.base.load(Ordering::Acquire);
        position.revision.get().checked_sub(base)?.checked_sub(1)
    }

    /// Waits until the change with this number is readable at all edges.
    pub(crate) async fn wait_readable_everywhere(&self, number: u64) -> Result<()> {
        let count = self.readable.get(number as usize).context("more changes arrived than were measured")?;
        loop {
            let progress = self.progress.notified();
            if count.load(Ordering::Acquire) as usize >= self.edges.len() {
                return Ok(());
            }
            progress.await;
        }
    }

    /// Returns when the control node applied the change.
    pub(crate) fn applied(&self, number: usize) -> Result<Duration> {
        self.applied.time_of_change(number)
    }

    /// Returns when the change reached `milestone` at each edge.
    pub(crate) fn reached(&self, milestone: Milestone, number: usize) -> Result<Vec<Duration>> {
        self.edges.iter().map(|tracks| tracks[milestone as usize].time_of_change(number)).collect()
    }

    /// Returns the observer for the control node.
    pub(crate) fn control(self: &Arc<Self>) -> Arc<dyn control::ControlObserver> {
        Arc::new(ControlWatcher(self.clone()))
    }

    /// Returns the observers for the edges, by number.
    pub(crate) fn edges(self: &Arc<Self>) -> Vec<Arc<dyn edge::EdgeObserver>> {
        (0..self.edges.len()).map(|edge| Arc::new(EdgeWatcher { milestones: self.clone(), edge }) as _).collect()
    }

    fn record(&self, edge: usize, milestone: Milestone, position: Position) {
        let now = self.clock.monotonic();
        let Some(number) = self.number(position) else { return };
        let Some(tracks) = self.edges.get(edge) else { return };

        let marked = tracks[milestone as usize].record(number, now);
        if milestone == Milestone::Readable {
            for number in marked {
                let edges = self.readable[number as usize].fetch_add(1, Ordering::AcqRel) + 1;
                if edges as usize == self.edges.len() {
                    self.progress.notify_waiters();
                }
            }
        }
    }
}

struct ControlWatcher(Arc<Milestones>);

impl control::ControlObserver for ControlWatcher {
    fn applied(&self, position: Position) {
        let now = self.0.clock.monotonic();
        if let Some(number) = self.0.number(position) {
            self.0.applied.record(number, now);
        }
    }
}

struct EdgeWatcher {
    milestones: Arc<Milestones>,
    edge: usize,
}

impl edge::EdgeObserver for EdgeWatcher {
    fn verified(&self, position: Position) {
        self.milestones.record(self.edge, Milestone::Verified, position);
    }

    fn readable(&self, position: Position) {
        self.milestones.record(self.edge, Milestone::Readable, position);
    }
}

#[cfg(test)]
mod tests {
    use types::{Generation, Revision};

    use super::*;

    fn at(revision: u64) -> Position {
        Position::new(Generation::new(1), Revision::new(revision))
    }

    #[tokio::test]
    async fn batched_changes_each_get_a_timestamp() {
        let milestones = Milestones::new(RealClock::new(), 2, 3);
        let control = milestones.control();
        let edges = milestones.edges();

        // Changes before `begin` are ignored.
        control.applied(at(7));
        edges[0].readable(at(7));
        milestones.begin(at(7));

        control.applied(at(8));
        control.applied(at(10));
        assert!(milestones.applied(0).unwrap() <= milestones.applied(1).unwrap());
        assert_eq!(milestones.applied(1).unwrap(), milestones.applied(2).unwrap());

        edges[0].readable(at(9));
        edges[1].readable(at(8));
        assert_eq!(milestones.reached(Milestone::Readable, 0).unwrap().len(), 2);
        assert!(milestones.reached(Milestone::Readable, 1).is_err(), "edge 2 has not got there");

        for edge in &edges {
            edge.readable(at(10));
            edge.readable(at(10));
        }
        milestones.wait_readable_everywhere(2).await.unwrap();
        assert!(milestones.wait_readable_everywhere(3).await.is_err());
    }
}
