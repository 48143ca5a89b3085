//! Edge startup: finds the newest verifiable state on disk, without the control plane.
//!
//! Startup uses the table if its records match the signed state root, and otherwise the newest snapshot file that
//! passes the same check. Then it replays the log. Each batch from the log is verified like one from the network,
//! because a disk is trusted no more than a stream.
//!
//! Corrupt files are moved aside and never repaired in place. The [`HighWaterMark`] shows whether data that readers
//! have seen may be missing. In that case, the edge publishes nothing until the control plane has proved that the state
//! is complete again.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use seams::{
    Disk, Table,
    mutation::{self, Mutation},
};
use state::Propagated;
use storage::{LogError, LogOptions, LogReader, LogWriter, SnapshotDir};
use types::{Position, UnixMillis};

use super::{
    CoreOptions, CoreParts, VerifiedCheckpoint,
    core::{Base, ChangeMetrics, FollowerCore, MetadataFiles, TimeFloor, subtract_skew, wait_for_log},
    mark::{HighWaterMark, MarkFile, STRIDE, StoredMark},
    past::PastFile,
    record,
    sender::Sender,
    table::{TableBehind, TableContent, TableLoader},
    values::Values,
    verify::{VerifiedState, read_change_set, verify_batch, verify_checkpoint, verify_former_checkpoint},
};
use crate::{FeedError, VerifyError, sign::Trust};

const LOG_DIR: &str = "log";
/// How many corrupt logs are kept for inspection.
const CORRUPT_LOGS_KEPT: usize = 2;
/// The number of bytes per read while the log is replayed.
const REPLAY_BYTES: usize = 4 << 20;

/// Exports the counters used by alerts as zero. Prometheus detects an increase only if it has an earlier sample.
fn register_counters() {
    for what in ["log", "past", "table", "value", "snapshot"] {
        metrics::counter!("cinnabar_feed_damaged_total", "what" => what).increment(0);
    }
    metrics::counter!("cinnabar_feed_snapshot_failures_total").increment(0);
    metrics::counter!("cinnabar_feed_table_rebuilds_total").increment(0);
}

