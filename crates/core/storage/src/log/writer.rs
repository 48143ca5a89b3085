//! The writing side of the log: a bounded queue of operations, which are written in groups.

use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
    thread::JoinHandle,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use seams::Disk;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::{
    Done, Drive, ENTRY_BYTES_MAX, LogError, LogOptions, LogReader, SMALL_BYTES_MAX, Slot, TornEnd,
    format::ENTRY_HEADER_BYTES,
    recover::{self, Recovered},
    segments::{EntryLocation, Operation, SegmentLog},
    view::View,
};

/// The maximum size of an append, which must fit in one block.
const APPEND_BYTES_MAX: usize = 64 << 20;

/// The minimum number of bytes that an operation is charged in the queue.
const WEIGHT_MIN: usize = 256;

/// How long a commit index hint waits to join a group commit before it is written on its own.
const HINT_WAIT: Duration = Duration::from_millis(2);

/// Creates a [`Done`] and the future that it completes. Dropping the future does not cancel the operation.
pub fn completion() -> (Done, impl Future<Output = Result<(), Arc<LogError>>>) {
    let (sender, receiver) = oneshot::channel();
    let done: Done = Box::new(move |result| drop(sender.send(result)));
    (done, async { receiver.await.unwrap_or_else(|_| Err(Arc::new(LogError::Closed))) })
}

/// A handle for writing. Clones share the log. When the last one is dropped, the writer thread drains the queue and
/// exits.
#[derive(Clone)]
pub struct LogWriter {
    shared: Arc<Shared>,
    _open: Arc<CloseOnDrop>,
}

struct CloseOnDrop(Arc<Shared>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.lock().closing = true;
        self.0.wake.notify_all();
    }
}

pub(super) struct Shared {
    inner: Mutex<Inner>,
    wake: Condvar,
    permits: Arc<Semaphore>,
    operations: metrics::Counter,
    pub(super) options: LogOptions,
    drive: Drive,
    torn_end: OnceLock<TornEnd>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
pub(super) struct Inner {
    pub(super) view: View,
    queue: VecDeque<Queued>,
    next_id: u64,
    /// The open files. `None` until they are opened, while a thread is writing, and permanently after a failure or
    /// close.
    log: Option<Box<SegmentLog>>,
    failed: Option<Arc<LogError>>,
    closing: bool,
    /// Whether the writer thread will wake on its own within [`HINT_WAIT`].
    is_lingering: bool,
    must_rotate: bool,
}

struct Queued {
    operation: Operation,
    waiter: Waiter,
    weight: usize,
}

/// The part of a queued operation that is needed to acknowledge it.
struct Waiter {
    id: u64,
    done: Done,
    /// The operation's share of the queue capacity.
    permit: OwnedSemaphorePermit,
}

impl Inner {
    /// Returns the failure that stopped the log, if there was one.
    pub(super) fn check_running(&self) -> Result<(), Arc<LogError>> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn has_urgent_work(&self) -> bool {
        self.queue.iter().any(|queued| self.closing || !queued.operation.is_hint())
    }

    /// Marks a group's appended entries as durable. `locations` has one item per entry, in order.
    fn mark_group_durable(&mut self, operations: &[Operation], waiters: &[Waiter], locations: &[EntryLocation]) {
        let mut remaining = locations;
        for (operation, waiter) in operations.iter().zip(waiters) {
            if let Operation::Append { first, entries } = operation {
                let (own, rest) = remaining.split_at(entries.len().min(remaining.len()));
                self.view.mark_durable(waiter.id, *first, own);
                remaining = rest;
            }
        }
    }
}

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Writes one group, or prepares the next segment if the queue is empty. Returns false if there was nothing to do,
    /// or if another thread is writing.
    fn write_group(&self) -> bool {
        self.write_group_if(|inner| !inner.queue.is_empty())
    }

