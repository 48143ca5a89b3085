//! Updates a table in the background. Batches are queued, and a separate thread applies them.
//!
//! The table may lag, because the log holds the newer changes. An up-to-date table only shortens the next start. So the
//! thread waits a while before it writes ([`WriteBehindOptions::linger`]). Values that are overwritten in that time,
//! such as the position that each batch stores, are never written at all. This matters because every flush of sled
//! wakes its threads, writes and syncs, however small it is. On an edge with a few writes a second, flushes were half
//! of all its work.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::{Arc, OnceLock},
    thread::JoinHandle,
    time::Duration,
};

use parking_lot::{Condvar, Mutex, MutexGuard};
use seams::{Table, TableBatch, TableError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError, watch};

use crate::log::Drive;

/// The bookkeeping overhead of a queued batch, in bytes. It counts towards the queue's size limit.
const BATCH_WEIGHT: usize = 128;
/// The overhead in bytes that is charged for each queued record.
const RECORD_WEIGHT: usize = 64;
/// The assumed size of a record that is not encoded yet, chosen so that about a thousand such records share a flush.
const DEFERRED_WEIGHT: usize = 2 << 10;
/// The maximum number of records in one merged write. Limited, because sled keeps the replaced data in memory until a
/// write completes: about 10 KiB per record, even for a deletion.
const WRITE_RECORDS_MAX: usize = 128;

/// Records that the sender already has in memory. They are encoded just before the write, so the queue needs no copy.
pub struct Deferred {
    pub records: usize,
    /// The queue capacity that these records use.
    pub bytes: usize,
    /// Adds the records to their batch.
    pub encode: Box<dyn FnOnce(&mut TableBatch) + Send>,
}

#[derive(Clone, Debug)]
pub struct WriteBehindOptions {
    /// The queue capacity. Senders wait while it is full, which throttles them to the speed of the disk.
    pub queue_bytes_max: usize,
    /// The maximum size of the batches that share a flush. A single larger batch is written alone.
    pub merge_bytes_max: usize,
    /// How long the thread waits for more batches. The wait ends early when enough bytes are queued, a sender needs
    /// room, or the table is closed. For [`Drive::Thread`].
    pub linger: Duration,
}

impl Default for WriteBehindOptions {
    /// Queues up to 64 MiB, and flushes after 2 MiB or two seconds. After a crash, startup must therefore replay up to
    /// two more seconds of the log, which takes about 0.2 s under heavy write load.
    fn default() -> Self {
        Self { queue_bytes_max: 64 << 20, merge_bytes_max: 2 << 20, linger: Duration::from_secs(2) }
    }
}

impl WriteBehindOptions {
    /// The queued size at which the thread stops waiting for more batches. At most half the queue, so that senders
    /// still have room during the write.
    fn flush_threshold(&self) -> usize {
        self.merge_bytes_max.min(self.queue_bytes_max / 2)
    }
}

