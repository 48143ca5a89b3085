//! Snapshots on an edge: those received from an upstream, and the snapshot files that allow the log to be truncated.

use std::{mem, sync::Arc};

use bytes::Bytes;
use seams::{
    Disk,
    mutation::{self, Mutation},
};
use state::{BucketSizes, Key, Propagated};
use storage::{SnapshotDir, SnapshotError, SnapshotReader};
use table::Loader;
use types::Position;
use wire::internal as proto;

use super::{
    core::{FollowerCore, HandleOutcome, wait_for_log},
    folding::Folding,
    mutated,
    verify::{StagedChanges, VerifiedState, verify_state},
};
use crate::{
    FeedError, SnapshotBuilder, VerifyError, head,
    sign::{Trust, read_generation_start},
};

pub(super) const SNAPSHOTS_DIR: &str = "snapshots";
/// How many snapshot files are kept: the newest, and a fallback in case the newest is corrupt.
const SNAPSHOTS_KEPT: usize = 2;

impl FollowerCore {
    pub(super) fn begin_receiving(&mut self, begin: &proto::SnapshotBegin) -> Result<(), FeedError> {
        self.sender.begin_snapshot()?;

        let bytes_max = self.options.resident_bytes_max;
        let mut scratch = self.make_scratch();
        // Without a disk, only a relay has much use for the values.
        scratch.complete_bytes_max = scratch.memory_bytes_max / if self.relay.is_some() { 3 } else { 16 };
        let builder =
            SnapshotBuilder::begin(begin, &self.held.state, &self.held.trust, bytes_max, scratch, self.builder.take())?;
        self.check_newer(builder.position())?;
        self.builder = Some(builder);
        Ok(())
    }

    /// Rejects a snapshot that is not newer than the replica.
    fn check_newer(&self, got: Position) -> Result<(), VerifyError> {
        let have = self.held.state.position();
        if self.held.signed.is_some() && got <= have { Err(VerifyError::SnapshotBack { got, have }) } else { Ok(()) }
    }

    pub(super) fn receive_chunk(
        &mut self,
        chunk: &proto::SnapshotChunk,
        outcome: &mut HandleOutcome,
    ) -> Result<(), FeedError> {
        let builder =
            self.builder.as_mut().ok_or(VerifyError::Protocol("a snapshot chunk arrived before the snapshot began"))?;
        // One wrong chunk makes the whole snapshot suspect, so drop the earlier chunks too.
        builder.add_chunk(chunk).inspect_err(|_| self.builder = None)?;

        outcome.fresh = true;
        Ok(())
    }

