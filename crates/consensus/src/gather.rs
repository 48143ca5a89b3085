//! Collects waiting proposals, so that they enter the log together.
//!
//! One more entry costs little, at the leader and at every follower. One more group of entries costs much more: a
//! message to each follower and its response, an fdatasync, copies of the shown nodes of the state, and the tasks that
//! all of this wakes. So at most [`GROUPS_MAX`] groups are on their way from proposal to reply, and the second leaves
//! only if it is as large as the first. Without that rule, a few early proposals would take the second place, and 16
//! writers would form groups of four. Meanwhile new proposals gather here. If nothing is on its way, a proposal leaves
//! at once.
//!
//! **Invariants**
//! 1. While a proposal waits, a carrier task runs. The last one ends only when nothing waits.
//! 2. A proposal that has waited past its deadline is not proposed any more.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::channel::oneshot;
use parking_lot::Mutex;

use crate::{
    Runtime,
    network::{AppliedEntry, LeaderResponse},
    voter::Room,
};

/// How many groups may be on their way. While one is on the disks, the other is encoded, sent or applied.
const GROUPS_MAX: usize = 2;
/// The limits of a group, in commands and roughly in bytes. Small groups keep the wait short for the proposals behind
/// them.
const GROUP_COMMANDS_MAX: usize = 512;
const GROUP_BYTES_MAX: usize = 4 << 20;

/// The proposals that wait for a carrier.
pub(crate) struct Gather<R: Runtime>(Mutex<Inner<R>>);

struct Inner<R: Runtime> {
    waiting: VecDeque<Waiting<R>>,
    carriers: usize,
    /// The number of proposals that carriers have taken and not finished.
    on_their_way: usize,
}

impl<R: Runtime> Inner<R> {
    fn is_group_due(&self) -> bool {
        self.waiting.len() >= self.on_their_way
    }
}

pub(crate) struct Waiting<R: Runtime> {
    pub(crate) command: Bytes,
    /// The proposal counts as in flight until it has its response, even if its caller has gone.
    pub(crate) room: Room,
    pub(crate) until: R::Instant,
    pub(crate) response: oneshot::Sender<LeaderResponse<AppliedEntry>>,
}

impl<R: Runtime> Gather<R> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Inner { waiting: VecDeque::new(), carriers: 0, on_their_way: 0 }))
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.0.lock().carriers == 0
    }

    /// Adds a proposal. Returns true if it needs a new carrier.
    pub(crate) fn push(&self, waiting: Waiting<R>) -> bool {
        let mut inner = self.0.lock();
        inner.waiting.push_back(waiting);
        let free = inner.carriers < GROUPS_MAX && inner.is_group_due();
        inner.carriers += usize::from(free);
        free
    }

    /// Takes the next group, for a carrier whose last group had `finished` proposals. If none is due, the carrier ends.
    pub(crate) fn take_group(&self, finished: usize) -> Option<Vec<Waiting<R>>> {
        let mut inner = self.0.lock();
        inner.on_their_way -= finished;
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
        inner.on_their_way += group.len();
        inner.carriers -= usize::from(group.is_empty());
        (!group.is_empty()).then_some(group)
    }
}

#[cfg(test)]
mod tests {
    use openraft::Instant as _;
    use sim_runtime::{SimInstant, SimRuntime};

    use super::*;

    #[test]
    fn second_group_leaves_when_it_is_as_large_as_the_first_or_after_it() {
        SimRuntime::with_seed(1).block_on(async {
            let gather = Gather::<SimRuntime>::new();
            let waiting = || Waiting {
                command: Bytes::new(),
                room: Room::default(),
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