#[derive(Clone, Debug, Default)]
pub struct Durable {
    /// The sequence number that the caller gave the last durable batch. 0 before the first one.
    pub mark: u64,
    /// The first failure. After it, nothing is written any more.
    pub error: Option<Arc<TableError>>,
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum WriteBehindError {
    /// The table failed, now or earlier.
    #[error("the table failed and no longer accepts writes; it will be rebuilt automatically")]
    Failed(#[source] Arc<TableError>),
    #[error("the table is closed")]
    Closed,
}

/// Applies batches to a table in order, on another thread. Queued batches are merged and share a flush. On drop, the
/// thread drains the queue and exits.
pub struct WriteBehind {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for WriteBehind {
    fn drop(&mut self) {
        self.shared.lock().closing = true;
        self.shared.wake.notify_all();
    }
}

struct Shared {
    inner: Mutex<Inner>,
    wake: Condvar,
    permits: Arc<Semaphore>,
    durable: watch::Sender<Durable>,
    options: WriteBehindOptions,
    drive: Drive,
    written: OnceLock<OnWritten>,
}

/// Called after each flush with the sequence number of the last batch written.
type OnWritten = Box<dyn Fn(u64) + Send + Sync>;

struct Inner {
    queue: VecDeque<Queued>,
    /// The estimated size of all queued batches.
    bytes: usize,
    /// `None` while a thread is writing, and after a failure or close.
    table: Option<Box<dyn Table>>,
    closing: bool,
    /// Makes the writer thread write without waiting for more batches. Cleared once the queue is empty.
    flush_requested: bool,
}

struct Queued {
    mark: u64,
    batch: TableBatch,
    deferred: Option<Deferred>,
    weight: usize,
    _permit: OwnedSemaphorePermit,
}

impl Queued {
    fn count_records(&self) -> usize {
        self.batch.writes.len() + self.deferred.as_ref().map_or(0, |deferred| deferred.records)
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Writes the waiting batches, up to the merge limit. Returns false if there was nothing to do, or if another
    /// thread is writing.
    fn write_merged(&self) -> bool {
        let mut inner = self.lock();
        if inner.queue.is_empty() {
            return false;
        }
        let Some(mut table) = inner.table.take() else { return false };
        let mut taken = self.take_batches(&mut inner);
        drop(inner);

        let mark = taken.last().map_or(0, |last| last.mark);
        match write_and_flush(&mut *table, &mut taken) {
            Ok(()) => {
                if let Some(written) = self.written.get() {
                    written(mark);
                }
                self.lock().table = Some(table);
                self.durable.send_modify(|durable| durable.mark = mark);
            }
            Err(error) => {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "the table failed; it will be rebuilt automatically"
                );
                self.fail(error);
            }
        }

        // Release the queue permits of the written batches.
        drop(taken);
        true
    }

    /// Takes the first batches from the queue, up to the merge limit.
    fn take_batches(&self, inner: &mut Inner) -> Vec<Queued> {
        let mut taken = Vec::new();
        let mut bytes = 0usize;
        while let Some(queued) =
            inner.queue.pop_front_if(|next| taken.is_empty() || bytes + next.weight <= self.options.merge_bytes_max)
        {
            bytes += queued.weight;
            taken.push(queued);
        }

        inner.bytes -= bytes;
        inner.flush_requested &= !inner.queue.is_empty();
        taken
    }

    /// Makes the thread write now instead of collecting more batches, because a caller is waiting.
    fn request_flush(&self) {
        self.lock().flush_requested = true;
        self.wake.notify_all();
    }

    fn fail(&self, error: TableError) {
        let error = Arc::new(error);
        self.durable.send_modify(|durable| {
            durable.error.get_or_insert(error);
        });

        // Clearing the queue frees its permits. Senders that wait for room wake up and see the failure.
        let mut inner = self.lock();
        inner.queue.clear();
        inner.bytes = 0;
    }

    fn run(&self) {
        let _guard = PanicGuard(self);
        loop {
            let mut inner = self.lock();
            while inner.table.is_some() && inner.queue.is_empty() && !inner.closing {
                self.wake.wait(&mut inner);
            }
            if inner.table.is_none() || inner.queue.is_empty() {
                break;
            }

            let should_linger = |inner: &mut Inner| {
                !inner.closing && !inner.flush_requested && inner.bytes < self.options.flush_threshold()
            };
            self.wake.wait_while_for(&mut inner, should_linger, self.options.linger);
            drop(inner);

            // Write only once, and then wait for more batches again. Otherwise a steady stream would keep the thread
            // flushing a few records at a time.
            self.write_merged();
        }

        self.drop_table();
    }

    fn drop_table(&self) {
        let table = self.lock().table.take();
        drop(table);
    }

    fn check_running(&self) -> Result<(), WriteBehindError> {
        match &self.durable.borrow().error {
            Some(error) => Err(WriteBehindError::Failed(error.clone())),
            None => Ok(()),
        }
    }
}

/// Merges the batches into writes, never splitting a batch, then flushes. Within a write, a key's last value wins.
fn write_and_flush(table: &mut dyn Table, taken: &mut [Queued]) -> Result<(), TableError> {
    metrics::counter!("cinnabar_table_merged_batches_total").increment(taken.len() as u64);

    let mut records = BTreeMap::new();
    let mut has_written = false;
    let mut taken = taken.iter_mut().peekable();
    while let Some(queued) = taken.next() {
        let mut batch = mem::take(&mut queued.batch);
        if let Some(deferred) = queued.deferred.take() {
            (deferred.encode)(&mut batch);
        }
        records.extend(batch.writes);

        let is_full = taken.peek().is_none_or(|next| records.len() + next.count_records() > WRITE_RECORDS_MAX);
        if is_full && !records.is_empty() {
            table.write(&TableBatch { writes: mem::take(&mut records).into_iter().collect() })?;
            has_written = true;
        }
    }

    if has_written {
        table.flush()?;
        metrics::counter!("cinnabar_table_flushes_total").increment(1);
    }
    Ok(())
}

/// Reports the failure if the thread panics. Without this, callers would wait for ever.
struct PanicGuard<'a>(&'a Shared);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail(super::failed("write", "the writer thread exited unexpectedly"));
        }
    }
}

impl WriteBehind {
    /// Takes ownership of the table, and starts the writer thread for [`Drive::Thread`].
    pub fn start(table: Box<dyn Table>, options: WriteBehindOptions, drive: Drive) -> Result<Self, TableError> {
        let shared = Arc::new(Shared {
            inner: Mutex::new(Inner {
                queue: VecDeque::new(),
                bytes: 0,
                table: Some(table),
                closing: false,
                flush_requested: false,
            }),
            wake: Condvar::new(),
            permits: Arc::new(Semaphore::new(permits_max(&options))),
            durable: watch::Sender::new(Durable::default()),
            options,
            drive,
            written: OnceLock::new(),
        });

        let thread = if drive == Drive::Thread {
            let runner = shared.clone();
            let spawned = std::thread::Builder::new().name("table".into()).spawn(move || runner.run());
            Some(spawned.map_err(super::io_failed("start"))?)
        } else {
            None
        };
        Ok(Self { shared, thread: Mutex::new(thread) })
    }

