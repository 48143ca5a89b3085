//! Moves the changes of the held state out of memory, in the background. A *spill* writes the overlay to a run, and a
//! *fold* merges all layers into a new table. `docs/internals/edge-storage.md` describes the design.
//!
//! | event | when |
//! |---|---|
//! | a spill | at 1/32 of the table's size, but between 2 and 16 MiB; at 2 MiB before a fold |
//! | a fold | after a snapshot; at 8 runs; after as many changes as start a snapshot file |
//! | a fold for fewer changes | after 30 s, if they amount to 1/32 of the table |
//! | a fold for any change | after 30 s, or 16 s for each MiB of the table if that is longer |
//! | a fold at shutdown | if the table has at most 4 MiB with its waiting changes |
//!
//! **Invariants**
//! 1. At most one fold and one spill run. The fold replaces the lowest layers, and the spill the highest one.
//! 2. Neither changes a record or a position. Replication waits for neither, and survives their failure.
//! 3. A table is kept only if the records that were read back from it have the signed state root.
//! 4. Folds and snapshot files take turns. A snapshot file that outlasted a fold would keep the replaced table, its
//!    cache and its overlays in memory.

use std::{io, sync::Arc, time::Duration};

use state::{BucketSizes, Layer, Propagated};
use table::{Table, TableDir, TableWriter};
use tokio::sync::oneshot::{Receiver, error::TryRecvError};
use tokio_util::sync::CancellationToken;
use types::{Backoff, Position};

use super::{FollowerCore, verify::VerifiedState};
use crate::{
    FeedError, Offload, VerifyError,
    blocking::{block_on, run_blocking, run_bulk},
    head,
};

const FOLD_DELAY_MIN: Duration = Duration::from_secs(30);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// A fold rewrites the whole table. For a trickle of changes, this is the resulting average rate.
const IDLE_BYTES_PER_SECOND: u64 = 64 << 10;
/// Changes of this fraction of the table are worth a run or a fold.
const TABLE_FRACTION: u64 = 32;
const OVERLAY_BYTES_MIN: u64 = 2 << 20;
const OVERLAY_BYTES_MAX: u64 = 16 << 20;
/// An uncached lookup reads each run, so this many start a fold at once.
const RUNS_PER_FOLD: usize = 8;
/// Each run has an open file. Further changes stay in memory.
const RUNS_MAX: usize = 256;
/// A table of up to this size is quick enough to write at shutdown, and to read completely at startup.
pub(super) const SMALL_TABLE_BYTES: u64 = 4 << 20;

pub(super) struct Folding {
    /// The lowest layer of the held state, if that is the durable table.
    table: Option<Arc<Table>>,
    needs_preload: bool,
    /// The log bytes since the last fold began, and the monotonic time from which they have waited.
    waiting_bytes: u64,
    waiting_since: Duration,
    /// The number of spills since the last fold began.
    runs: usize,
    fold: Option<Fold>,
    spill: Option<Receiver<io::Result<Arc<dyn Layer>>>>,
    /// A job that writes a snapshot file holds a clone.
    snapshot_turn: Arc<()>,
    had_last_turn: bool,
    /// False from a failure until the next fold succeeds, which leaves the remaining disk space to the log for as long
    /// as memory allows.
    may_spill: bool,
    backoff: Backoff,
    /// Set if the records lack the signed state root. Only a snapshot repairs that.
    has_wrong_root: bool,
    unreported: Option<VerifyError>,
    cancel: CancellationToken,
}

struct Fold {
    /// A retry folds the same state, so that failures add no layers.
    frozen: VerifiedState,
    log_bytes: u64,
    /// `None` while it waits for the monotonic time `start_at`.
    running: Option<Receiver<Result<Arc<Table>, FoldError>>>,
    start_at: Duration,
    has_failed: bool,
}

#[derive(Debug, thiserror::Error)]
enum FoldError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the records lack the signed state root")]
    WrongRoot,
}

