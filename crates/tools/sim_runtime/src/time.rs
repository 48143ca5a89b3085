//! The virtual clock and its timers.

use std::{
    collections::BTreeMap,
    fmt,
    ops::{Add, AddAssign, Sub, SubAssign},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures::FutureExt;
use openraft::Instant;
use parking_lot::Mutex;

use crate::executor::Executor;

/// Nanoseconds since the runtime was created. The count is signed, because openraft computes instants before the start.
/// Addition and subtraction saturate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SimInstant(i64);

impl SimInstant {
    /// Returns `None` outside a simulated runtime, where `now` panics.
    pub fn try_now() -> Option<Self> {
        Executor::try_current().map(|executor| executor.timers.lock().now)
    }

    pub fn elapsed_since_start(self) -> Duration {
        self - Self(0)
    }
}

impl Instant for SimInstant {
    fn now() -> Self {
        Executor::current().timers.lock().now
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        let nanos = u64::try_from(duration.as_nanos()).ok()?;
        self.0.checked_add_unsigned(nanos).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        let nanos = u64::try_from(duration.as_nanos()).ok()?;
        self.0.checked_sub_unsigned(nanos).map(Self)
    }
}

impl Add<Duration> for SimInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        self.checked_add(duration).unwrap_or(Self(i64::MAX))
    }
}

impl Sub<Duration> for SimInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        self.checked_sub(duration).unwrap_or(Self(i64::MIN))
    }
}

impl Sub for SimInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        if self > earlier { Duration::from_nanos(self.0.abs_diff(earlier.0)) } else { Duration::ZERO }
    }
}

impl AddAssign<Duration> for SimInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl SubAssign<Duration> for SimInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

/// Identifies a timer. Timers fire in the order of their keys, so `deadline` must be the first field.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TimerKey {
    deadline: SimInstant,
    sequence: u64,
}

#[derive(Default)]
pub(crate) struct Timers {
    now: SimInstant,
    next_sequence: u64,
    pending: BTreeMap<TimerKey, Waker>,
}

impl Timers {
    /// Jumps to the earliest deadline, and returns the wakers of the timers that expire then.
    pub(crate) fn advance_clock(&mut self) -> Vec<Waker> {
        if let Some(first) = self.pending.keys().next() {
            self.now = first.deadline;
        }

        let mut expired = Vec::new();
        while let Some(timer) = self.pending.first_entry()
            && timer.key().deadline == self.now
        {
            expired.push(timer.remove());
        }
        expired
    }

    fn allocate_key(&mut self, deadline: SimInstant) -> TimerKey {
        self.next_sequence += 1;
        TimerKey { deadline, sequence: self.next_sequence }
    }
}

/// Completes when the virtual clock reaches a deadline. Dropping it cancels the timer.
pub struct SimSleep {
    key: TimerKey,
    timers: Arc<Mutex<Timers>>,
}

impl SimSleep {
    pub(crate) fn until(deadline: SimInstant) -> Self {
        let timers = Executor::current().timers.clone();
        let key = timers.lock().allocate_key(deadline);
        Self { key, timers }
    }
}

impl Future for SimSleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut timers = self.timers.lock();
        if timers.now >= self.key.deadline {
            return Poll::Ready(());
        }

        timers.pending.insert(self.key, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for SimSleep {
    fn drop(&mut self) {
        self.timers.lock().pending.remove(&self.key);
    }
}

#[derive(Debug)]
pub struct Elapsed;

impl fmt::Display for Elapsed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("timed out")
    }
}

pub struct Timeout<F> {
    sleep: SimSleep,
    future: Pin<Box<F>>,
}

impl<F> Timeout<F> {
    pub(crate) fn new(sleep: SimSleep, future: F) -> Self {
        Self { sleep, future: Box::pin(future) }
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        // As in Tokio, a future that is ready wins even after the deadline.
        if let Poll::Ready(output) = self.future.poll_unpin(context) {
            return Poll::Ready(Ok(output));
        }

        self.sleep.poll_unpin(context).map(|()| Err(Elapsed))
    }
}