    fn write_group_if(&self, is_due: fn(&Inner) -> bool) -> bool {
        let mut inner = self.lock();
        if !is_due(&inner) {
            return self.prepare_spare(inner);
        }

        // Take the log and the next group. While this thread holds the log, no other can write.
        let Some(mut log) = inner.log.take() else { return false };
        let group = self.take_group(&mut inner.queue);
        log.must_rotate |= std::mem::take(&mut inner.must_rotate);
        drop(inner);

        // Write and sync without holding the lock.
        let (operations, waiters): (Vec<_>, Vec<_>) =
            group.into_iter().map(|queued| (queued.operation, queued.waiter)).unzip();
        let result = log.commit(&operations).map_err(LogError::stopped).map_err(Arc::new);

        // Publish the result. After a failure, `inner.log` stays `None`, so nothing can be written again.
        let mut inner = self.lock();
        let mut abandoned = VecDeque::new();
        match &result {
            Ok(locations) => {
                inner.mark_group_durable(&operations, &waiters, locations);
                inner.view.set_files(&log.segments);
                inner.log = Some(log);
            }
            Err(error) => {
                inner.failed = Some(error.clone());
                abandoned = std::mem::take(&mut inner.queue);
                tracing::error!(
                    error = &**error as &dyn std::error::Error,
                    "the log has stopped accepting writes; fix the cause, then restart the node"
                );
            }
        }
        drop(inner);

        // Run the callbacks, again without the lock.
        self.operations.increment(operations.len() as u64);
        for Waiter { done, permit, .. } in waiters {
            drop(permit);
            done(result.as_ref().map(|_| ()).map_err(Arc::clone));
        }
        if let Err(error) = &result {
            fail_all(abandoned, error);
        }
        true
    }

    fn prepare_spare(&self, mut inner: MutexGuard<'_, Inner>) -> bool {
        let Some(mut log) = inner.log.take_if(|log| log.wants_spare()) else { return false };
        drop(inner);
        log.prepare_spare();
        self.lock().log = Some(log);
        true
    }

    fn take_group(&self, queue: &mut VecDeque<Queued>) -> Vec<Queued> {
        let mut group = Vec::new();
        let mut bytes = 0usize;
        while let Some(queued) =
            queue.pop_front_if(|next| group.is_empty() || bytes + next.weight <= self.options.group_bytes_max)
        {
            bytes += queued.weight;
            group.push(queued);
        }
        group
    }

    fn finish(&self) {
        let Some(mut log) = self.lock().log.take() else { return };
        if let Err(error) = log.finish() {
            self.lock().failed.get_or_insert(Arc::new(LogError::stopped(error)));
        }
    }

    /// The writer thread's main loop.
    fn run(&self) {
        let _guard = PanicGuard(self);
        let mut has_waited = false;

        loop {
            // A queued commit index hint is delayed briefly, so write it only after waiting. Write all other operations
            // immediately.
            if has_waited {
                self.write_group();
            }
            while self.write_group_if(Inner::has_urgent_work) {}

            let mut inner = self.lock();
            // Another thread may be writing a group with `append_here`. It puts the log back afterwards, and wakes this
            // thread if work remains.
            let is_log_in_use = inner.log.is_none() && inner.failed.is_none();
            if inner.queue.is_empty() && inner.closing && !is_log_in_use {
                break;
            }

            // Wait for more work. In a Raft log, a commit index hint usually arrives just after each write. Use a short
            // timeout in that case, so that the hint is picked up without the cost of waking this thread.
            let expects_hint = !has_waited && inner.view.slots[Slot::Committed as usize].is_some();
            has_waited = false;
            if is_log_in_use || (inner.queue.is_empty() && !expects_hint) {
                self.wake.wait(&mut inner);
            } else if !inner.has_urgent_work() {
                inner.is_lingering = true;
                has_waited = self.wake.wait_for(&mut inner, HINT_WAIT).timed_out();
                inner.is_lingering = false;
            }
        }

        self.finish();
    }

    /// Writes a group of queued operations on the calling thread. If another thread is already writing, leaves the
    /// group to that thread.
    fn write_here(&self) {
        let _guard = PanicGuard(self);

        let inner = self.lock();
        let can_write = inner.log.is_some() && !inner.queue.is_empty();
        drop(inner);
        if can_write {
            self.write_group();
        }

        let inner = self.lock();
        let has_work_left =
            !inner.queue.is_empty() || inner.closing || inner.log.as_ref().is_some_and(|log| log.wants_spare());
        drop(inner);
        if has_work_left {
            self.wake.notify_all();
        }
    }
}

fn fail_all(queue: VecDeque<Queued>, error: &Arc<LogError>) {
    for queued in queue {
        (queued.waiter.done)(Err(error.clone()));
    }
}

/// Stops the log if the writing thread panics. Otherwise callers would wait forever.
struct PanicGuard<'a>(&'a Shared);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let error = Arc::new(LogError::WriterDied);
            let mut inner = self.0.lock();
            inner.failed.get_or_insert(error.clone());
            let abandoned = std::mem::take(&mut inner.queue);
            drop(inner);

            self.0.wake.notify_all();
            fail_all(abandoned, &error);
        }
    }
}