impl Folding {
    pub(super) fn new(table: Option<Arc<Table>>) -> Self {
        Self {
            needs_preload: table.is_some(),
            table,
            waiting_bytes: 0,
            waiting_since: Duration::ZERO,
            runs: 0,
            fold: None,
            spill: None,
            snapshot_turn: Arc::default(),
            had_last_turn: false,
            may_spill: true,
            backoff: Backoff::new(FOLD_DELAY_MIN, RETRY_DELAY_MAX),
            has_wrong_root: false,
            unreported: None,
            cancel: CancellationToken::new(),
        }
    }

    pub(super) const fn count_changes(&mut self, bytes: u64, now: Duration) {
        if self.waiting_bytes == 0 {
            self.waiting_since = now;
        }
        self.waiting_bytes += bytes;
    }

    pub(super) fn report_wrong_root(&mut self, at: Position) {
        self.has_wrong_root = true;
        self.may_spill = false;
        self.unreported = Some(VerifyError::SignedStateRoot { at });
    }

    /// No fold starts until the result is dropped.
    pub(super) fn begin_snapshot_turn(&mut self) -> Arc<()> {
        self.had_last_turn = false;
        self.snapshot_turn.clone()
    }

    const fn is_running(&self) -> bool {
        matches!(self.fold, Some(Fold { running: Some(_), .. }))
    }

    fn table_bytes(&self) -> u64 {
        self.table.as_ref().map_or(0, |table| table.stored_bytes())
    }

    fn is_fold_due(&self, now: Duration, snapshot_every_bytes: u64) -> bool {
        let waited = now.saturating_sub(self.waiting_since);
        let worth = (self.waiting_bytes * TABLE_FRACTION).max(waited.as_secs() * IDLE_BYTES_PER_SECOND);
        let is_worthwhile = self.waiting_bytes > 0 && waited >= FOLD_DELAY_MIN && worth >= self.table_bytes();

        // A table is useless after a restart once the log no longer reaches back to it.
        let is_urgent =
            self.table.is_none() || self.runs >= RUNS_PER_FOLD || self.waiting_bytes >= snapshot_every_bytes;
        self.fold.is_none() && !self.has_wrong_root && (is_urgent || is_worthwhile)
    }
}

impl Drop for Folding {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

impl FollowerCore {
    /// Starts the background work that is due, and publishes the results of finished work. Call it every few seconds,
    /// and after each change.
    pub fn maintain_table(&mut self, offload: &dyn Offload) {
        if self.is_standby() || self.held.signed.is_none() {
            return;
        }

        let now = self.parts.clock.monotonic();
        let was_spilling = self.folding.spill.is_some();
        if let Some(spilled) = take_result(&mut self.folding.spill) {
            self.finish_spill(spilled, offload);
        }
        let yields_turn = self.folding.is_running() && self.snapshot_due();
        self.finish_fold(now, offload);
        if std::mem::take(&mut self.folding.needs_preload)
            && let Some(table) = self.folding.table.clone()
        {
            offload.run_bulk(Box::new(move || table.preload()));
        }
        let may_fold = !yields_turn && Arc::strong_count(&self.folding.snapshot_turn) == 1;

        if self.folding.spill.is_none() {
            if !may_fold || !self.folding.is_fold_due(now, self.options.snapshot_every_bytes) {
                self.start_spill_if_due(offload);
            } else if !was_spilling && self.folding.may_spill && self.held.state.overlay_bytes() > OVERLAY_BYTES_MIN {
                // The fold would keep this overlay in memory until it ends.
                self.start_spill(offload);
            } else {
                self.freeze_for_fold(now, offload);
            }
        }
        if may_fold {
            self.start_fold_if_due(now, offload);
        }

        self.meters.index_bytes.set(self.measure_replica(|layer| layer.bytes()) as f64);
        self.meters.values_waiting_bytes.set(self.count_waiting_bytes() as f64);
    }

    /// Whether a snapshot file is due, and no fold comes before it. Ask right after [`Self::maintain_table`].
    pub fn is_snapshot_next(&self) -> bool {
        let is_fold_due = || self.folding.is_fold_due(self.parts.clock.monotonic(), self.options.snapshot_every_bytes);
        self.snapshot_due() && !self.folding.is_running() && (self.folding.had_last_turn || !is_fold_due())
    }

