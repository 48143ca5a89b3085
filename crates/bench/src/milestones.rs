//! Records when each change has reached each edge.
//!
//! Marks are set on the threads where things happen: the control node's task that applies changes, and each edge's
//! follower. A mark is one atomic store. If an edge takes several changes together, they get their marks together.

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

/// The times at which changes got a mark, in nanoseconds. 0 means not yet. Changes are numbered from the first measured
/// revision.
struct Track {
    moments: Vec<AtomicU64>,
    /// The number of changes that have the mark.
    next: AtomicU64,
}

/// All marks. The nodes that set them share this.
pub(crate) struct Milestones {
    clock: RealClock,
    /// The last revision before the measured ones, or `u64::MAX` before the measurement begins.
    base: AtomicU64,
    applied: Track,
    /// Each edge has one track for each [`Milestone`].
    edges: Vec<[Track; 2]>,
    /// The number of edges at which each change is readable.
    readable: Vec<AtomicU32>,
    moved: Notify,
}

impl Track {
    fn new(changes: usize) -> Self {
        Self { moments: (0..changes).map(|_| AtomicU64::new(0)).collect(), next: AtomicU64::new(0) }
    }

    /// Marks all changes up to this number that have no mark yet, and returns their numbers. Only one thread may call
    /// this at a time.
    fn milestone(&self, number: u64, now: Duration) -> std::ops::Range<u64> {
        let from = self.next.load(Ordering::Relaxed);
        let to = (number + 1).min(self.moments.len() as u64);
        for moment in self.moments.iter().take(to as usize).skip(from as usize) {
            moment.store(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        }
        self.next.store(to.max(from), Ordering::Release);
        from..to.max(from)
    }

    fn time_of_change(&self, number: usize) -> Result<Duration> {
        let nanos = self.moments.get(number).map_or(0, |moment| moment.load(Ordering::Relaxed));
        if nanos == 0 { Err(anyhow::anyhow!("change {number} never arrived")) } else { Ok(Duration::from_nanos(nanos)) }
    }
}

impl Milestones {
    /// Makes room for the marks of this many changes.
    pub(crate) fn new(clock: RealClock, edges: u16, changes: usize) -> Arc<Self> {
        Arc::new(Self {
            clock,
            base: AtomicU64::new(u64::MAX),
            applied: Track::new(changes),
            edges: (0..edges).map(|_| [Track::new(changes), Track::new(changes)]).collect(),
            readable: (0..changes).map(|_| AtomicU32::new(0)).collect(),
            moved: Notify::new(),
        })
    }

    /// Measures all changes after `position` from now on.
    pub(crate) fn begin(&self, position: Position) {
        self.base.store(position.revision.get(), Ordering::Release);
    }

    /// Returns the number of a change among the measured ones.
    pub(crate) fn number(&self, position: Position) -> Option<u64> {
        let base = self.base.load(Ordering::Acquire);
        position.revision.get().checked_sub(base)?.checked_sub(1)
    }

    /// Waits until the change with this number is readable at all edges.
    pub(crate) async fn everywhere(&self, number: u64) -> Result<()> {
        let count = self.readable.get(number as usize).context("more changes arrived than were measured")?;
        loop {
            let moved = self.moved.notified();
            if count.load(Ordering::Acquire) as usize >= self.edges.len() {
                return Ok(());
            }
            moved.await;
        }
    }

    /// Returns when the control node applied the change.
    pub(crate) fn applied(&self, number: usize) -> Result<Duration> {
        self.applied.time_of_change(number)
    }

    /// Returns when the change got this mark at each edge.
    pub(crate) fn reached(&self, milestone: Milestone, number: usize) -> Result<Vec<Duration>> {
        self.edges.iter().map(|tracks| tracks[milestone as usize].time_of_change(number)).collect()
    }

    /// Returns the observer for the control node.
    pub(crate) fn control(self: &Arc<Self>) -> Arc<dyn control::ControlObserver> {
        Arc::new(ControlWatcher(self.clone()))
    }

    /// Returns the observers for the edges, by number.
    pub(crate) fn edges(self: &Arc<Self>) -> Vec<Arc<dyn edge::EdgeObserver>> {
        (0..self.edges.len()).map(|edge| Arc::new(EdgeWatcher(self.clone(), edge)) as _).collect()
    }

    fn milestone(&self, edge: usize, milestone: Milestone, position: Position) {
        let now = self.clock.monotonic();
        let (Some(number), Some(tracks)) = (self.number(position), self.edges.get(edge)) else { return };
        let marked = tracks[milestone as usize].milestone(number, now);
        if milestone == Milestone::Readable {
            for number in marked {
                let edges = self.readable[number as usize].fetch_add(1, Ordering::AcqRel) + 1;
                if edges as usize == self.edges.len() {
                    self.moved.notify_waiters();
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
            self.0.applied.milestone(number, now);
        }
    }
}

struct EdgeWatcher(Arc<Milestones>, usize);

impl edge::EdgeObserver for EdgeWatcher {
    fn verified(&self, position: Position) {
        self.0.milestone(self.1, Milestone::Verified, position);
    }

    fn readable(&self, position: Position) {
        self.0.milestone(self.1, Milestone::Readable, position);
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
    async fn milestones_mark_what_came_together_and_nothing_before_the_beginning() {
        let all = Milestones::new(RealClock::new(), 2, 3);
        let control = all.control();
        let edges = all.edges();
        control.applied(at(7));
        edges[0].readable(at(7));
        all.begin(at(7));
        control.applied(at(8));
        control.applied(at(10));
        assert!(all.applied(0).unwrap() <= all.applied(1).unwrap());
        assert_eq!(all.applied(1).unwrap(), all.applied(2).unwrap());
        edges[0].readable(at(9));
        edges[1].readable(at(8));
        assert_eq!(all.reached(Milestone::Readable, 0).unwrap().len(), 2);
        assert!(all.reached(Milestone::Readable, 1).is_err(), "edge 2 has not got there");
        for edge in &edges {
            edge.readable(at(10));
            edge.readable(at(10));
        }
        all.everywhere(2).await.unwrap();
        assert!(all.everywhere(3).await.is_err());
    }
}