impl FollowerCore {
    /// Opens the directory, recovers, and publishes the state that can be verified. Blocks while it reads all data
    /// once.
    ///
    /// # Errors
    /// [`FeedError`] if the disk fails, or if a newer Cinnabar wrote the log or the snapshot file that is needed.
    /// Corruption is not an error: the corrupt part is moved aside, and the control plane resends the lost data.
    pub fn open(mut options: CoreOptions, mut parts: CoreParts) -> Result<Self, FeedError> {
        register_counters();

        // Open the files.
        let dir = &options.dir;
        parts.disk.create_dir_all(dir).map_err(FeedError::disk("creating the directory"))?;
        let (mark_file, stored_mark) =
            MarkFile::open(&parts.disk, dir).map_err(FeedError::disk("opening the high-water mark"))?;
        let (past_file, past) =
            PastFile::open(&parts.disk, dir).map_err(FeedError::disk("opening the files `past` and `past.copy`"))?;
        options.anchor.recovery = options.anchor.recovery.or(past.recovery);

        let (log, reader, log_intact) = open_log(&options, &parts.disk)?;
        let snapshots = SnapshotDir::open(parts.disk.clone(), dir.join("snapshots"))
            .map_err(FeedError::snapshot("opening the directory"))?;
        let values = Values::new(options.inline_bytes_max);
        let trust = Trust::new(options.cluster, options.anchor);
        let (table, in_table) = open_table(&mut parts, &values, &trust);

        let mut core = Self {
            held: VerifiedState { state: Propagated::empty_with(values.clone()), trust, signed: None },
            log,
            reader,
            snapshots,
            files: Some(MetadataFiles { mark: mark_file, past: past_file }),
            mark: match &stored_mark {
                StoredMark::Mark(mark) => mark.clone(),
                StoredMark::Nothing | StoredMark::Corrupt => HighWaterMark::default(),
            },
            past,
            table: TableBehind::new(table, values.clone(), options.drive),
            values,
            proven_time: UnixMillis::default(),
            time_base: Position::default(),
            published: None,
            checkpoint: None,
            unsigned: Vec::new(),
            builder: None,
            overflowed_at: None,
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

        // Load a base state, replay the log on top of it, and bring the table up to date.
        let in_table = core.choose_base(in_table)?;
        core.follow_time_base();
        let is_complete = core.recover(log_intact, stored_mark == StoredMark::Corrupt)?;
        core.save_past()?;
        core.decide_hold(&stored_mark, is_complete)?;
        if core.held.signed.is_some() && in_table.position() != core.held.state.position() {
            core.table.replace(&in_table, &core.held, &mut *core.parts.tables);
        }

        // Restore what is known about the replica's age.
        core.wall_floor.time = core.mark.wall.max(core.parts.clock.wall());
        core.passed_floor.time = core.mark.passed.unwrap_or_default();
        core.restore_checkpoint();

        let wall_before = core.mark.wall;
        core.publish_held(false)?;
        core.report_recovery(wall_before);
        Ok(core)
    }

    /// Loads the replica from the table or a snapshot file. Returns the state that is in the table afterwards.
    fn choose_base(&mut self, in_table: TableContent) -> Result<Propagated, FeedError> {
        match in_table {
            // Use the table only if the log contains the change sets that follow it. Otherwise try a snapshot file,
            // which may be newer.
            TableContent::Proven(held) if self.log_continues(&held) => {
                self.base = Base::Table(held.state.position());
                self.held = *held;
                return Ok(self.held.state.clone());
            }
            TableContent::Empty => {}
            unusable @ (TableContent::Proven(_) | TableContent::Corrupt) => {
                // Drop the table's state before the reset, which would otherwise report that state's large values as
                // lost. Reset before reading a snapshot file, because reading the file writes its large values to the
                // table.
                drop(unusable);
                self.table.reset(|| self.parts.tables.reset());
            }
            TableContent::Unfinished => {
                self.table.reset(|| self.parts.tables.discard());
            }
        }

        let empty = self.held.state.emptied();
        if let Some(held) = self.load_newest_snapshot()? {
            self.base = Base::Snapshot(held.state.position());
            self.held = held;
        }
        Ok(empty)
    }

    /// Whether the log can be replayed on `held`: there is no gap between them, and `held` is not of an obsolete
    /// generation.
    fn log_continues(&self, held: &VerifiedState) -> bool {
        held.state.position().revision.get() + 1 >= self.reader.first_index()
            && held.state.generation() >= self.past.followed_generation()
    }

    /// Replays the log on top of the loaded state. Returns true if the result is known to contain everything that was
    /// ever published.
    fn recover(&mut self, log_intact: bool, mark_lost: bool) -> Result<bool, FeedError> {
        let base = self.held.state.position();
        let mut is_complete = log_intact;
        if !self.log_continues(&self.held) {
            tracing::error!(
                base = %base,
                log_begins = self.reader.first_index(),
                "there is a gap between the stored state and the log; the control plane will send the missing changes"
            );
            is_complete = false;
        } else if let Err(fault) = self.replay_log() {
            tracing::error!(
                error = &fault as &dyn std::error::Error,
                at = %self.held.state.position(),
                "part of the local log failed verification; the control plane will resend it"
            );
            fault.count_rejection();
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

    /// Whether a log that ends just before `index` contains the position in the high-water mark.
    fn reaches_mark(&self, index: u64) -> bool {
        self.mark.position == Position::default() || index > self.mark.position.revision.get()
    }

    /// Verifies the log's entries and applies them to the loaded state, batch by batch.
    fn replay_log(&mut self) -> Result<(), VerifyError> {
        let mut index = self.held.state.position().revision.get() + 1;
        let mut sets = Vec::new();
        let mut replayed = 0_u64;
        while index < self.reader.next_index() {
            let entries = self.reader.read(index..self.reader.next_index(), REPLAY_BYTES);
            let entries = entries.map_err(|error| VerifyError::malformed("edge log", error))?;
            if entries.is_empty() {
                return Err(VerifyError::Malformed { what: "edge log", detail: format!("entry {index} is missing") });
            }

            for (at, entry) in entries {
                index = at + 1;
                replayed += entry.len() as u64;
                let (set, signed) = record::decode(&entry)?;
                // Copy the change set, because a slice would keep the whole block in memory.
                sets.push(read_change_set(Bytes::copy_from_slice(&set))?);

                let Some(signed) = signed else { continue };
                self.advance_held(verify_batch(&self.held, &sets, &signed)?, &sets);
                sets.clear();
                self.table.spill_values();
            }
        }

        self.log_bytes = replayed;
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
            records = self.held.state.len(),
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

/// Opens the table and verifies it, which reads all of it once. A corrupt table is moved aside.
fn open_table(parts: &mut CoreParts, values: &Arc<Values>, trust: &Trust) -> (Option<Box<dyn Table>>, TableContent) {
    let mut loader = TableLoader::new(values);
    let opened = match parts.tables.open(&mut |key, value| loader.visit(key, value)) {
        Ok(opened) => opened,
        Err(source) => {
            report_corrupt_table(&FeedError::Table { operation: "was opened", source });
            return (None, TableContent::Empty);
        }
    };

    if let Some(source) = opened.corruption {
        report_corrupt_table(&FeedError::Table { operation: "was read at startup", source });
        drop(loader);
        values.reset(None);
        return (Some(opened.table), TableContent::Empty);
    }

    let content = loader.verify_content(trust).unwrap_or_else(|error| {
        if let FeedError::VerifyError(fault) = &error {
            fault.count_rejection();
        }
        report_corrupt_table(&error);
        TableContent::Corrupt
    });
    (Some(opened.table), content)
}

fn report_corrupt_table(why: &FeedError) {
    metrics::counter!("cinnabar_feed_damaged_total", "what" => "table").increment(1);
    tracing::error!(
        error = why as &dyn std::error::Error,
        "the table is damaged; moving it aside and rebuilding it from the snapshot and log"
    );
}

/// Opens the edge log. The returned flag is false if the log was corrupt and has been replaced with an empty one.
fn open_log(options: &CoreOptions, disk: &Arc<dyn Disk>) -> Result<(LogWriter, LogReader, bool), FeedError> {
    let failed = FeedError::log("was opened");
    let open = || LogWriter::open(disk.clone(), log_options(options), options.drive);

    match open() {
        Ok((log, reader)) => Ok((log, reader, true)),
        Err(error @ LogError::Corrupt { .. }) => {
            metrics::counter!("cinnabar_feed_damaged_total", "what" => "log").increment(1);
            tracing::error!(error = &error as &dyn std::error::Error, "the edge log is damaged; moving it aside");
            set_aside(disk, &options.dir)?;
            let (log, reader) = open().map_err(failed)?;
            Ok((log, reader, false))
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
fn set_aside(disk: &Arc<dyn Disk>, dir: &Path) -> Result<(), FeedError> {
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
    disk.sync_dir(dir).map_err(failed)
}