    /// Installs a complete snapshot: makes its file durable, restarts the log after it, then publishes it.
    pub(super) fn install_snapshot(&mut self, outcome: &mut HandleOutcome) -> Result<(), FeedError> {
        let builder = self.builder.take().ok_or(VerifyError::Protocol("a snapshot ended before it began"))?;
        // Check again, because the replica may have advanced since the snapshot began.
        self.check_newer(builder.position())?;
        self.sender.sends_snapshot = false;
        tracing::info!(position = %builder.position(), "installing a snapshot");
        let _installing = self.time_installation();

        // Ignore the old chain hashes that a relay attaches, because they are not signed. With forged ones, every
        // honest upstream would treat this edge as a fork.
        let is_trusted = !self.sender.is_relay || mutation::is_on(Mutation::RelayPointsBelieved);
        let chain_points = if is_trusted { builder.chain_points() } else { Vec::new() };

        // Verify the snapshot as a whole.
        let (state, signed) = builder.finish(self.newest_time())?;
        let mut verified = verify_state(state, &self.held.trust, &signed)?;
        if mutation::is_on(Mutation::SnapshotPutOnTop) {
            verified.state = mutated::merge_snapshot(&self.held.state, &verified.state);
        }
        self.check_level(&verified.state)?;
        let begun = read_generation_start(&verified.state, verified.state.generation())?;

        // Pass the snapshot to the relay and the in-memory standby before touching the disk.
        if let Some(relay) = &self.relay {
            relay.replace(&verified.state, Bytes::copy_from_slice(&signed));
        }
        self.hand_off(&verified);
        outcome.fresh = true;
        if self.is_standby() {
            self.enforce_in_memory(StagedChanges::new(verified));
            return Ok(());
        }

        // Make the snapshot durable.
        let before = mem::replace(&mut self.held, verified);
        if let Err(error) = self.write_snapshot().and_then(|()| self.restart_log()) {
            self.held = before;
            return Err(error);
        }
        self.folding = Folding::new(None);
        self.follow_time_base();
        if let Some(begun) = begun {
            self.past.begin_generation(begun);
        }
        self.past.add_chain_points(chain_points);
        self.save_past()?;

        self.parts.publish.verified(self.held.state.position());
        // Record the new position in the high-water mark before publishing. A snapshot's time is not signed, so after
        // corruption only the position shows whether the snapshot's content has been recovered.
        self.write_mark()?;
        outcome.acknowledge = self.publish_held(false)?.or(outcome.acknowledge);
        if let Some(begun) = begun
            && before.state.generation() < begun.statement.generation()
            && before.state.chain_hash() != begun.statement.restored_hash
            && let Err(error) = self.set_replica_aside(&before)
        {
            tracing::warn!(
                error = types::with_causes(&error),
                "cannot keep a copy of the replica from before the restore"
            );
        }
        tracing::info!(position = %self.held.state.position(), "snapshot installed");
        Ok(())
    }

    /// Saves the replica that a new generation replaces, because it may hold the only copy of some writes.
    fn set_replica_aside(&self, replaced: &VerifiedState) -> Result<(), FeedError> {
        let Some(signed) = &replaced.signed else { return Ok(()) };
        let failed = FeedError::snapshot("setting the replica aside");

        let disk = self.make_timed_disk();
        let dir = SnapshotDir::open(disk.clone(), self.options.dir.join("before-restore")).map_err(failed)?;
        SnapshotJob {
            disk,
            dir: dir.clone(),
            state: replaced.state.clone(),
            signed: signed.encode(),
            checks_root: false,
            _turn: None,
        }
        .run()?;
        dir.keep_newest(1).map_err(failed)
    }

    /// Returns the state of the newest snapshot file whose records match the signed state root.
    pub(super) fn load_newest_snapshot(&self) -> Result<Option<VerifiedState>, FeedError> {
        for order in self.snapshots.orders().map_err(FeedError::snapshot("listing"))? {
            let opened = match self.snapshots.read(order) {
                // A newer Cinnabar wrote this file, so fail. Falling back to an older file would silently drop the data
                // that the newer version received.
                Err(source @ SnapshotError::Newer { .. }) => return Err(FeedError::snapshot("reading")(source)),
                opened => opened.map_err(FeedError::snapshot("reading")),
            };

            match opened.and_then(|reader| self.load_snapshot(reader.without_hash())) {
                Ok(held) => return Ok(Some(held)),
                Err(error) => {
                    metrics::counter!("cinnabar_feed_damaged_total", "what" => "snapshot").increment(1);
                    tracing::error!(
                        error = &error as &dyn std::error::Error,
                        order,
                        "a snapshot file is damaged: falling back"
                    );
                }
            }
        }
        Ok(None)
    }

    fn load_snapshot(&self, mut reader: SnapshotReader) -> Result<VerifiedState, FeedError> {
        let failed = FeedError::snapshot("reading");
        let (head, signed) = head::decode("snapshot file", reader.meta().clone())?;

        // Without a writable disk, using any amount of memory is better than serving nothing.
        let mut scratch = self.parts.tables.scratch();
        scratch.memory_bytes_max = u64::MAX;
        let mut loader = Loader::new(scratch);
        let mut sizes = BucketSizes::default();
        while let Some(chunk) = reader.next_chunk().map_err(failed)? {
            for (key, value) in chunk {
                let key = Key::from_bytes(key);
                sizes.count(&key);
                loader.put(key, &value);
            }
        }

        let mut state = loader.finish(head);
        state.assume_root(sizes.compute_root(state.read_all()).map_err(FeedError::snapshot("sorting"))?);
        Ok(verify_state(state, &Trust::new(self.options.cluster, self.options.anchor), &signed)?)
    }

