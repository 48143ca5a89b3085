//! Simulates processes in one thread. Each task belongs to a process, so a crash stops exactly that process's tasks.
//!
//! [`NodeRuntime`] is [`SimRuntime`] with one addition: a task that is spawned while a task of a [`Process`] is polled
//! belongs to that process too. Killing the process drops the futures of all its tasks at once, with everything that
//! they own, such as links, files and timers. `sim_runtime` provides everything else: virtual time, the order of polls,
//! and randomness.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use openraft::{AsyncRuntime, OptionalSend};
use seams::{BoxFuture, Spawn};
use sim_runtime::SimRuntime;

/// The longest simulated disk write between two group commits. A slow-disk fault lengthens every sleep up to this
/// duration. Apart from retries, only disk I/O sleeps so briefly.
pub(super) const DISK_WORK_MAX: Duration = Duration::from_millis(3);

thread_local! {
    static CURRENT: RefCell<Option<Process>> = const { RefCell::new(None) };
}

/// Locks a mutex, ignoring poisoning. Panics are reported separately, and other tasks continue with the data as it is.
pub(super) fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The tasks of one running process. Clones share it.
#[derive(Clone)]
pub(super) struct Process(Arc<Mutex<Tasks>>);

#[derive(Default)]
struct Tasks {
    /// Short sleeps represent disk I/O, and are multiplied by this factor. 0 is treated as 1.
    disk_slowdown: u32,
    next_id: u64,
    /// The running tasks in the order of spawning, in which they are also dropped.
    alive: BTreeMap<u64, Arc<dyn Kill>>,
    dead: bool,
    panics: u64,
}

trait Kill: Send + Sync {
    /// Drops the future at its current await point.
    fn kill(&self);
}

struct Slot<F>(Mutex<Option<Pin<Box<F>>>>);

impl<F: Future + Send> Kill for Slot<F> {
    fn kill(&self) {
        let future = lock(&self.0).take();
        drop(future);
    }
}

impl Default for Process {
    fn default() -> Self {
        Self::new()
    }
}

impl Process {
    /// Creates a process without tasks.
    pub(super) fn new() -> Self {
        Self(Arc::default())
    }

    /// Starts a task of this process.
    pub(super) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let _scope = ProcessScope::enter(self.clone());
        drop(NodeRuntime::spawn(future));
    }

    /// Runs a task in this process and waits for its result from outside. Returns `None` if the process dies first.
    pub(super) async fn call<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let (done, result) = tokio::sync::oneshot::channel();
        self.spawn(async move {
            // Sending fails if the caller has stopped waiting, which is fine.
            let _ = done.send(future.await);
        });
        result.await.ok()
    }

    /// Runs a future in the caller's own task, but on behalf of this process. Tasks that the future spawns belong to
    /// the process.
    pub(super) async fn inside<F: Future>(&self, future: F) -> F::Output {
        let mut future = std::pin::pin!(future);
        std::future::poll_fn(|context| {
            let _scope = ProcessScope::enter(self.clone());
            future.as_mut().poll(context)
        })
        .await
    }

    /// Kills the process between two polls. All its futures are dropped, the oldest first, and it cannot start new
    /// tasks.
    pub(super) fn kill(&self) {
        let alive = {
            let mut tasks = lock(&self.0);
            tasks.dead = true;
            std::mem::take(&mut tasks.alive)
        };

        let _scope = ProcessScope::enter(self.clone());
        for task in alive.into_values() {
            task.kill();
        }
    }

    /// Makes the disk of this process `times` times slower.
    pub(super) fn slow_disk(&self, times: u32) {
        lock(&self.0).disk_slowdown = times;
    }

    /// Returns the number of tasks of this process that have panicked.
    pub(super) fn panics(&self) -> u64 {
        lock(&self.0).panics
    }

    fn adopt(&self, task: Arc<dyn Kill>) -> Option<u64> {
        let mut tasks = lock(&self.0);
        if tasks.dead {
            drop(tasks);
            task.kill();
            return None;
        }

        let id = tasks.next_id;
        tasks.next_id += 1;
        tasks.alive.insert(id, task);
        Some(id)
    }

    fn remove_task(&self, id: u64, panicked: bool) {
        let mut tasks = lock(&self.0);
        tasks.alive.remove(&id);
        tasks.panics += u64::from(panicked);
    }
}

/// While this value lives, new tasks belong to a process.
struct ProcessScope(Option<Process>);

impl ProcessScope {
    fn enter(process: Process) -> Self {
        Self(CURRENT.with(|current| current.replace(Some(process))))
    }
}

