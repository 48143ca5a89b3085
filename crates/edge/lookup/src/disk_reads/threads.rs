//! Blocking threads, of which the most recently used one gets the next job.
//!
//! tokio's take turns instead. mimalloc keeps freed memory for the thread that allocated it, so one reader's lookups
//! would then leave buffers with each of them.

use std::{
    sync::{
        Arc, Weak,
        mpsc::{SendError, SyncSender, sync_channel},
    },
    thread::{self, ThreadId},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::oneshot;

const IDLE_MAX: Duration = Duration::from_secs(10);

/// A job calls its argument once the thread may be given another.
type Job = Box<dyn FnOnce(&dyn Fn()) + Send>;
type IdleThreads = Mutex<Vec<IdleThread>>;

struct IdleThread {
    id: ThreadId,
    jobs: SyncSender<Job>,
}

#[derive(Default)]
pub(super) struct Threads {
    idle: Arc<IdleThreads>,
}

impl Threads {
    /// The receiver fails if no thread can be started.
    pub(super) fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
        let (done, result) = oneshot::channel();
        self.assign(Box::new(move |release| {
            let value = work();
            release();
            let _ = done.send(value);
        }));
        result
    }

    fn assign(&self, job: Job) {
        let newest = self.idle.lock().pop();
        let sent = match newest {
            Some(thread) => thread.jobs.send(job),
            None => Err(SendError(job)),
        };

        if let Err(SendError(job)) = sent {
            let idle = Arc::downgrade(&self.idle);
            drop(thread::Builder::new().name("lookup".into()).spawn(move || run_jobs(&idle, job)));
        }
    }
}

fn run_jobs(idle: &Weak<IdleThreads>, first: Job) {
    let id = thread::current().id();
    let (jobs, queue) = sync_channel(1);
    let release = || {
        if let Some(idle) = idle.upgrade() {
            idle.lock().push(IdleThread { id, jobs: jobs.clone() });
        }
    };
    // If this thread is no longer listed, a job is on its way.
    let retire = || idle.upgrade().is_none_or(|idle| idle.lock().extract_if(.., |thread| thread.id == id).count() > 0);

    first(&release);
    loop {
        match queue.recv_timeout(IDLE_MAX) {
            Ok(job) => job(&release),
            Err(_) if retire() => return,
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[tokio::test]
    async fn consecutive_jobs_share_one_thread_after_a_burst() {
        let threads = Threads::default();
        let barrier = Arc::new(Barrier::new(4));
        let burst = std::iter::repeat_n(barrier, 4).map(|barrier| threads.run(move || barrier.wait()));
        futures::future::try_join_all(burst).await.unwrap();

        let first = threads.run(|| thread::current().id()).await;
        for _ in 0..10 {
            assert_eq!(threads.run(|| thread::current().id()).await, first);
        }
    }
}