impl LogWriter {
    /// Opens or creates the log. This blocks, because it reads the whole log.
    pub fn open(disk: Arc<dyn Disk>, options: LogOptions, drive: Drive) -> Result<(Self, LogReader), LogError> {
        let (writer, reader) = Self::detached(options, drive);
        writer.attach(disk)?;
        Ok((writer, reader))
    }

    /// Creates handles to an empty log, without touching any file. Nothing may be written until [`LogWriter::attach`]
    /// has succeeded.
    pub fn detached(options: LogOptions, drive: Drive) -> (Self, LogReader) {
        let shared = Arc::new(Shared {
            inner: Mutex::default(),
            wake: Condvar::new(),
            permits: Arc::new(Semaphore::new(options.queue_bytes_max.clamp(WEIGHT_MIN, u32::MAX as usize >> 1))),
            operations: metrics::counter!("cinnabar_log_operations_total", "log" => options.name),
            options,
            drive,
            torn_end: OnceLock::new(),
            thread: Mutex::new(None),
        });

        let reader = LogReader { shared: shared.clone() };
        (Self { _open: Arc::new(CloseOnDrop(shared.clone())), shared }, reader)
    }

    /// Opens or creates the files of a detached log. If they cannot be opened, the log stays detached. Blocks.
    pub fn attach(&self, disk: Arc<dyn Disk>) -> Result<(), LogError> {
        let shared = &self.shared;
        let Recovered { log, entries, cut: torn_end } = recover::open(disk, &shared.options)?;
        if let Some(torn_end) = torn_end {
            shared.torn_end.get_or_init(|| torn_end);
        }

        let mut inner = shared.lock();
        inner.view = View::new(&log, entries, shared.options.cache_bytes_max);
        inner.log = Some(Box::new(log));
        drop(inner);

        if shared.drive == Drive::Thread {
            let runner = shared.clone();
            let spawned = std::thread::Builder::new().name("log".into()).spawn(move || runner.run());
            let thread = spawned.map_err(LogError::io("start the thread for", &shared.options.dir))?;
            *shared.thread.lock() = Some(thread);
        }
        Ok(())
    }

    /// Makes the next write recreate the `marks` file and begin a new segment, so that a purge can remove the current
    /// one.
    pub fn rotate_segment(&self) {
        self.shared.lock().must_rotate = true;
    }

    /// Appends entries. `first` must be the next index. The entries are readable on return, and durable when `done` is
    /// called.
    ///
    /// The call waits while the queue is full. If it is cancelled while it waits, nothing was appended. After an error
    /// nothing was appended either, and `done` is dropped without a call.
    ///
    /// # Errors
    /// [`LogError::Gap`], [`LogError::TooLarge`] (for an entry over 16 MiB, or more than 64 MiB in all),
    /// [`LogError::Closed`], or the failure that stopped the log.
    pub async fn append(&self, first: u64, entries: Vec<Bytes>, done: Done) -> Result<(), Arc<LogError>> {
        check_entries(&entries)?;
        self.enqueue(Operation::Append { first, entries }, done).await
    }

    /// Like [`LogWriter::append`], but with [`Drive::Thread`] the caller's thread writes the group itself if no other
    /// thread is writing. So this call may block. It saves two thread switches for a caller that waits for `done`
    /// anyway.
    pub async fn append_here(&self, first: u64, entries: Vec<Bytes>, done: Done) -> Result<(), Arc<LogError>> {
        check_entries(&entries)?;
        self.push_operation(Operation::Append { first, entries }, done).await?;

        match self.shared.drive {
            Drive::Thread => self.shared.write_here(),
            Drive::Inline | Drive::Manual => self.drive(),
        }
        Ok(())
    }

    /// Removes the entries from `index` on. `done` works as in [`LogWriter::append`].
    ///
    /// # Errors
    /// [`LogError::Gap`] if `index` is past the end, [`LogError::Purged`] if it is before the start,
    /// [`LogError::Closed`], or the failure that stopped the log.
    pub async fn truncate_from(&self, index: u64, done: Done) -> Result<(), Arc<LogError>> {
        self.enqueue(Operation::Truncate { from: index }, done).await
    }

    /// Removes the entries before `index`, and stores `note`, for example the last purged log id. If `index` is past
    /// the end, the log becomes empty and continues at `index`. If it is not after the first entry, nothing changes,
    /// not even the note. Older segments that hold no other entries are deleted before `done` is called.
    ///
    /// # Errors
    /// [`LogError::TooLarge`] for a note over 1 KiB, [`LogError::Closed`], or the failure that stopped the log.
    pub async fn purge_before(&self, index: u64, note: Bytes, done: Done) -> Result<(), Arc<LogError>> {
        check_size("purge note", note.len(), SMALL_BYTES_MAX)?;
        self.enqueue(Operation::Purge { before: index, note }, done).await
    }

