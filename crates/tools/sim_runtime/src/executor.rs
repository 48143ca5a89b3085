//! The run queue and the loop that polls it.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    pin::pin,
    rc::Rc,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::{SeedableRng, rngs::SmallRng};

use crate::time::Timers;

thread_local! {
    static CURRENT: RefCell<Option<Rc<Executor>>> = const { RefCell::new(None) };
}

type RunQueue = Mutex<VecDeque<Arc<TaskWaker>>>;

pub(crate) struct Executor {
    pub(crate) timers: Arc<Mutex<Timers>>,
    queue: Arc<RunQueue>,
    tasks: RefCell<BTreeMap<u64, BoxFuture<'static, ()>>>,
    next_task_id: Cell<u64>,
    rng: RefCell<SmallRng>,
}

impl Executor {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            timers: Arc::default(),
            queue: Arc::default(),
            tasks: RefCell::default(),
            next_task_id: Cell::new(0),
            rng: RefCell::new(SmallRng::seed_from_u64(seed)),
        }
    }

    pub(crate) fn try_current() -> Option<Rc<Self>> {
        CURRENT.with_borrow(Clone::clone)
    }

    #[expect(clippy::expect_used, reason = "openraft's runtime trait cannot return this error")]
    pub(crate) fn current() -> Rc<Self> {
        Self::try_current().expect("must be called inside SimRuntime::block_on")
    }

    pub(crate) fn fork_rng(&self) -> SmallRng {
        SmallRng::from_rng(&mut *self.rng.borrow_mut())
    }

    pub(crate) fn spawn(&self, future: BoxFuture<'static, ()>) {
        let id = self.schedule_new_task();
        self.tasks.borrow_mut().insert(id, future);
    }

    pub(crate) fn block_on<F: Future>(self: &Rc<Self>, future: F) -> F::Output {
        let _guard = self.enter();
        let mut main = pin!(future);
        let main_id = self.schedule_new_task();

        loop {
            let task = self.take_ready_task();
            let id = task.id;
            let waker = Waker::from(task);
            let mut context = Context::from_waker(&waker);

            if id != main_id {
                self.poll_task(id, &mut context);
            } else if let Poll::Ready(output) = main.as_mut().poll(&mut context) {
                return output;
            }
        }
    }

    pub(crate) fn drop_tasks(self: &Rc<Self>) {
        // Enter the runtime, because a task's destructor may read the clock or spawn another task.
        let _guard = self.enter();
        while !self.tasks.borrow().is_empty() {
            drop(self.tasks.take());
        }
    }

    fn enter(self: &Rc<Self>) -> EnterGuard {
        EnterGuard { previous: CURRENT.replace(Some(self.clone())) }
    }

    /// Allocates a task id and queues its first poll.
    fn schedule_new_task(&self) -> u64 {
        let id = self.next_task_id.get();
        self.next_task_id.set(id + 1);

        Arc::new(TaskWaker { id, is_queued: AtomicBool::new(false), queue: Arc::downgrade(&self.queue) }).wake();
        id
    }

    /// Pops the next task from the run queue. While the queue is empty, advances the clock to the next timer.
    fn take_ready_task(&self) -> Arc<TaskWaker> {
        loop {
            if let Some(task) = self.queue.lock().pop_front() {
                task.is_queued.store(false, Ordering::Relaxed);
                return task;
            }

            let expired = self.timers.lock().advance_clock();
            assert!(!expired.is_empty(), "deadlock: every task is blocked and no timer is set");
            for waker in expired {
                waker.wake();
            }
        }
    }

    fn poll_task(&self, id: u64, context: &mut Context<'_>) {
        // Take the task out of the map while polling it, because spawning a new task also borrows the map. A task that
        // is not in the map has already finished.
        let Some(mut future) = self.tasks.borrow_mut().remove(&id) else { return };

        if future.as_mut().poll(context).is_pending() {
            self.tasks.borrow_mut().insert(id, future);
        }
    }
}

struct EnterGuard {
    previous: Option<Rc<Executor>>,
}

impl Drop for EnterGuard {
    fn drop(&mut self) {
        CURRENT.set(self.previous.take());
    }
}

struct TaskWaker {
    id: u64,
    is_queued: AtomicBool,
    queue: Weak<RunQueue>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let was_queued = self.is_queued.swap(true, Ordering::Relaxed);
        if !was_queued && let Some(queue) = self.queue.upgrade() {
            queue.lock().push_back(self);
        }
    }
}