    /// Spills on this thread, while the log is replayed.
    pub(super) fn spill_now_if_due(&mut self) {
        self.start_spill_if_due(&crate::Inline);
        if let Some(spilled) = take_result(&mut self.folding.spill) {
            self.finish_spill(spilled, &crate::Inline);
        }
    }

    /// Cancels a running fold, and brings a small table up to date.
    pub(super) fn close_table(&mut self) {
        let waiting = self.count_waiting_bytes();
        self.folding.cancel.cancel();
        if let Some(running) = self.folding.fold.take().and_then(|fold| fold.running) {
            let _ = block_on(running);
        }

        if waiting > 0
            && waiting + self.folding.table_bytes() <= SMALL_TABLE_BYTES
            && !self.is_standby()
            && let Err(error) = write_table(&self.parts.tables, &self.held, &CancellationToken::new())
        {
            tracing::warn!(%error, "cannot update the table; the next start will read the log instead");
        }
    }

    pub const fn has_failed_fold(&self) -> bool {
        matches!(self.folding.fold, Some(Fold { has_failed: true, .. }))
    }

    /// Whether only a snapshot can give the replica its signed state root.
    pub const fn needs_snapshot(&self) -> bool {
        self.folding.has_wrong_root
    }

    /// Fails once after background work has found a wrong state root. The next stream then asks for a snapshot.
    pub fn check_root(&mut self) -> Result<(), FeedError> {
        self.folding.unreported.take().map_or(Ok(()), |fault| Err(fault.into()))
    }

    fn start_spill_if_due(&mut self, offload: &dyn Offload) {
        let bytes_max = (self.folding.table_bytes() / TABLE_FRACTION).clamp(OVERLAY_BYTES_MIN, OVERLAY_BYTES_MAX);
        let is_due = self.held.state.overlay_bytes() > bytes_max.min(self.options.snapshot_every_bytes / 8);
        let is_urgent = || self.held.state.overlay_bytes() > self.parts.tables.scratch().memory_bytes_max;
        if is_due && (self.folding.may_spill || is_urgent()) && self.folding.runs < RUNS_MAX {
            self.start_spill(offload);
        }
    }

    fn start_spill(&mut self, offload: &dyn Offload) {
        self.rearrange(offload, Propagated::freeze_overlay);
        let scratch = self.parts.tables.scratch();
        let layers = self.held.state.layers().to_vec();
        self.folding.spill = Some(run_blocking(offload, move || scratch.spill(&layers)));
        self.folding.runs += 1;
    }

    fn finish_spill(&mut self, spilled: io::Result<Arc<dyn Layer>>, offload: &dyn Offload) {
        let count = self.held.state.layers().len();
        match spilled {
            Ok(run) => self.rearrange(offload, |state| state.replace_layers(count - 1..count, run)),
            Err(error) => {
                tracing::warn!(%error, "cannot move recent changes to disk; keeping them in memory");
                self.folding.may_spill = false;
            }
        }
    }

    fn freeze_for_fold(&mut self, now: Duration, offload: &dyn Offload) {
        self.rearrange(offload, Propagated::freeze_overlay);
        let log_bytes = std::mem::take(&mut self.folding.waiting_bytes);
        self.folding.fold =
            Some(Fold { frozen: self.held.clone(), log_bytes, running: None, start_at: now, has_failed: false });
        self.folding.runs = 0;
    }

    fn start_fold_if_due(&mut self, now: Duration, offload: &dyn Offload) {
        let Some(fold) = self.folding.fold.as_mut().filter(|fold| fold.running.is_none() && now >= fold.start_at)
        else {
            return;
        };
        let tables = self.parts.tables.clone();
        let frozen = fold.frozen.clone();
        let cancel = self.folding.cancel.clone();
        let is_old_table_used = self.folding.table.is_some();

        self.folding.had_last_turn = true;
        fold.running = Some(run_bulk(offload, move || {
            if !is_old_table_used && !cancel.is_cancelled() {
                tables.discard();
            }
            write_table(&tables, &frozen, &cancel)
        }));
    }

