//! Reads a running voter's log and snapshot files in the background, and replaces those that are corrupt or deleted.
//!
//! The in-memory state reflects every applied entry, so this needs no peer. A corrupt snapshot file is
//! written again. A corrupt log segment is purged below a new snapshot.
//!
//! The scrub runs periodically, when replication meets a corrupt file, and when a log file is deleted.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::FutureExt;
use openraft::{Instant as _, RaftSnapshotBuilder as _, storage::RaftStateMachine as _};
use storage::{LogError, SnapshotError, SnapshotReader};

use super::{Store, describe_corruption};
use crate::{Runtime, voter::Voter};

const BYTES_PER_SECOND: f64 = (8 << 20) as f64;
/// The minimum time between two scans of the files, however often a scan is requested.
const PASS_INTERVAL_MIN: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Scrub {
    /// Whether this scan was requested rather than periodic. A requested scan is not throttled, because a follower is
    /// waiting for the repair.
    is_urgent: bool,
    /// The segments that are known to be corrupt, and have not been purged yet.
    corrupt_segments: BTreeSet<u64>,
}

impl<R: Runtime> Voter<R> {
    pub(crate) async fn run_scrub(self: Arc<Self>, interval: Duration) {
        let mut scrub = Scrub::default();
        let mut is_failing = false;

        loop {
            let is_unfinished = is_failing || !scrub.corrupt_segments.is_empty();
            let pause = if is_unfinished { RETRY_INTERVAL.min(interval) } else { interval };
            scrub.is_urgent = self.await_next_pass(pause, !is_unfinished).await;
            if !self.core.integrity.is_intact() {
                continue;
            }

            let outcome = self.scrub_files(&mut scrub).await;
            match &outcome {
                Err(error) if !is_failing => {
                    tracing::error!(error = types::with_causes(error), "cannot scrub the Raft files; retrying")
                }
                Ok(()) if is_failing => tracing::info!("scrubbing of the Raft files resumed"),
                _ => {}
            }
            is_failing = outcome.is_err();
            *self.core.scrub.failure.lock() = outcome.err().map(|error| types::with_causes(&error));
        }
    }

    /// Sleeps for `pause`. Returns true early if the files need to be scanned immediately.
    async fn await_next_pass(&self, pause: Duration, watches_files: bool) -> bool {
        let started = R::Instant::now();
        loop {
            R::sleep(PASS_INTERVAL_MIN).await;
            if self.core.scrub.wanted.notified().now_or_never().is_some() {
                return true;
            }

            // Check for deleted log files between passes too, because writes to a deleted file succeed and are silently
            // lost.
            let store = self.store.clone();
            if watches_files
                && self.offload.run(move || Ok(store.reader.has_missing_files(&*store.disk))).await.unwrap_or(true)
            {
                return true;
            }

            if started.elapsed() >= pause {
                return false;
            }
        }
    }

    async fn scrub_files(&self, scrub: &mut Scrub) -> io::Result<()> {
        let store = self.store.clone();
        for path in self.offload.run(move || store.restore_dirs().and_then(|()| store.snapshots.list_files())).await? {
            self.scrub_snapshot(scrub, path).await?;
        }
        if self.store.snapshots.is_newest_corrupt() {
            self.rewrite_snapshot().await?;
        }

        let segments = self.store.reader.segments();
        scrub.corrupt_segments.retain(|number| segments.contains(number));
        for number in segments {
            if !scrub.corrupt_segments.contains(&number) {
                self.scrub_segment(scrub, number).await?;
            }
        }

        if !scrub.corrupt_segments.is_empty() {
            self.purge_applied_entries().await?;
        }
        Ok(())
    }

    async fn scrub_snapshot(&self, scrub: &mut Scrub, path: PathBuf) -> io::Result<()> {
        let store = self.store.clone();
        let bytes = self.offload.run(move || store.verify_snapshot(&path)).await?;
        self.pace(scrub, bytes).await;
        Ok(())
    }

    async fn scrub_segment(&self, scrub: &mut Scrub, number: u64) -> io::Result<()> {
        let store = self.store.clone();
        let verified = self.offload.run(move || Ok(store.reader.verify_segment(&*store.disk, number))).await?;
        let error = match verified {
            Ok(bytes) => {
                self.pace(scrub, bytes).await;
                return Ok(());
            }
            Err(error) => error,
        };

        let corruption = describe_corruption(&error);
        let LogError::Corrupt { file, .. } = error else { return Err(io::Error::other(error)) };
        tracing::error!(corruption, "the Raft log is corrupt; replacing it with a snapshot of the state in memory");
        scrub.corrupt_segments.insert(number);
        self.core.scrub.has_corrupt_log.store(true, Ordering::Relaxed);
        self.store.writer.rotate_segment();

        let store = self.store.clone();
        if let Err(error) = self.offload.run(move || store.quarantine.copy_in(&file)).await {
            tracing::warn!(%error, "cannot keep a copy of the corrupt log segment");
        }
        Ok(())
    }

    async fn pace(&self, scrub: &mut Scrub, bytes_read: u64) {
        if !scrub.is_urgent {
            let pause = Duration::from_secs_f64(bytes_read as f64 / BYTES_PER_SECOND);
            if R::timeout(pause, self.core.scrub.wanted.notified()).await.is_ok() {
                // A new scan was requested. Finish the current one at full speed and queue another, because the corrupt
                // file might be one that was already checked.
                scrub.is_urgent = true;
                self.core.scrub.request_pass();
            }
        }
    }

    /// Writes a new snapshot file directly. openraft would build one only after another entry is applied, which never
    /// happens if the leader's only live follower is waiting for this snapshot.
    async fn rewrite_snapshot(&self) -> io::Result<()> {
        let builder = self.raft.with_state_machine(|machine| Box::pin(machine.get_snapshot_builder())).await;
        builder.map_err(|fatal| io::Error::other(fatal.to_string()))?.build_snapshot().await?;

        self.core.snapshot_error.lock().clone().map_or(Ok(()), |reason| Err(io::Error::other(reason)))
    }

    async fn purge_applied_entries(&self) -> io::Result<()> {
        self.write_snapshot_now().await.map_err(io::Error::other)?;
        let Some(covered) = self.store.snapshot_coverage.rely_on_newest() else { return Ok(()) };
        self.raft.trigger().purge_log(covered.index).await.map_err(|fatal| io::Error::other(fatal.to_string()))
    }
}

impl Store {
    /// Verifies a snapshot file and returns its size. A missing or corrupt file is taken out of use.
    fn verify_snapshot(&self, path: &Path) -> io::Result<u64> {
        let opened = SnapshotReader::open(&*self.disk, path).inspect(SnapshotReader::evict_from_cache);
        match opened.and_then(SnapshotReader::verify) {
            Ok(info) => Ok(info.bytes),
            Err(error) => self.discard_snapshot(path, error).map(|()| 0),
        }
    }

    /// Takes a snapshot file out of use if `error` shows that it is missing or corrupt.
    fn discard_snapshot(&self, path: &Path, error: SnapshotError) -> io::Result<()> {
        match &error {
            // The file is missing because a newer snapshot has just replaced it, or because somebody deleted it.
            SnapshotError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => {
                self.snapshots.discard_own(path, || Ok(()))
            }
            SnapshotError::Corrupt { .. } | SnapshotError::Io { operation: "read", .. } => {
                tracing::error!(
                    error = types::with_causes(&error),
                    "a snapshot file is corrupt; the state in memory is intact"
                );
                self.snapshots.discard_own(path, || self.quarantine.move_in(path))
            }
            _ => Err(io::Error::other(error)),
        }
    }
}
