//! Runs openraft's storage suite on our log and state machine, on real files and on the simulated disk.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use disk::RealDisk;
use openraft::{
    StorageError,
    testing::log::{StoreBuilder, Suite},
};
use openraft_rt_tokio::TokioRuntime;
use seams::{Disk, sim::SimDisk};
use storage::Drive;

use super::fixture::SEGMENT_BYTES;
use crate::{
    integrity::marker::MarkerFile,
    log::{RaftLog, SnapshotCoverage},
    machine::{Machine, Shared},
    offload::Offload,
    raft::Types,
    snapshot::LogPosition,
    store::Store,
};

type Raft = Types<TokioRuntime>;

struct OnRealFiles;

impl StoreBuilder<Raft, RaftLog<TokioRuntime>, Machine<TokioRuntime>, tempfile::TempDir> for OnRealFiles {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, RaftLog<TokioRuntime>, Machine<TokioRuntime>), StorageError<Raft>> {
        let dir = tempfile::tempdir().unwrap();
        let (log, machine) = storage(Arc::new(RealDisk), dir.path(), Drive::Thread);
        Ok((dir, log, machine))
    }
}

/// All voters of the suite share one disk, because the suite hands the snapshot file of one voter to another by its
/// path.
#[derive(Default)]
struct OnSimDisk {
    disk: SimDisk,
    voters: AtomicU64,
}

impl StoreBuilder<Raft, RaftLog<TokioRuntime>, Machine<TokioRuntime>> for OnSimDisk {
    async fn build(&self) -> Result<((), RaftLog<TokioRuntime>, Machine<TokioRuntime>), StorageError<Raft>> {
        let dir = format!("voter-{}", self.voters.fetch_add(1, Ordering::Relaxed));
        let (log, machine) = storage(Arc::new(self.disk.clone()), dir.as_ref(), Drive::Inline);
        Ok(((), log, machine))
    }
}

fn storage(disk: Arc<dyn Disk>, dir: &std::path::Path, drive: Drive) -> (RaftLog<TokioRuntime>, Machine<TokioRuntime>) {
    // The suite purges the log without snapshots, so disable the coverage check.
    open_storage(disk, dir, drive, SnapshotCoverage::default())
}

fn open_storage(
    disk: Arc<dyn Disk>,
    dir: &std::path::Path,
    drive: Drive,
    reach: SnapshotCoverage,
) -> (RaftLog<TokioRuntime>, Machine<TokioRuntime>) {
    let offload = Offload::new(drive);
    let store = Store::detached(disk.clone(), dir, SEGMENT_BYTES, drive);
    assert!(store.open(false).is_ok());

    let clock = Arc::new(seams::sim::ManualClock::at(Default::default()));
    let core =
        Arc::new(Shared::new(state::State::empty(), Arc::new(()), Arc::new(NoAudit), clock, state::FEATURE_LEVEL_MAX));
    let log = RaftLog::new(
        store.writer,
        store.reader,
        reach,
        Arc::new(MarkerFile::new(disk, dir.join("voter"))),
        core.clone(),
        offload,
    );
    (log, Machine::new(core, LogPosition::default(), store.snapshots, offload, 1))
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_storage_suite_passes_on_real_files() {
    Suite::<Raft, _, _, _, _>::test_all(OnRealFiles).await.unwrap();
}

#[tokio::test]
pub(super) async fn openraft_storage_suite_passes_on_simulated_disk() {
    Suite::<Raft, _, _, _, _>::test_all(OnSimDisk::default()).await.unwrap();
}

#[tokio::test]
async fn unreadable_entries_are_an_empty_read_only_if_they_are_applied() {
    use openraft::{RaftLogReader, storage::RaftLogStorage};

    let disk = Arc::new(SimDisk::new());
    let (mut log, _) = storage(disk.clone(), "voter".as_ref(), Drive::Inline);
    let entry =
        |index| crate::raft::Entry { log_id: crate::raft::log_id(1, index), payload: openraft::EntryPayload::Blank };
    log.append((0..10).map(entry), openraft::storage::IOFlushed::noop()).await.unwrap();
    drop(log);

    // After a restart, entries are read from the disk. The empty state counts entry 0 as applied.
    let (mut log, _) = storage(disk.clone(), "voter".as_ref(), Drive::Inline);
    let segment = disk.files().into_iter().find(|path| path.starts_with("voter/log")).unwrap();
    for offset in 512..1024 {
        disk.corrupt(&segment, offset, 1).unwrap();
    }

    assert!(log.limited_get_log_entries(0, 10).await.unwrap().is_empty());
    assert!(log.limited_get_log_entries(1, 10).await.is_err());
}

#[tokio::test]
async fn log_keeps_entries_needed_by_fallback_snapshot() {
    use openraft::storage::RaftLogStorage;

    let disk = Arc::new(SimDisk::new());
    let snapshot_coverage = SnapshotCoverage::new();
    let (mut log, _) = open_storage(disk, "voter".as_ref(), Drive::Inline, snapshot_coverage.clone());
    assert!(log.purge(crate::raft::log_id(1, 3)).await.unwrap_err().to_string().contains("no durable snapshot file"));

    let entry =
        |index| crate::raft::Entry { log_id: crate::raft::log_id(1, index), payload: openraft::EntryPayload::Blank };
    log.append((0..10).map(entry), openraft::storage::IOFlushed::noop()).await.unwrap();

    for (file, wanted, purged) in [(4, 3, None), (8, 7, Some(4)), (9, 2, Some(4)), (9, 9, Some(9))] {
        snapshot_coverage.raise(crate::raft::log_id(1, file));
        log.purge(crate::raft::log_id(1, wanted)).await.unwrap();
        assert_eq!(
            log.get_log_state().await.unwrap().last_purged_log_id,
            purged.map(|index| crate::raft::log_id(1, index))
        );
        assert!(log.purge(crate::raft::log_id(1, file + 1)).await.is_err());
    }
}

/// A sink that drops everything.
#[derive(Clone, Copy, Debug, Default)]
struct NoAudit;

impl crate::AuditSink for NoAudit {
    fn find_hash(&self, _sequence: u64) -> std::io::Result<Option<types::Hash>> {
        Ok(None)
    }

    fn emit(
        &self,
        _entries: Vec<state::EncodedAuditEntry>,
        _now: types::UnixMillis,
    ) -> std::io::Result<crate::AuditBacklog> {
        Ok(crate::AuditBacklog::Small)
    }

    fn sync(&self) -> std::io::Result<()> {
        Ok(())
    }

    fn close(&self) -> std::io::Result<()> {
        Ok(())
    }
}
