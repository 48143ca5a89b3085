//! The threads that serve callers. Each has its own connections to the edge and to the upstreams, so a request never
//! leaves its thread.
//!
//! A request passes through three tasks that each do little work. On a work-stealing runtime, the cross-thread
//! wakeups would cost more than that work.

use std::{io, num::NonZero, sync::Arc, thread, time::Duration};

use runtime::{RealClock, TokioSpawn};
use seams::Clock;
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{RunError, forward::Gateway};

/// The maximum number of serving threads. More would only hold more idle connections.
const THREADS_MAX: usize = 8;
/// The period of the timer in `keep_short_timer_armed`. It must be shorter than the timeout of a request to the edge.
const SHORT_TIMER_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct ServingThreads {
    first: ServingThread,
    others: Vec<ServingThread>,
    _stop_guard: DropGuard,
}

pub(crate) struct ServingThread {
    /// The thread's request handler. Each open connection holds a clone, so the reference count measures the thread's
    /// load.
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) tasks: TokioSpawn,
}

impl ServingThreads {
    /// Starts one thread per core, and calls `make_gateway` inside each thread's runtime. The threads exit when the
    /// result is dropped.
    pub(crate) fn start(
        tasks: &TokioSpawn,
        make_gateway: impl Fn() -> Result<Gateway, RunError>,
    ) -> Result<Self, RunError> {
        let stop = CancellationToken::new();
        let stop_guard = stop.clone().drop_guard();
        let start_one = || {
            let handle = start_thread(stop.clone()).map_err(RunError::Thread)?;
            let _runtime_guard = handle.enter();
            Ok(ServingThread { gateway: Arc::new(make_gateway()?), tasks: tasks.on_runtime(handle.clone()) })
        };

        let count = thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX);
        let first = start_one()?;
        let others = (1..count).map(|_| start_one()).collect::<Result<_, RunError>>()?;
        Ok(Self { first, others, _stop_guard: stop_guard })
    }

    /// Returns the thread with the fewest client connections. A tie goes to the first such thread, so that under light
    /// load one thread keeps reusing its upstream connections.
    pub(crate) fn choose(&self) -> &ServingThread {
        let count = |thread: &ServingThread| Arc::strong_count(&thread.gateway);
        self.others.iter().fold(&self.first, |best, thread| if count(thread) < count(best) { thread } else { best })
    }
}

fn start_thread(stop: CancellationToken) -> io::Result<Handle> {
    let (sender, started) = std::sync::mpsc::sync_channel(1);
    thread::Builder::new().name("gateway".to_owned()).spawn(move || {
        match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = sender.send(Ok(runtime.handle().clone()));
                runtime.block_on(stop.run_until_cancelled(keep_short_timer_armed()));
            }
            Err(error) => drop(sender.send(Err(error))),
        }
    })?;

    started.recv().map_err(io::Error::other)?
}

/// Keeps a short timer pending, so that a request's timeout is never the earliest timer. This saves the system call
/// that tokio makes whenever a new timer becomes the earliest.
async fn keep_short_timer_armed() {
    loop {
        RealClock::new().sleep(SHORT_TIMER_INTERVAL).await;
    }
}