impl Drop for ProcessScope {
    fn drop(&mut self) {
        let previous = self.0.take();
        CURRENT.with(|current| current.replace(previous));
    }
}

/// A task that belongs to a process. Once the process is killed, the future is gone and the task stays pending forever.
/// Nothing is left to wait for it.
struct ProcessTask<F: Future> {
    process: Process,
    id: Option<u64>,
    slot: Arc<Slot<F>>,
}

/// Counts a task's panic during unwinding.
struct PanicGuard<'a> {
    process: &'a Process,
    task: u64,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.process.remove_task(self.task, true);
        }
    }
}

impl<F: Future> Future for ProcessTask<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.get_mut();
        let Some(id) = this.id else { return Poll::Pending };
        let _scope = ProcessScope::enter(this.process.clone());
        let _panic_guard = PanicGuard { process: &this.process, task: id };

        let mut slot = lock(&this.slot.0);
        let Some(future) = slot.as_mut() else { return Poll::Pending };
        let polled = future.as_mut().poll(context);
        if polled.is_ready() {
            let completed = slot.take();
            drop(slot);
            drop(completed);
            this.process.remove_task(id, false);
        }
        polled
    }
}

/// The simulated runtime, with tasks that belong to processes.
#[derive(Debug)]
pub(super) struct NodeRuntime(SimRuntime);

impl NodeRuntime {
    /// Creates a runtime whose randomness follows from `seed`.
    pub(super) fn with_seed(seed: u64) -> Self {
        Self(SimRuntime::with_seed(seed))
    }
}

impl AsyncRuntime for NodeRuntime {
    type JoinError = <SimRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <SimRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <SimRuntime as AsyncRuntime>::Sleep;
    type Instant = <SimRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <SimRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <SimRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <SimRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <SimRuntime as AsyncRuntime>::Mpsc;
    type Watch = <SimRuntime as AsyncRuntime>::Watch;
    type Oneshot = <SimRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <SimRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        match CURRENT.with(|current| current.borrow().clone()) {
            None => SimRuntime::spawn(future),
            Some(process) => {
                let slot = Arc::new(Slot(Mutex::new(Some(Box::pin(future)))));
                let id = process.adopt(slot.clone());
                SimRuntime::spawn(ProcessTask { process, id, slot })
            }
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        let disk_slowdown = match CURRENT.with(|current| current.borrow().clone()) {
            Some(process) if duration <= DISK_WORK_MAX => lock(&process.0).disk_slowdown.max(1),
            _ => 1,
        };
        SimRuntime::sleep(duration * disk_slowdown)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        SimRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        SimRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        SimRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        SimRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        SimRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(<SimRuntime as AsyncRuntime>::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }

    /// Always fails, because the simulation has only one thread. The error reveals any component that was not
    /// configured to run its blocking work inline.
    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = Result<T, std::io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        SimRuntime::spawn_blocking(work)
    }
}

/// Lets production code spawn tasks in a simulated process, through the `Spawn` trait.
impl Spawn for Process {
    fn spawn(&self, _name: &'static str, task: BoxFuture<'static, ()>) {
        Self::spawn(self, task);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn killing_one_process_leaves_other_processes_running() {
        let mut runtime = NodeRuntime::with_seed(1);
        let counts = Arc::new(Mutex::new((0, 0)));

        runtime.block_on(async {
            let process = Process::new();
            let inner = counts.clone();
            process.spawn(async move {
                drop(NodeRuntime::spawn(async move {
                    loop {
                        NodeRuntime::sleep(Duration::from_secs(1)).await;
                        lock(&inner).0 += 1;
                    }
                }));
            });

            let outer = counts.clone();
            drop(NodeRuntime::spawn(async move {
                loop {
                    NodeRuntime::sleep(Duration::from_secs(1)).await;
                    lock(&outer).1 += 1;
                }
            }));

            NodeRuntime::sleep(Duration::from_millis(2500)).await;
            process.kill();
            NodeRuntime::sleep(Duration::from_millis(2000)).await;
            assert_eq!(process.call(async { 1 }).await, None, "a dead process starts nothing");
        });

        assert_eq!(*lock(&counts), (2, 4));
    }

    #[test]
    fn process_counts_task_panics() {
        let mut runtime = NodeRuntime::with_seed(1);
        runtime.block_on(async {
            let process = Process::new();
            assert_eq!(process.call(async { panic!("on purpose") }).await, None::<()>);
            assert_eq!(process.panics(), 1);
        });
    }
}
