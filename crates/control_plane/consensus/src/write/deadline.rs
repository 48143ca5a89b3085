//! The deadline of a proposal. It restarts whenever a large transfer makes progress, so neither a large entry on a slow
//! link nor the entries queued behind it time out.

use std::{pin::pin, time::Duration};

use openraft::Instant as _;

use crate::{Runtime, voter::Voter};

/// The longest that a proposal may wait, whatever timeout its caller sets.
const WAIT_MAX: Duration = Duration::from_secs(600);

pub(crate) struct Deadline<'a, R: Runtime> {
    voter: &'a Voter<R>,
    started: R::Instant,
    /// The hard limit, which progress does not extend.
    limit: Duration,
}

impl<'a, R: Runtime> Deadline<'a, R> {
    pub(crate) fn new(voter: &'a Voter<R>, limit: Duration) -> Self {
        Self { voter, started: R::Instant::now(), limit: limit.min(WAIT_MAX) }
    }

    pub(super) fn elapsed(&self) -> Duration {
        R::Instant::now() - self.started
    }

    /// Returns when the deadline expires if there is no further progress.
    pub(super) fn end(&self) -> R::Instant {
        let last_progress = self.elapsed().saturating_sub(self.voter.core.vitals.time_since_transfer());
        self.started + self.limit.min(last_progress + self.voter.timing.deadline)
    }

    pub(super) fn time_left(&self) -> Duration {
        self.end() - R::Instant::now()
    }

    pub(super) fn time_until_limit(&self) -> Duration {
        self.limit.saturating_sub(self.elapsed())
    }

    /// Runs `work` until a little after the deadline: see [`Voter::add_grace`].
    pub(super) async fn run<T: Send>(&self, work: impl Future<Output = T> + Send) -> Option<T> {
        let mut work = pin!(work);
        loop {
            let end = self.started + self.voter.add_grace(self.end() - self.started);
            if let Ok(outcome) = R::timeout_at(end, work.as_mut()).await {
                return Some(outcome);
            }
            if self.time_left().is_zero() {
                return None;
            }
        }
    }
}
