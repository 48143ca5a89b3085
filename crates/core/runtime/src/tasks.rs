//! Named background tasks on tokio, tracked until they finish.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use seams::{BoxFuture, Spawn};
use tokio::runtime::Handle;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// The number of running tasks for each name.
type Running = Arc<Mutex<BTreeMap<&'static str, usize>>>;

/// Starts tasks on a tokio runtime. Clones share the tracker and the tokens.
///
/// **Concurrency**: any thread may use it, even one that does not belong to tokio. To stop, the owner rejects new work
/// and then calls [`TokioSpawn::drain`]. Tasks with a loop must watch [`TokioSpawn::token`].
#[derive(Clone, Debug)]
pub struct TokioSpawn {
    handle: Handle,
    tracker: TaskTracker,
    running: Running,
    /// Signals all tasks to stop.
    cancel: CancellationToken,
    /// Aborts the tasks that did not stop in time.
    abandon: CancellationToken,
}

/// Tasks that were still running at the deadline, and were aborted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("these tasks did not finish within {deadline:?} and were aborted: {}", tasks.join(", "))]
pub struct Undrained {
    pub deadline: Duration,
    /// The names of the aborted tasks, without duplicates.
    pub tasks: Vec<&'static str>,
}

impl TokioSpawn {
    /// Creates a spawner on the runtime of `handle`. Cancelling `cancel` signals all its tasks to stop.
    pub fn new(handle: Handle, cancel: CancellationToken) -> Self {
        Self {
            handle,
            tracker: TaskTracker::new(),
            running: Running::default(),
            cancel,
            abandon: CancellationToken::new(),
        }
    }

    /// Returns a spawner on another runtime, which shares this one's tracker and tokens.
    #[must_use]
    pub fn on_runtime(&self, handle: Handle) -> Self {
        Self { handle, ..self.clone() }
    }

    /// Returns the token that is cancelled at shutdown. Each component should derive its own child token.
    pub fn token(&self) -> &CancellationToken {
        &self.cancel
    }

    /// Cancels the token and waits for all tasks to finish. Aborts those still running after `deadline`.
    pub async fn drain(&self, deadline: Duration) -> Result<(), Undrained> {
        self.cancel.cancel();
        self.tracker.close();
        if tokio::time::timeout(deadline, self.tracker.wait()).await.is_ok() {
            return Ok(());
        }

        let tasks = self.running.lock().keys().copied().collect();
        self.abandon.cancel();
        Err(Undrained { deadline, tasks })
    }
}

impl Spawn for TokioSpawn {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let guard = RunningGuard::new(name, &self.running);
        let abandon = self.abandon.clone();
        self.tracker.spawn_on(
            async move {
                let _guard = guard;
                abandon.run_until_cancelled_owned(task).await;
            },
            &self.handle,
        );
    }
}

/// Counts a task as running until dropped, so the count stays correct however the task exits.
struct RunningGuard {
    name: &'static str,
    running: Running,
}

impl RunningGuard {
    fn new(name: &'static str, running: &Running) -> Self {
        *running.lock().entry(name).or_default() += 1;
        Self { name, running: running.clone() }
    }
}

impl Drop for RunningGuard {
    fn drop(&mut self) {
        let mut running = self.running.lock();
        if let Some(count) = running.get_mut(self.name) {
            *count -= 1;
            if *count == 0 {
                running.remove(self.name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn drain_waits_for_cooperative_tasks() {
        let tasks = TokioSpawn::new(Handle::current(), CancellationToken::new());
        let (done, finished) = tokio::sync::oneshot::channel();
        let token = tasks.token().child_token();
        tasks.spawn(
            "loop",
            Box::pin(async move {
                token.cancelled().await;
                done.send(()).unwrap();
            }),
        );

        tasks.drain(Duration::from_secs(60)).await.unwrap();
        finished.await.unwrap();
    }

    #[tokio::test]
    async fn drain_aborts_tasks_that_miss_the_deadline() {
        let tasks = TokioSpawn::new(Handle::current(), CancellationToken::new());
        tasks.spawn("stuck", Box::pin(std::future::pending()));
        tasks.spawn("stuck", Box::pin(std::future::pending()));

        let error = tasks.drain(Duration::ZERO).await.unwrap_err();
        assert_eq!(error.to_string(), "these tasks did not finish within 0ns and were aborted: stuck");

        tasks.tracker.wait().await;
        assert!(tasks.running.lock().is_empty());
    }
}
