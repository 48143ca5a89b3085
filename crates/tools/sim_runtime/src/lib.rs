//! A deterministic async runtime for tests: one thread, virtual time and seeded randomness.
//!
//! [`SimRuntime`] implements openraft's [`AsyncRuntime`], so a whole cluster can run in it. The clock advances only
//! when every task is blocked, and then jumps to the next timer. A sleep of an hour takes no real time, and a seed
//! reproduces a run exactly.
//!
//! **Invariants**
//! 1. Tasks are polled in the order in which they were woken.
//! 2. Timers fire in order of deadline, then of creation.
//! 3. A panic in a spawned task ends only that task, and its join handle returns an error.
//! 4. `block_on` panics on a deadlock: no task is ready and no timer is set. It never waits for another thread.

mod executor;
#[cfg(test)]
mod tests;
mod time;
mod watch;

use std::{fmt, io, panic::AssertUnwindSafe, rc::Rc, time::Duration};

use futures::{FutureExt, channel::oneshot};
use openraft::{AsyncRuntime, Instant as _, OptionalSend};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot};
use rand::rngs::SmallRng;

use crate::executor::Executor;
pub use crate::time::{SimInstant, SimSleep};

/// A single-threaded runtime on virtual time. Tasks and the clock persist between calls of `block_on`. Dropping the
/// runtime drops its tasks, the oldest first.
pub struct SimRuntime(Rc<Executor>);

impl SimRuntime {
    pub fn with_seed(seed: u64) -> Self {
        Self(Rc::new(Executor::new(seed)))
    }
}

impl Drop for SimRuntime {
    fn drop(&mut self) {
        self.0.drop_tasks();
    }
}

impl fmt::Debug for SimRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimRuntime")
    }
}

impl AsyncRuntime for SimRuntime {
    type JoinError = oneshot::Canceled;
    type JoinHandle<T: OptionalSend + 'static> = oneshot::Receiver<T>;
    type Sleep = SimSleep;
    type Instant = SimInstant;
    type TimeoutError = time::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = time::Timeout<T>;
    type ThreadLocalRng = SmallRng;
    type Watch = watch::SimWatch;
    // Tokio's own types are deterministic here: they wake their waiters in FIFO order, and need no Tokio runtime.
    type Mpsc = TokioMpsc;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let (sender, handle) = oneshot::channel();
        let task = AssertUnwindSafe(Box::pin(future)).catch_unwind().map(|result| {
            if let Ok(output) = result {
                // Sending fails if the join handle was dropped, which is fine.
                let _ = sender.send(output);
            }
        });

        Executor::current().spawn(task.boxed());
        handle
    }

    fn sleep(duration: Duration) -> SimSleep {
        SimSleep::until(SimInstant::now() + duration)
    }

    fn sleep_until(deadline: SimInstant) -> SimSleep {
        SimSleep::until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        time::Timeout::new(Self::sleep(duration), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: SimInstant, future: F) -> Self::Timeout<R, F> {
        time::Timeout::new(Self::sleep_until(deadline), future)
    }

    /// Tasks cannot be cancelled, so only a panic ends one without a result.
    fn is_panic(_error: &Self::JoinError) -> bool {
        true
    }

    fn thread_rng() -> SmallRng {
        Executor::current().fork_rng()
    }

    fn new(_threads: usize) -> Self {
        Self::with_seed(0)
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }

    /// Always fails, because a second thread would make the run nondeterministic.
    async fn spawn_blocking<F, T>(_work: F) -> io::Result<T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        Err(io::Error::new(io::ErrorKind::Unsupported, "the simulated runtime has no threads for blocking work"))
    }
}
