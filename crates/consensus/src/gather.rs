//! Collects waiting proposals, so that they enter the log together.
//!
//! One more entry costs little, at the leader and at every follower. One more group of entries costs much more: a message to each follower
//! and its answer, an fdatasync, copies of the shown nodes of the state, and the tasks that all of this wakes. So at most [`GROUPS_MAX`]
//! groups are on their way from proposal to reply. Meanwhile new proposals gather here, and leave as one group as soon as one of those has
//! its reply. A proposal never waits for others to join it: if the way is free, it leaves at once.
//!
//! **Invariants**
//! 1. While a proposal waits, a carrier task runs. The task ends only when nothing waits.
//! 2. A proposal that has waited past its deadline is not proposed any more.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::channel::oneshot;
use parking_lot::Mutex;

use crate::{
    Runtime,
    network::{AppliedEntry, LeaderAnswer},
    voter::Room,
};

/// How many groups may be on their way. While one is on the disks, the other is encoded, sent or applied.
const GROUPS_MAX: usize = 2;
/// The limits of a group, in commands and roughly in bytes. Small groups keep the wait short for the proposals behind them.
const GROUP_COMMANDS_MAX: usize = 512;
const GROUP_BYTES_MAX: usize = 4 << 20;

/// The proposals that wait for a carrier.
pub(crate) struct Gather<R: Runtime>(Mutex<Inner<R>>);

struct Inner<R: Runtime> {
    waiting: VecDeque<Waiting<R>>,
    carriers: usize,
}

pub(crate) struct Waiting<R: Runtime> {
    pub(crate) command: Bytes,
    /// The proposal counts as in flight until it has its answer, even if its caller has gone.
    pub(crate) room: Room,
    pub(crate) until: R::Instant,
    pub(crate) answer: oneshot::Sender<LeaderAnswer<AppliedEntry>>,
}

impl<R: Runtime> Gather<R> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Inner { waiting: VecDeque::new(), carriers: 0 }))
    }

    /// Adds a proposal. Returns true if it needs a new carrier.
    pub(crate) fn push(&self, waiting: Waiting<R>) -> bool {
        let mut inner = self.0.lock();
        inner.waiting.push_back(waiting);
        let free = inner.carriers < GROUPS_MAX;
        inner.carriers += usize::from(free);
        free
    }

    /// Takes the next group. If there is none, the carrier ends.
    pub(crate) fn take_group(&self) -> Option<Vec<Waiting<R>>> {
        let mut inner = self.0.lock();
        let (mut group, mut bytes) = (Vec::new(), 0);
        while group.len() < GROUP_COMMANDS_MAX
            && let Some(next) = inner.waiting.pop_front_if(|next| group.is_empty() || bytes + next.command.len() <= GROUP_BYTES_MAX)
        {
            bytes += next.command.len();
            group.push(next);
        }
        inner.carriers -= usize::from(group.is_empty());
        (!group.is_empty()).then_some(group)
    }
}
