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
use storage::{Drive, LogOptions, LogWriter};

use super::rig::SEGMENT_BYTES;
use crate::{
    log::{RaftLog, SnapshotReach},
    machine::{Machine, Shared},
    offload::Offload,
    raft::Types,
    snapshot::{LogPosition, Snapshots},
};

type Raft = Types<TokioRuntime>;

struct OnRealFiles;

impl StoreBuilder<Raft, RaftLog<TokioRuntime>, Machine<TokioRuntime>, tempfile::TempDir> for OnRealFiles {
    async fn build(&self) -> Result<(tempfile::TempDir, RaftLog<TokioRuntime>, Machine<TokioRuntime>), StorageError<Raft>> {
        let folder = tempfile::tempdir().unwrap();
        let (log, machine) = storage(Arc::new(RealDisk), folder.path(), Drive::Thread);
        Ok((folder, log, machine))
    }
}

/// All voters of the suite share one disk, because the suite hands the snapshot file of one voter to another by its path.
#[derive(Default)]
struct OnSimDisk {
    disk: SimDisk,
    voters: AtomicU64,
}

impl StoreBuilder<Raft, RaftLog<TokioRuntime>, Machine<TokioRuntime>> for OnSimDisk {
    async fn build(&self) -> Result<((), RaftLog<TokioRuntime>, Machine<TokioRuntime>), StorageError<Raft>> {
        let folder = format!("voter-{}", self.voters.fetch_add(1, Ordering::Relaxed));
        let (log, machine) = storage(Arc::new(self.disk.clone()), folder.as_ref(), Drive::Inline);
        Ok(((), log, machine))
    }
}

fn storage(disk: Arc<dyn Disk>, folder: &std::path::Path, drive: Drive) -> (RaftLog<TokioRuntime>, Machine<TokioRuntime>) {
    let offload = Offload::new(drive);
    // The suite purges the log without snapshots, so the marks hold nothing.
    let (writer, reader) =
        LogWriter::open(disk.clone(), LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::new(folder.join("log")) }, drive).unwrap();
    let log = RaftLog::new(writer, reader, SnapshotReach::default(), offload);
    let snapshots = Snapshots::open(disk, &folder.join("snapshots"), folder.join("incoming"), SnapshotReach::default()).unwrap();
    let core = Shared {
        shown: state::State::empty().into(),
        applied: Arc::new(()),
        audit: Arc::new(NoAudit),
        level_max: state::FEATURE_LEVEL_MAX,
        stopped: Default::default(),
        file_wanted: false.into(),
        replay: Default::default(),
        retention: Default::default(),
        file_due: Default::default(),
        file_trouble: Default::default(),
    };
    (log, Machine::new(Arc::new(core), LogPosition::default(), Arc::new(snapshots), offload, 1))
}

#[tokio::test(flavor = "multi_thread")]
async fn storage_suite_of_openraft_passes_on_real_files() {
    Suite::<Raft, _, _, _, _>::test_all(OnRealFiles).await.unwrap();
}

#[tokio::test]
pub(super) async fn storage_suite_of_openraft_passes_on_the_simulated_disk() {
    Suite::<Raft, _, _, _, _>::test_all(OnSimDisk::default()).await.unwrap();
}

#[tokio::test]
async fn log_is_purged_below_two_snapshot_files_and_never_above_the_newest() {
    use openraft::storage::RaftLogStorage;

    let disk = Arc::new(SimDisk::new());
    let (writer, reader) = LogWriter::open(disk, LogOptions::new("log"), Drive::Inline).unwrap();
    let snapshot_reach = SnapshotReach::new();
    let mut log = RaftLog::<TokioRuntime>::new(writer, reader, snapshot_reach.clone(), Offload::new(Drive::Inline));
    assert!(log.purge(crate::raft::log_id(1, 3)).await.unwrap_err().to_string().contains("no durable snapshot file"));
    let entry = |index| crate::raft::Entry { log_id: crate::raft::log_id(1, index), payload: openraft::EntryPayload::Blank };
    log.append((0..10).map(entry), openraft::storage::IOFlushed::noop()).await.unwrap();
    for (file, wanted, purged) in [(4, 3, None), (8, 7, Some(4)), (9, 2, Some(4)), (9, 9, Some(9))] {
        snapshot_reach.raise(crate::raft::log_id(1, file));
        log.purge(crate::raft::log_id(1, wanted)).await.unwrap();
        assert_eq!(log.get_log_state().await.unwrap().last_purged_log_id, purged.map(|index| crate::raft::log_id(1, index)));
        assert!(log.purge(crate::raft::log_id(1, file + 1)).await.is_err());
    }
}

/// A sink that drops everything.
#[derive(Clone, Copy, Debug, Default)]
struct NoAudit;

impl crate::AuditSink for NoAudit {
    fn emit(&self, _entries: Vec<state::AuditEntry>, _now: types::UnixMillis) -> std::io::Result<bool> {
        Ok(false)
    }

    fn sync(&self) -> std::io::Result<()> {
        Ok(())
    }

    fn close(&self) -> std::io::Result<()> {
        Ok(())
    }
}
