//! The threads that serve callers. Each has its own connections to the edge and to the upstreams, so a request never
//! leaves its thread.
//!
//! A request passes three tasks, and each of them does little. On threads that share their tasks, waking one another
//! costs more than that.

use std::{io, num::NonZero, sync::Arc, thread, time::Duration};

use runtime::{RealClock, TokioSpawn};
use seams::Clock;
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{RunError, forward::Gateway};

/// More threads would only hold more idle connections.
const THREADS_MAX: usize = 8;
/// This is shorter than the time limit of a question to the edge.
const NEAR: Duration = Duration::from_secs(2);

pub(crate) struct ServingThreads {
    first: ServingThread,
    others: Vec<ServingThread>,
    _end_threads: DropGuard,
}

pub(crate) struct ServingThread {
    /// Each open connection holds a clone.
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) tasks: TokioSpawn,
}

impl ServingThreads {
    /// Starts a thread for each core, and calls `make` within the runtime of each. The threads end when the result is
    /// dropped.
    pub(crate) fn start(tasks: &TokioSpawn, make: impl Fn() -> Result<Gateway, RunError>) -> Result<Self, RunError> {
        let end = CancellationToken::new();
        let end_threads = end.clone().drop_guard();
        let start_one = || {
            let handle = start_thread(end.clone()).map_err(RunError::Thread)?;
            let _within = handle.enter();
            Ok(ServingThread { gateway: Arc::new(make()?), tasks: tasks.on_runtime(handle.clone()) })
        };
        let count = thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX);
        let first = start_one()?;
        let others = (1..count).map(|_| start_one()).collect::<Result<_, RunError>>()?;
        Ok(Self { first, others, _end_threads: end_threads })
    }

    /// Returns the first of the threads with the fewest connections. So callers that come one after the other find warm
    /// connections.
    pub(crate) fn choose(&self) -> &ServingThread {
        let count = |thread: &ServingThread| Arc::strong_count(&thread.gateway);
        self.others.iter().fold(&self.first, |best, thread| if count(thread) < count(best) { thread } else { best })
    }
}

fn start_thread(end: CancellationToken) -> io::Result<Handle> {
    let (sender, started) = std::sync::mpsc::sync_channel(1);
    thread::Builder::new().name("gateway".to_owned()).spawn(move || {
        match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = sender.send(Ok(runtime.handle().clone()));
                runtime.block_on(end.run_until_cancelled(keep_timer_near()));
            }
            Err(error) => drop(sender.send(Err(error))),
        }
    })?;
    started.recv().map_err(io::Error::other)?
}

/// tokio makes a system call for each timer that is earlier than all others. With this one, the time limits of a
/// request never are.
async fn keep_timer_near() {
    loop {
        RealClock::new().sleep(NEAR).await;
    }
}
