//! Edge startup: finds the newest verifiable state on disk, without the control plane.
//!
//! Startup uses the table if this node has authenticated its index, and otherwise the newest snapshot file whose
//! records match the signed state root. Then it replays the log, which is verified like batches from the network,
//! because a disk is trusted no more than a stream.
//!
//! Corrupt files are replaced and never repaired in place. Of a corrupt log, only the entries after the loaded state
//! are needed, so damage before them costs nothing. A read-only log is read in the same way. The [`HighWaterMark`] shows whether data that readers
//! have seen may be missing. In that case, the edge publishes nothing until the control plane has proved that the state
//! is complete again.

use std::{
    error::Error,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use seams::{
    Disk,
    mutation::{self, Mutation},
};
use state::{ChainHead, ChangeSet, Layer, Propagated};
use storage::{LogError, LogOptions, LogReader, LogWriter, SnapshotDir};
use types::{Position, UnixMillis};

use super::{
    CoreOptions, CoreParts, Handoff, VerifiedCheckpoint,
    core::{Base, ChangeMetrics, FollowerCore, MetadataFiles, TimeFloor, subtract_skew, wait_for_log},
    folding::{Folding, SMALL_TABLE_BYTES},
    mark::{HighWaterMark, MarkFile, STRIDE, StoredMark},
    past::PastFile,
    record,
    sender::Sender,
    snapshots::SNAPSHOTS_DIR,
    verify::{
        VerifiedState, decode_statement, read_change_set, verify_batch, verify_checkpoint, verify_former_checkpoint,
        verify_state,
    },
};
use crate::{FeedError, VerifyError, head, sign::Trust};

const LOG_DIR: &str = "log";
/// How many corrupt logs are kept for inspection.
const CORRUPT_LOGS_KEPT: usize = 2;
/// The number of bytes per read while the log is replayed.
const REPLAY_BYTES: usize = 1 << 20;

/// Exports the counters used by alerts as zero. Prometheus detects an increase only if it has an earlier sample.
fn register_counters() {
    for what in ["log", "past", "table", "snapshot"] {
        metrics::counter!("cinnabar_feed_damaged_total", "what" => what).increment(0);
    }
    metrics::counter!("cinnabar_feed_snapshot_failures_total").increment(0);
    metrics::counter!("cinnabar_feed_table_rebuilds_total").increment(0);
}

struct OpenedFiles {
    log: LogWriter,
    reader: LogReader,
    /// The directory of a log that is corrupt or read-only. `log` is then empty.
    unopened_log: Option<PathBuf>,
    snapshots: SnapshotDir,
    /// `None` on a read-only disk.
    mark_file: Option<MarkFile>,
}

impl FollowerCore {
    /// Opens the directory, recovers, and publishes the state that can be verified. Blocks.
    ///
    /// # Errors
    /// [`FeedError`] if the disk fails, or if a newer Cinnabar wrote the log or the snapshot file that is needed.
    /// Corruption is not an error: the corrupt part is moved aside, and the control plane resends the lost data.
    pub fn open(options: CoreOptions, parts: CoreParts) -> Result<Self, FeedError> {
        register_counters();

        // Open the files.
        let dir = &options.dir;
        parts.disk.create_dir_all(dir).map_err(FeedError::disk("creating the directory"))?;
        let (mark_file, stored_mark) =
            MarkFile::open(&parts.disk, dir).map_err(FeedError::disk("opening the high-water mark"))?;
        let (log, reader, corrupt_log) = open_log(&options, &parts.disk)?;
        let snapshots = SnapshotDir::open(parts.disk.clone(), dir.join(SNAPSHOTS_DIR))
            .map_err(FeedError::snapshot("opening the directory"))?;

        let files = OpenedFiles { log, reader, unopened_log: corrupt_log, snapshots, mark_file: Some(mark_file) };
        Self::load(options, parts, files, &stored_mark)
    }

    /// Publishes what a read-only directory holds, and lets a standby continue from there. Blocks.
    pub(super) fn publish_read_only(
        options: CoreOptions,
        parts: CoreParts,
        handoff: Arc<Handoff>,
    ) -> Result<(), FeedError> {
        let dir = &options.dir;
        let stored_mark = MarkFile::read(&*parts.disk, dir).map_err(FeedError::disk("reading the high-water mark"))?;
        let (log, reader) = LogWriter::detached(log_options(&options), options.drive);
        let snapshots = SnapshotDir::new(parts.disk.clone(), dir.join(SNAPSHOTS_DIR));

        let files = OpenedFiles { log, reader, unopened_log: Some(dir.join(LOG_DIR)), snapshots, mark_file: None };
        Self::load(options, parts, files, &stored_mark)?.attach_handoff(handoff);
        Ok(())
    }

    fn load(
        mut options: CoreOptions,
        parts: CoreParts,
        OpenedFiles { log, reader, unopened_log, snapshots, mark_file }: OpenedFiles,
        stored_mark: &StoredMark,
    ) -> Result<Self, FeedError> {
        let (past_file, past) = PastFile::open(&parts.disk, &options.dir)
            .map_err(FeedError::disk("opening the files `past` and `past.copy`"))?;
        options.anchor.recovery = past.recovery.or(options.anchor.recovery);

        let trust = Trust::new(options.cluster, options.anchor).with_followed(past.generation);
        let state = Propagated::from_layers(ChainHead::default(), Vec::new(), Vec::new());

        let mut core = Self {
            held: VerifiedState { state, trust, signed: None },
            log,
            reader,
            snapshots,
            files: mark_file.map(|mark| MetadataFiles { mark, past: past_file }),
            mark: match stored_mark {
                StoredMark::Mark(mark) => mark.clone(),
                StoredMark::Nothing | StoredMark::Corrupt => HighWaterMark::default(),
            },
            past,
            folding: Folding::new(None),
            proven_time: UnixMillis::default(),
            time_base: Position::default(),
            published: None,
            checkpoint: None,
            unsigned: Vec::new(),
            builder: None,
            sender: Sender::default(),
            relay: None,
            handoff: None,
            log_bytes: 0,
            base: Base::Nothing,
            wall_floor: TimeFloor::zero(parts.clock.monotonic()),
            passed_floor: TimeFloor::zero(parts.clock.monotonic()),
            mark_written_at: parts.clock.monotonic(),
            meters: ChangeMetrics::register(),
            options,
            parts,
        };

        // Load a base state, and replay the log on top of it.
        core.choose_base(unopened_log.as_deref())?;
        core.follow_time_base();
        let is_complete = match &unopened_log {
            Some(dir) => core.recover_from_tail(dir),
            None => core.recover(*stored_mark == StoredMark::Corrupt),
        };
        if is_complete.is_err() && core.check_layers().is_err() {
            // Otherwise every start would meet the same damage.
            core.parts.tables.discard();
        }
        let is_complete = is_complete?;
        core.save_past()?;
        core.decide_hold(stored_mark, is_complete)?;

        // Restore what is known about the replica's age.
        core.wall_floor.time = core.mark.wall.max(core.parts.clock.wall());
        core.passed_floor.time = core.mark.passed.unwrap_or_default();
        core.restore_checkpoint();

        let wall_before = core.mark.wall;
        core.publish_held(false)?;
        core.report_recovery(wall_before);
        Ok(core)
    }

    /// Loads the replica from the table or a snapshot file.
    fn choose_base(&mut self, unopened_log: Option<&Path>) -> Result<(), FeedError> {
        let is_unwritable =
            |error: &io::Error| matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::ReadOnlyFilesystem);
        match self.load_table(unopened_log) {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) if error.downcast_ref().is_some_and(is_unwritable) => {
                tracing::warn!(
                    "the disk is full or read-only, so the table stays closed; reading the snapshot and log"
                );
            }
            Err(error) => {
                metrics::counter!("cinnabar_feed_damaged_total", "what" => "table").increment(1);
                tracing::error!(error = &*error, "the table is damaged; rebuilding it from the snapshot and log");
            }
        }

        self.parts.tables.discard();
        if let Some(held) = self.load_newest_snapshot()? {
            self.base = Base::Snapshot(held.state.position());
            self.held = held;
        }
        Ok(())
    }

    /// Returns false if there is no table, or if the log lacks the change sets that follow it.
    fn load_table(&mut self, unopened_log: Option<&Path>) -> Result<bool, Box<dyn Error>> {
        let Some(table) = self.parts.tables.open()? else { return Ok(false) };
        if table.stored_bytes() <= SMALL_TABLE_BYTES {
            // No lookup then meets its corruption.
            table.read_all().try_for_each(|record| record.map(drop))?;
        }

        let (head, signed) = head::decode("table", table.meta().clone())?;
        let mut state = table.load_state(head)?;
        // This node compared the records with this root before it authenticated the index.
        state.assume_root(decode_statement(&signed)?.statement.state_root);
        let held = verify_state(state, &self.held.trust, &signed)?;
        if !self.log_continues(&held) {
            return Ok(false);
        }
        // A newer snapshot file may reach past the damage.
        let position = held.state.position();
        if unopened_log.is_some_and(|dir| self.has_snapshot_after(position) && self.read_tail(dir, position).is_none())
        {
            return Ok(false);
        }

        self.base = Base::Table(held.state.position());
        self.held = held;
        self.folding = Folding::new(Some(table));
        Ok(true)
    }

    /// Whether the log can be replayed on `held`: there is no gap between them, and `held` is not of an obsolete
    /// generation.
    fn log_continues(&self, held: &VerifiedState) -> bool {
        held.state.position().revision.get() + 1 >= self.reader.first_index()
            && held.state.generation() >= self.past.followed_generation()
    }

    /// Replays the log on top of the loaded state. Returns true if the result is known to contain everything that was
    /// ever published.
    fn recover(&mut self, mark_lost: bool) -> Result<bool, FeedError> {
        let base = self.held.state.position();
        let mut is_complete = true;
        if !self.log_continues(&self.held) {
            tracing::error!(
                base = %base,
                log_begins = self.reader.first_index(),
                "there is a gap between the stored state and the log; the control plane will send the missing changes"
            );
            is_complete = false;
        } else if let Err(fault) = self.replay_log() {
            self.report_unverified_log(&fault);
            is_complete = false;
        }

        // New entries are appended after the state's position, so the log must end exactly there. If the log is longer,
        // truncate its unfinished batch. Otherwise start an empty log at that position if necessary.
        let end = self.held.state.position().revision.get() + 1;
        if is_complete && self.reader.next_index() > end {
            wait_for_log("discarded an incomplete batch", |done| self.log.truncate_from(end, done))?;
        } else if self.reader.next_index() != end || !is_complete {
            // Without a high-water mark, it is unknown whether this log has lost entries, so assume that it has.
            is_complete &= !mark_lost && self.reaches_mark(self.reader.next_index());
            if self.held.signed.is_some() {
                self.write_snapshot()?;
            }
            if !is_complete {
                self.set_log_aside()?;
            }
            self.restart_log()?;
        }

        Ok(is_complete && self.reaches_mark(end))
    }

    /// Like [`Self::recover`], for a log that could not be opened.
    fn recover_from_tail(&mut self, dir: &Path) -> Result<bool, FeedError> {
        let base = self.held.state.position();
        let tail = self.read_tail(dir, base).filter(|_| self.log_continues(&self.held));
        let mut is_complete = tail.is_some();
        if let Err(fault) = self.replay_entries(tail.unwrap_or_default(), &mut Vec::new()) {
            self.report_unverified_log(&fault);
            is_complete = false;
        }

        // The snapshot file takes the place of the replayed entries.
        if !self.is_standby() {
            self.write_snapshot()?;
            self.restart_log()?;
        }
        Ok(is_complete && self.reaches_mark(self.held.state.position().revision.get() + 1))
    }

    /// Returns all entries after `base`, or `None` if some may be lost.
    fn read_tail(&self, dir: &Path, base: Position) -> Option<Vec<Bytes>> {
        let tail = storage::read_tail(&*self.parts.disk, dir, base.revision.get() + 1);
        let tail = tail.inspect_err(|error| {
            tracing::error!(error = error as &dyn std::error::Error, "cannot read the end of the local log");
        });
        Some(tail.ok()??.entries)
    }

    fn report_unverified_log(&self, fault: &VerifyError) {
        tracing::error!(
            error = fault as &dyn std::error::Error,
            at = %self.held.state.position(),
            "part of the local log failed verification; the control plane will resend it"
        );
        fault.count_rejection();
    }

    /// Whether a log that ends just before `index` contains the position in the high-water mark.
    fn reaches_mark(&self, index: u64) -> bool {
        self.mark.position == Position::default() || index > self.mark.position.revision.get()
    }

    /// Verifies the log's entries and applies them to the loaded state.
    fn replay_log(&mut self) -> Result<(), VerifyError> {
        let mut index = self.held.state.position().revision.get() + 1;
        let mut sets = Vec::new();
        while index < self.reader.next_index() {
            let entries = self.reader.read(index..self.reader.next_index(), REPLAY_BYTES);
            let entries = entries.map_err(|error| VerifyError::malformed("edge log", error))?;
            if entries.is_empty() {
                return Err(VerifyError::Malformed { what: "edge log", detail: format!("entry {index} is missing") });
            }

            index += entries.len() as u64;
            self.replay_entries(entries.into_iter().map(|(_, entry)| entry), &mut sets)?;
        }
        Ok(())
    }

    /// `sets` holds the start of a batch that earlier entries have left unfinished.
    fn replay_entries(
        &mut self,
        entries: impl IntoIterator<Item = Bytes>,
        sets: &mut Vec<Arc<ChangeSet>>,
    ) -> Result<(), VerifyError> {
        let mut ends = Vec::new();
        let decoded = entries.into_iter().try_for_each(|entry| {
            self.log_bytes += entry.len() as u64;
            self.folding.count_changes(entry.len() as u64, self.parts.clock.monotonic());
            let (set, signed) = record::decode(&entry)?;
            sets.push(read_change_set(set)?);
            ends.extend(signed.map(|signed| (sets.len(), signed)));
            Ok(())
        });
        self.replay_batches(sets, &ends).and(decoded)?;

        sets.drain(..ends.last().map_or(0, |(end, _)| *end));
        self.spill_now_if_due();
        Ok(())
    }

    /// `ends` has the end of each batch in `sets`, and its signed statement. The last one usually proves them all.
    fn replay_batches(&mut self, sets: &[Arc<ChangeSet>], ends: &[(usize, Bytes)]) -> Result<(), VerifyError> {
        if let [_, .., (end, signed)] = ends
            && let Ok(verified) = verify_batch(&self.held, &sets[..*end], signed)
        {
            self.advance_held(verified, &sets[..*end]);
            return Ok(());
        }

        let mut start = 0;
        for (end, signed) in ends {
            let batch = &sets[std::mem::replace(&mut start, *end)..*end];
            self.advance_held(verify_batch(&self.held, batch, signed)?, batch);
        }
        Ok(())
    }

    /// Suspends publishing if readers may have seen newer data than was recovered. The suspension is stored in the
    /// high-water mark, so that it survives a restart.
    fn decide_hold(&mut self, stored_mark: &StoredMark, is_complete: bool) -> Result<(), FeedError> {
        let hold = match stored_mark {
            _ if mutation::is_on(Mutation::MarkForgotten) => None,
            StoredMark::Nothing => None,
            StoredMark::Mark(_) if is_complete => self.mark.hold,
            // The high-water mark's time predates a restore or a time reset, so use the current time instead.
            StoredMark::Mark(mark) if mark.position < self.time_base => Some(self.parts.clock.wall()),
            StoredMark::Mark(mark) => Some(mark.hold.unwrap_or_default().max(mark.time.plus(STRIDE))),
            StoredMark::Corrupt if is_complete => None,
            // Without the high-water mark, it is unknown what readers have seen. Publish nothing until a change set or
            // checkpoint arrives that is newer than the current time.
            StoredMark::Corrupt => Some(self.parts.clock.wall()),
        };

        if hold != self.mark.hold || *stored_mark == StoredMark::Corrupt {
            self.mark.hold = hold;
            if let Some(files) = &mut self.files {
                files.mark.write(&self.mark).map_err(FeedError::disk("writing the high-water mark"))?;
            }
        }
        Ok(())
    }

    /// Restores the last checkpoint from before the restart, if it still verifies.
    fn restore_checkpoint(&mut self) {
        if self.held.signed.is_none() {
            return;
        }
        let Some(encoded) = self.mark.checkpoint.clone() else { return };

        match verify_checkpoint(&self.held, UnixMillis::default(), &encoded)
            .or_else(|fault| verify_former_checkpoint(&self.held, &encoded).ok_or(fault))
        {
            Ok(checkpoint) => {
                self.proven_time = self.proven_time.max(checkpoint.statement.time);
                self.wall_floor.time = self.wall_floor.time.max(subtract_skew(checkpoint.statement.time));
                self.passed_floor.time = self.passed_floor.time.max(subtract_skew(checkpoint.statement.time));
                self.checkpoint = Some(checkpoint);
            }
            Err(fault) => {
                tracing::warn!(
                    fault = fault.name(),
                    "the stored checkpoint failed verification; the replica's age is unknown until the next checkpoint"
                )
            }
        }
    }

    fn report_recovery(&self, wall_before: UnixMillis) {
        if let (Some(position), Some(checkpoint)) = (self.published, &self.checkpoint) {
            let seen = VerifiedCheckpoint {
                position: checkpoint.statement.position.min(position),
                time: checkpoint.statement.time,
                restored_wall: Some(wall_before),
                passed: self.surely_passed_time(),
            };
            self.parts.publish.checkpoint(seen);
        }

        tracing::info!(
            position = %self.held.state.position(),
            base = ?self.base,
            shown = self.published.is_some(),
            "loaded the replica from disk"
        );
    }

    fn set_log_aside(&mut self) -> Result<(), FeedError> {
        // This log is set aside anyway, so an error does not matter.
        let _ = self.log.close();
        set_aside(&self.parts.disk, &self.options.dir)?;
        (self.log, self.reader, _) = open_log(&self.options, &self.parts.disk)?;
        Ok(())
    }
}