    fn finish_fold(&mut self, now: Duration, offload: &dyn Offload) {
        let Some(written) = self.folding.fold.as_mut().and_then(|fold| take_result(&mut fold.running)) else { return };
        let Some(fold) = self.folding.fold.take() else { return };
        let position = fold.frozen.state.position();

        match written {
            Ok(table) => {
                let count = fold.frozen.state.layers().len();
                drop(fold);
                self.folding.table = Some(table.clone());
                self.folding.needs_preload = true;
                self.folding.may_spill = true;
                self.folding.waiting_since = now;
                self.folding.backoff.reset();
                self.rearrange(offload, |state| state.replace_layers(0..count, table));

                metrics::counter!("cinnabar_table_flushes_total").increment(1);
                metrics::counter!("cinnabar_table_merged_batches_total").increment(count as u64);
                tracing::debug!(%position, "table written");
            }
            Err(FoldError::WrongRoot) => self.folding.report_wrong_root(position),
            Err(FoldError::Io(error)) => {
                tracing::error!(%error, "cannot write the table; recent changes stay in the log and in memory");
                metrics::counter!("cinnabar_feed_snapshot_failures_total").increment(1);
                self.folding.may_spill = false;
                self.folding.fold =
                    Some(Fold { start_at: now + self.folding.backoff.next_pause(), has_failed: true, ..fold });
            }
        }
    }

    /// Changes the layers of the held state, and passes it to everybody who would keep the old layers alive.
    fn rearrange(&mut self, offload: &dyn Offload, change: impl FnOnce(&mut Propagated)) {
        let before = self.held.state.clone();
        change(&mut self.held.state);

        self.hand_off(&self.held);
        if let Some(relay) = &self.relay {
            relay.fanout.refresh(&self.held.state);
        }
        if self.published == Some(self.held.state.position()) {
            self.swap_state(&self.held);
        }
        // Freeing an overlay or a cache takes milliseconds.
        offload.run(Box::new(move || drop(before)));
    }

    /// Estimates what the durable table lacks.
    fn count_waiting_bytes(&self) -> u64 {
        let Folding { table, waiting_bytes, fold, .. } = &self.folding;
        match table {
            Some(_) => waiting_bytes + fold.as_ref().map_or(0, |fold| fold.log_bytes),
            None => self.measure_replica(|layer| layer.stored_bytes()),
        }
    }

    fn measure_replica(&self, measure: fn(&Arc<dyn Layer>) -> u64) -> u64 {
        let state = &self.held.state;
        state.bytes() + state.overlay_bytes() + state.layers().iter().map(measure).sum::<u64>()
    }
}

/// Empties `job` if it has ended.
fn take_result<T, E: From<io::Error>>(job: &mut Option<Receiver<Result<T, E>>>) -> Option<Result<T, E>> {
    let result = match job.as_mut()?.try_recv() {
        Ok(result) => result,
        Err(TryRecvError::Empty) => return None,
        Err(TryRecvError::Closed) => Err(io::Error::other("its thread has exited").into()),
    };
    *job = None;
    Some(result)
}

fn write_table(tables: &TableDir, frozen: &VerifiedState, cancel: &CancellationToken) -> Result<Arc<Table>, FoldError> {
    let state = &frozen.state;
    let unless_cancelled = |record: Result<_, state::ReadError>| {
        if cancel.is_cancelled() { Err(io::ErrorKind::Interrupted.into()) } else { record.map_err(io::Error::other) }
    };

    let fill = |writer: &mut TableWriter| {
        let mut sizes = BucketSizes::default();
        for record in state.read_all().map(unless_cancelled) {
            let (key, value) = record?;
            sizes.count(&key);
            writer.put(&key, Some(&value))?;
        }
        Ok(sizes)
    };
    let verify = |written: &Table, sizes: BucketSizes| {
        let root = sizes.compute_root(written.read_all().map(unless_cancelled))?;
        if root == state.state_root() { Ok(()) } else { Err(FoldError::WrongRoot) }
    };

    let signed = frozen.signed.as_ref().map(state::Signed::encode);
    let table = tables.replace(head::encode(&state.head(), signed.as_deref()), fill, verify)?;
    table.take_over_from(state.layers());
    Ok(table)
}