    /// Sets a callback that receives a batch's sequence number (`mark`) once the batch is readable and durable in the
    /// table. It runs on the thread that writes, in order. Call this once, before the first batch.
    pub fn on_written(&self, written: impl Fn(u64) + Send + Sync + 'static) {
        let _ = self.shared.written.set(Box::new(written));
    }

    /// Queues a batch, waiting while the queue is full. `mark` is the batch's sequence number, and must not decrease.
    /// If the call is cancelled while it waits, the batch is not queued.
    ///
    /// # Errors
    /// [`WriteBehindError`]. The batch is not queued.
    pub async fn push(&self, mark: u64, batch: TableBatch) -> Result<(), WriteBehindError> {
        self.push_with(mark, batch, None).await
    }

    /// Like [`WriteBehind::push`], but the `deferred` records are added to the batch just before it is written.
    pub async fn push_with(
        &self,
        mark: u64,
        batch: TableBatch,
        deferred: Option<Deferred>,
    ) -> Result<(), WriteBehindError> {
        let weigh =
            |(key, value): &(Vec<u8>, Option<Vec<u8>>)| RECORD_WEIGHT + key.len() + value.as_ref().map_or(0, Vec::len);
        let batch_weight = BATCH_WEIGHT + batch.writes.iter().map(weigh).sum::<usize>();
        let (records, bytes) = deferred.as_ref().map_or((0, 0), |deferred| (deferred.records, deferred.bytes));
        let weight = batch_weight + records * DEFERRED_WEIGHT;

        let permits = (batch_weight + bytes).min(permits_max(&self.shared.options)) as u32;
        let permit = match self.shared.permits.clone().try_acquire_many_owned(permits) {
            Err(TryAcquireError::NoPermits) => {
                self.shared.request_flush();
                self.shared.permits.clone().acquire_many_owned(permits).await.map_err(|_| WriteBehindError::Closed)?
            }
            permit => permit.map_err(|_| WriteBehindError::Closed)?,
        };

        let should_wake = {
            let mut inner = self.shared.lock();
            self.shared.check_running()?;
            if inner.closing {
                return Err(WriteBehindError::Closed);
            }

            let was_empty = inner.queue.is_empty();
            let threshold = self.shared.options.flush_threshold();
            let before = inner.bytes;
            inner.bytes += weight;
            inner.queue.push_back(Queued { mark, batch, deferred, weight, _permit: permit });
            was_empty || (before < threshold && inner.bytes >= threshold)
        };

        match self.shared.drive {
            // Wake the writer thread only if this is the first queued batch, or if the queue has just become large
            // enough to flush.
            Drive::Thread if should_wake => {
                self.shared.wake.notify_all();
            }
            Drive::Inline => while self.shared.write_merged() {},
            Drive::Thread | Drive::Manual => {}
        }
        Ok(())
    }

    /// How much can be queued without waiting.
    pub fn free_bytes(&self) -> usize {
        self.shared.permits.available_permits()
    }

    pub fn durable(&self) -> Durable {
        self.shared.durable.borrow().clone()
    }

    /// Waits until the batch with the sequence number `mark` is durable, or the table has failed.
    pub async fn wait_for(&self, mark: u64) {
        let mut durable = self.watch();
        if durable.borrow().mark < mark {
            self.shared.request_flush();
            let _ = durable.wait_for(|durable| durable.mark >= mark || durable.error.is_some()).await;
        }
    }

    /// Returns a receiver that sees each change of [`WriteBehind::durable`].
    pub fn watch(&self) -> watch::Receiver<Durable> {
        self.shared.durable.subscribe()
    }

    /// Writes some of the waiting batches. Returns false if there are none. For [`Drive::Manual`].
    pub fn run_pending(&self) -> bool {
        self.shared.write_merged()
    }

    /// Drains the queue, stops the thread and drops the table. Blocks. Later batches are rejected.
    pub fn close(&self) -> Result<(), WriteBehindError> {
        self.shared.lock().closing = true;
        self.shared.wake.notify_all();

        let thread = self.thread.lock().take();
        match thread {
            Some(thread) => {
                let _ = thread.join();
            }
            None if self.shared.drive == Drive::Thread => {}
            None => {
                while self.shared.write_merged() {}
                self.shared.drop_table();
            }
        }

        self.shared.check_running()
    }
}

fn permits_max(options: &WriteBehindOptions) -> usize {
    options.queue_bytes_max.clamp(BATCH_WEIGHT, u32::MAX as usize >> 1)
}