    /// Writes a snapshot file of the replica, if there is none at its position yet, and removes the oldest files.
    pub(super) fn write_snapshot(&self) -> Result<(), FeedError> {
        let Some(job) = self.snapshot_job() else { return Ok(()) };
        let disk = self.make_timed_disk();
        let dir = SnapshotDir::new(disk.clone(), self.options.dir.join(SNAPSHOTS_DIR));
        let order = snapshot_order(SnapshotJob { disk, dir, checks_root: false, ..job }.run()?);

        let failed = FeedError::snapshot("removing old files");
        // Any snapshot file with a later position is unusable, or this one would not be needed. Exclude such files from
        // `SNAPSHOTS_KEPT`, so that the file just written is not deleted as the oldest.
        let later = self.snapshots.orders().map_err(failed)?.iter().filter(|other| **other > order).count();
        self.snapshots.keep_newest(later + SNAPSHOTS_KEPT).map_err(failed)
    }

    pub(super) fn has_snapshot_after(&self, position: Position) -> bool {
        self.snapshots.orders().is_ok_and(|orders| orders.iter().any(|order| *order > snapshot_order(position)))
    }

    /// Returns a job that reads the log and the newest snapshot file, and says whether they are intact. Only a start
    /// needs them otherwise, and the control plane may then be down too.
    pub fn scrub_job(&self) -> impl FnOnce() -> bool + Send + use<> {
        let disk = self.parts.disk.clone();
        let reader = self.reader.clone();
        let snapshots = self.snapshots.clone();
        move || {
            let log =
                reader.segments().into_iter().try_for_each(|number| reader.verify_segment(&*disk, number).map(drop));
            let newest = snapshots.orders().map(|orders| orders.into_iter().max());
            let snapshot = newest.and_then(|newest| newest.map_or(Ok(()), |order| verify_file(&snapshots, order)));

            let report = |what, error: &(dyn std::error::Error + 'static)| {
                metrics::counter!("cinnabar_feed_damaged_total", "what" => what).increment(1);
                tracing::error!(what, error, "a file of the replica is corrupt; writing a snapshot file to replace it");
            };
            log.inspect_err(|error| report("log", error)).is_ok()
                & snapshot.inspect_err(|error| report("snapshot", error)).is_ok()
        }
    }

    pub fn request_snapshot(&mut self) {
        self.log_bytes = self.log_bytes.max(self.options.snapshot_every_bytes);
    }

    /// Whether the log has grown enough for a new snapshot file.
    pub fn snapshot_due(&self) -> bool {
        self.log_bytes >= self.options.snapshot_every_bytes && self.held.signed.is_some()
    }

    /// Returns a job that writes a snapshot file of the replica, or `None` if there is no replica. The job may run
    /// while replication continues.
    pub fn snapshot_job(&self) -> Option<SnapshotJob> {
        let signed = self.held.signed.as_ref()?.encode();
        Some(SnapshotJob {
            disk: self.parts.disk.clone(),
            dir: self.snapshots.clone(),
            state: self.held.state.clone(),
            signed,
            checks_root: true,
            _turn: None,
        })
    }

    /// Like [`FollowerCore::snapshot_job`], but also resets the count of log bytes towards the next snapshot, and
    /// holds back folds until the job ends.
    pub fn begin_snapshot(&mut self) -> Option<SnapshotJob> {
        self.log_bytes = 0;
        Some(SnapshotJob { _turn: Some(self.folding.begin_snapshot_turn()), ..self.snapshot_job()? })
    }

