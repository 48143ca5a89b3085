//! Bridges async and blocking code. Async streams pass disk work to [`Offload`], and blocking code waits for the
//! storage layer's async writers with [`block_on`].

use std::{
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    thread::{self, JoinHandle, Thread},
};

use tokio::{runtime::Handle, sync::oneshot, task::coop::unconstrained};

/// Runs blocking work on a thread where blocking is allowed. The simulation runs the work inline instead.
pub trait Offload: Send + Sync + 'static {
    /// Runs `work` once, or drops it if the process stops.
    fn run(&self, work: Box<dyn FnOnce() + Send>);

    /// Like [`Self::run`], for work that reads the whole replica.
    fn run_bulk(&self, work: Box<dyn FnOnce() + Send>) {
        self.run(work);
    }
}

/// Runs work in the caller's thread, for simulation and tests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Inline;

impl Offload for Inline {
    fn run(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

impl Offload for Handle {
    fn run(&self, work: Box<dyn FnOnce() + Send>) {
        drop(self.spawn_blocking(work));
    }

    /// mimalloc reserves freed memory for the thread that allocated it, so the work gets a thread that ends with it.
    fn run_bulk(&self, work: Box<dyn FnOnce() + Send>) {
        drop(self.spawn_blocking(|| thread::Builder::new().name("table".into()).spawn(work).map(JoinHandle::join)));
    }
}

/// Like [`run_blocking`], for work that reads the whole replica.
pub(crate) fn run_bulk<T: Send + 'static>(
    offload: &dyn Offload,
    work: impl FnOnce() -> T + Send + 'static,
) -> oneshot::Receiver<T> {
    let (sender, result) = oneshot::channel();
    offload.run_bulk(Box::new(move || drop(sender.send(work()))));
    result
}

/// Starts `work` on a thread that may block. The receiver fails if the work panicked or was dropped.
pub(crate) fn run_blocking<T: Send + 'static>(
    offload: &dyn Offload,
    work: impl FnOnce() -> T + Send + 'static,
) -> oneshot::Receiver<T> {
    let (sender, result) = oneshot::channel();
    offload.run(Box::new(move || {
        // If the caller was dropped, nobody needs the result.
        let _ = sender.send(work());
    }));
    result
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks this thread until `future` completes. If storage runs without background threads, the first poll completes
/// it.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut context = Context::from_waker(&waker);

    // Opt out of tokio's cooperative budget. Once a task has exhausted it, channels stay pending until the task yields,
    // which this thread never does.
    let mut future = pin!(unconstrained(future));
    loop {
        if let Poll::Ready(value) = future.as_mut().poll(&mut context) {
            return value;
        }
        thread::park();
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, pin::Pin};

    use tokio::task::coop::{consume_budget, has_budget_remaining};

    use super::*;

    #[tokio::test]
    async fn block_on_ignores_exhausted_task_budget() {
        while has_budget_remaining() {
            consume_budget().await;
        }

        let mut response = run_blocking(&Inline, || 7);
        assert_eq!(block_on(poll_fn(|context| Poll::Ready(Pin::new(&mut response).poll(context)))), Poll::Ready(Ok(7)));
    }
}