    /// Replaces a slot's value, which is visible on return. See [`Slot`] for its durability when `done` is called.
    ///
    /// # Errors
    /// [`LogError::TooLarge`] for a value over 1 KiB, [`LogError::Closed`], or the failure that stopped the log.
    pub async fn write_slot(&self, slot: Slot, bytes: Bytes, done: Done) -> Result<(), Arc<LogError>> {
        check_size("slot", bytes.len(), SMALL_BYTES_MAX)?;
        self.enqueue(Operation::Slot { slot, bytes }, done).await
    }

    async fn enqueue(&self, operation: Operation, done: Done) -> Result<(), Arc<LogError>> {
        let is_hint = operation.is_hint();
        self.push_operation(operation, done).await?;

        // Do not wake the writer thread for a commit index hint if it will wake on its own within `HINT_WAIT`.
        let can_wait = is_hint && self.shared.lock().is_lingering;
        if !can_wait {
            self.drive();
        }
        Ok(())
    }

    /// Makes an operation visible and puts it in the queue.
    async fn push_operation(&self, operation: Operation, done: Done) -> Result<(), Arc<LogError>> {
        let weight = operation.encoded_len().max(WEIGHT_MIN);
        // An operation that is larger than the queue waits until the queue is empty.
        let permits = weight.min(self.shared.options.queue_bytes_max.clamp(WEIGHT_MIN, u32::MAX as usize >> 1)) as u32;
        let permit =
            self.shared.permits.clone().acquire_many_owned(permits).await.map_err(|_| Arc::new(LogError::Closed))?;

        let mut inner = self.shared.lock();
        inner.check_running()?;
        if inner.closing {
            return Err(Arc::new(LogError::Closed));
        }

        // Queue even a no-op, as an empty append: its `done` signals that all earlier operations are durable.
        let has_effect = inner.view.check(&operation)?;
        let operation =
            if has_effect { operation } else { Operation::Append { first: inner.view.next(), entries: Vec::new() } };

        let id = inner.next_id;
        inner.next_id += 1;
        inner.view.make_visible(id, &operation);
        inner.queue.push_back(Queued { operation, waiter: Waiter { id, done, permit }, weight });
        Ok(())
    }

    /// Triggers a write of the queued operations, according to the [`Drive`] mode.
    fn drive(&self) {
        match self.shared.drive {
            Drive::Thread => {
                self.shared.wake.notify_all();
            }
            Drive::Inline => while self.shared.write_group() {},
            Drive::Manual => {}
        }
    }

    /// Writes one group, or prepares the next segment. Returns false if there was nothing to do. For [`Drive::Manual`].
    pub fn run_pending(&self) -> bool {
        self.shared.write_group()
    }

    /// The torn write that recovery discarded, if any.
    pub fn torn_end(&self) -> Option<&TornEnd> {
        self.shared.torn_end.get()
    }

    /// Writes the queued operations, marks the end as durable and stops the writer thread. Blocks. Later operations
    /// fail with [`LogError::Closed`].
    ///
    /// # Errors
    /// The failure that stopped the log.
    pub fn close(&self) -> Result<(), Arc<LogError>> {
        self.shared.lock().closing = true;
        self.shared.wake.notify_all();

        let thread = self.shared.thread.lock().take();
        match thread {
            // Called from a `done` callback on the writer thread, which cannot join itself and exits on its own.
            Some(thread) if thread.thread().id() == std::thread::current().id() => {}
            Some(thread) => {
                let _ = thread.join();
            }
            None if self.shared.drive == Drive::Thread => {}
            None => {
                while self.shared.write_group() {}
                self.shared.finish();
            }
        }

        self.shared.lock().check_running()
    }
}

fn check_entries(entries: &[Bytes]) -> Result<(), Arc<LogError>> {
    let longest = entries.iter().map(Bytes::len).max().unwrap_or(0);
    check_size("entry", longest, ENTRY_BYTES_MAX)?;
    check_size("append", entries.iter().map(|entry| entry.len() + ENTRY_HEADER_BYTES).sum(), APPEND_BYTES_MAX)
}

fn check_size(what: &'static str, got: usize, max: usize) -> Result<(), Arc<LogError>> {
    if got > max { Err(Arc::new(LogError::TooLarge { what, got, max })) } else { Ok(()) }
}