/// Opens the edge log. A corrupt one is replaced with an empty one, and its new path is returned too.
fn open_log(options: &CoreOptions, disk: &Arc<dyn Disk>) -> Result<(LogWriter, LogReader, Option<PathBuf>), FeedError> {
    let failed = FeedError::log("was opened");
    let open = || LogWriter::open(disk.clone(), log_options(options), options.drive);

    match open() {
        Ok((log, reader)) => Ok((log, reader, None)),
        Err(error @ LogError::Corrupt { .. }) => {
            metrics::counter!("cinnabar_feed_damaged_total", "what" => "log").increment(1);
            tracing::error!(error = &error as &dyn std::error::Error, "the edge log is damaged; moving it aside");
            let corrupt = set_aside(disk, &options.dir)?;
            let (log, reader) = open().map_err(failed)?;
            Ok((log, reader, Some(corrupt)))
        }
        Err(error) => Err(failed(error)),
    }
}

fn log_options(options: &CoreOptions) -> LogOptions {
    let mut log = LogOptions::new(options.dir.join(LOG_DIR));
    log.name = "feed";
    log.segment_bytes = options.segment_bytes;
    // This log is only read at startup, so a cache would never be used.
    log.cache_bytes_max = 0;
    log
}

/// Renames the log directory to the next free name, and empties the oldest directories that were moved aside.
fn set_aside(disk: &Arc<dyn Disk>, dir: &Path) -> Result<PathBuf, FeedError> {
    let failed = FeedError::disk("moving a corrupt log aside");
    let number = |name: &String| name.strip_prefix("log.damaged-").and_then(|number| number.parse::<u64>().ok());
    let mut numbers: Vec<u64> = disk.list(dir).map_err(failed)?.iter().filter_map(number).collect();
    numbers.sort_unstable();

    let name = |number: u64| dir.join(format!("log.damaged-{number}"));
    let next = numbers.last().map_or(1, |last| last + 1);
    disk.rename(&dir.join(LOG_DIR), &name(next)).map_err(failed)?;

    for old in numbers.iter().rev().skip(CORRUPT_LOGS_KEPT - 1) {
        // The empty directory stays. It needs almost no space.
        for file in disk.list(&name(*old)).map_err(failed)? {
            disk.remove_file(&name(*old).join(file)).map_err(failed)?;
        }
    }
    disk.sync_dir(dir).map_err(failed)?;
    Ok(name(next))
}
