//! Batches proposals, so that they are appended to the log together (group commit).
//!
//! An extra entry is cheap, on the leader and on every follower. An extra group costs much more: a round trip to each
//! follower, an fdatasync, copies of the tree nodes shared with the visible state, and several task wakeups. So at most
//! [`GROUPS_MAX`] groups are in flight, and the second starts only once it is as large as the first. Without that rule,
//! a few early proposals would take the second slot, and 16 writers would form groups of four. New proposals queue here
//! meanwhile. If nothing is in flight, a proposal is submitted immediately.
//!
//! **Invariants**
//! 1. A worker task runs while any proposal is queued. The last worker exits only when the queue is empty.
//! 2. A proposal whose deadline passes in the queue is never submitted.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::channel::oneshot;
use parking_lot::Mutex;

use crate::{
    Runtime,
    network::{AppliedEntry, LeaderResponse},
    voter::ProposalPermit,
};

/// How many groups may be in flight. While one is being synced, the other is encoded, sent or applied.
const GROUPS_MAX: usize = 2;
/// The limits of a group, in commands and roughly in bytes. Small groups keep the wait short for the proposals behind
/// them.
const GROUP_COMMANDS_MAX: usize = 512;
const GROUP_BYTES_MAX: usize = 4 << 20;

/// The proposals that are waiting for a worker task.
pub(crate) struct ProposalQueue<R: Runtime>(Mutex<Inner<R>>);

struct Inner<R: Runtime> {
    waiting: VecDeque<QueuedProposal<R>>,
    workers: usize,
    /// The number of proposals that workers have taken but not finished.
    in_flight: usize,
}

impl<R: Runtime> Inner<R> {
    fn is_group_due(&self) -> bool {
        self.waiting.len() >= self.in_flight
    }
}

pub(crate) struct QueuedProposal<R: Runtime> {
    pub(crate) command: Bytes,
    /// The proposal counts as in flight until it has a response, even if its caller is cancelled.
    pub(crate) permit: ProposalPermit,
    pub(crate) until: R::Instant,
    pub(crate) response: oneshot::Sender<LeaderResponse<AppliedEntry>>,
}

impl<R: Runtime> ProposalQueue<R> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Inner { waiting: VecDeque::new(), workers: 0, in_flight: 0 }))
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.0.lock().workers == 0
    }

    /// Queues a proposal. Returns true if the caller must spawn a worker.
    pub(crate) fn push(&self, waiting: QueuedProposal<R>) -> bool {
        let mut inner = self.0.lock();
        inner.waiting.push_back(waiting);
        let needs_worker = inner.workers < GROUPS_MAX && inner.is_group_due();
        inner.workers += usize::from(needs_worker);
        needs_worker
    }

    /// Takes the next group of proposals from the queue. `finished` is the size of the group that the calling worker
    /// has just completed. On `None`, the worker must exit.
    pub(crate) fn take_group(&self, finished: usize) -> Option<Vec<QueuedProposal<R>>> {
        let mut inner = self.0.lock();
        inner.in_flight -= finished;
        let is_due = inner.is_group_due();

        let mut group = Vec::new();
        let mut bytes = 0;
        while is_due
            && group.len() < GROUP_COMMANDS_MAX
            && let Some(next) =
                inner.waiting.pop_front_if(|next| group.is_empty() || bytes + next.command.len() <= GROUP_BYTES_MAX)
        {
            bytes += next.command.len();
            group.push(next);
        }

        if group.is_empty() {
            inner.workers -= 1;
            return None;
        }
        inner.in_flight += group.len();
        Some(group)
    }
}

#[cfg(test)]
mod tests {
    use openraft::Instant as _;
    use sim_runtime::{SimInstant, SimRuntime};

    use super::*;

    /// While one group is in flight, a second starts only once it is equally large.
    #[test]
    fn second_group_waits_for_enough_proposals() {
        SimRuntime::with_seed(1).block_on(async {
            let gather = ProposalQueue::<SimRuntime>::new();
            let waiting = || QueuedProposal {
                command: Bytes::new(),
                permit: ProposalPermit::default(),
                until: SimInstant::now(),
                response: oneshot::channel().0,
            };
            let push = || gather.push(waiting());
            let take = |finished| gather.take_group(finished).map(|group| group.len());

            assert_eq!([push(), push(), push()], [true, true, false]);
            assert_eq!([take(0), take(0)], [Some(3), None]);

            assert_eq!([push(), push(), push()], [false, false, true]);
            assert_eq!(take(0), Some(3));

            assert!(!push());
            assert_eq!([take(3), take(3), take(1)], [None, Some(1), None]);
        });
    }
}