    /// Truncates the log after a snapshot file was written. The log still reaches back to the older of the two files,
    /// so that startup works if the newer one is corrupt.
    pub fn truncate_log(&mut self) -> Result<(), FeedError> {
        let _timed = self.time_disk_work();
        let failed = FeedError::snapshot("listing");
        self.snapshots.keep_newest(SNAPSHOTS_KEPT).map_err(failed)?;

        let orders = self.snapshots.orders().map_err(failed)?;
        let generation = u128::from(self.held.state.generation().get());
        let kept: Vec<u128> = orders.into_iter().filter(|order| order >> 64 == generation).collect();
        match kept.last() {
            Some(oldest) if kept.len() == SNAPSHOTS_KEPT => self.purge_before(*oldest as u64 + 1),
            _ => Ok(()),
        }
    }

    /// Empties the log, and sets its next index to the revision after the replica's.
    pub(super) fn restart_log(&mut self) -> Result<(), FeedError> {
        // One durable operation empties the log and moves it to its new index. So after a crash, the log is either
        // unchanged or starts right after the replica's position, and never leaves a gap.
        self.purge_before(self.held.state.position().revision.get() + 1)?;
        self.log_bytes = 0;
        Ok(())
    }

    fn purge_before(&self, index: u64) -> Result<(), FeedError> {
        let _timed = self.time_disk_work();
        wait_for_log("was being truncated", |done| self.log.purge_before(index, Bytes::new(), done))
    }
}

fn verify_file(dir: &SnapshotDir, order: u128) -> Result<(), SnapshotError> {
    dir.read(order)?.without_hash().verify().map(drop)
}

/// Returns the number that names a snapshot file. Later positions have higher numbers.
fn snapshot_order(position: Position) -> u128 {
    u128::from(position.generation.get()) << 64 | u128::from(position.revision.get())
}

/// Writes one snapshot file and reads it back.
pub struct SnapshotJob {
    disk: Arc<dyn Disk>,
    dir: SnapshotDir,
    state: Propagated,
    signed: Bytes,
    /// Startup rejects a file with a wrong state root, so such a file must not replace the log.
    checks_root: bool,
    _turn: Option<Arc<()>>,
}

impl SnapshotJob {
    /// Blocks until the file is durable and verified, and returns its position.
    ///
    /// # Errors
    /// [`FeedError::Snapshot`], or [`FeedError::Disk`] if a corrupt file cannot be removed.
    /// [`VerifyError::SignedStateRoot`] if the records lack the signed root.
    pub fn run(self) -> Result<Position, FeedError> {
        let position = self.state.position();
        let order = snapshot_order(position);
        if self.dir.orders().map_err(FeedError::snapshot("listing"))?.contains(&order) {
            if self.verify(order).is_ok() {
                return Ok(position);
            }
            // The existing file for this position is corrupt. Remove it, because the new file needs its name.
            self.disk
                .remove_file(&self.dir.path(order))
                .map_err(FeedError::disk("removing a corrupt snapshot file"))?;
        }

        let meta = head::encode(&self.state.head(), [&self.signed[..]]);
        let mut writer = self.dir.create(order, &meta).map_err(FeedError::snapshot("creating"))?;
        let read_failed = FeedError::snapshot("reading the table");
        let mut sizes = self.checks_root.then(BucketSizes::default);
        for record in self.state.read_all() {
            let (key, value) = record.map_err(read_failed)?;
            if let Some(sizes) = &mut sizes {
                sizes.count(&key);
            }
            writer.put(key.as_bytes(), &value).map_err(FeedError::snapshot("writing"))?;
        }
        if let Some(sizes) = sizes
            && sizes.compute_root(self.state.read_all()).map_err(read_failed)? != self.state.state_root()
        {
            return Err(VerifyError::SignedStateRoot { at: position }.into());
        }
        writer.finish().map_err(FeedError::snapshot("writing"))?;

        self.verify(order).map_err(FeedError::snapshot("verifying"))?;
        Ok(position)
    }

    fn verify(&self, order: u128) -> Result<(), SnapshotError> {
        verify_file(&self.dir, order)
    }
}
