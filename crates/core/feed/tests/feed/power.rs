//! Cuts the power after each sync of an operation in turn. The edge must restart and serve every time.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use feed::{CoreOptions, CoreParts, FollowerCore, NoKeys};
use seams::{
    Disk, DiskFile, OpenMode,
    sim::{SimDisk, SimEntropy},
};
use storage::Drive;
use types::{Generation, NodeId, Position, Revision};
use wire::internal::{GenerationBegun, SnapshotEnd, SubscribeDown, subscribe_down::Message};

use crate::harness::{
    CLUSTER, Edge, TestCluster, anchor, at, batch, checkpoint, deliver, down, plan_cut, position_and_state_root,
    recovery_key,
};

/// A disk that loses power after a given number of syncs.
#[derive(Clone)]
struct PowerLossDisk {
    disk: SimDisk,
    syncs_left: Arc<AtomicU64>,
}

impl PowerLossDisk {
    fn check_power(&self) -> io::Result<()> {
        if self.syncs_left.load(Ordering::Relaxed) == 0 { Err(io::Error::other("no power")) } else { Ok(()) }
    }

    /// Counts one sync towards the power loss. The sync that reaches the limit still succeeds.
    fn count_sync(&self) -> io::Result<()> {
        self.check_power()?;
        self.syncs_left.fetch_sub(1, Ordering::Relaxed);
        Ok(())
    }
}

impl Disk for PowerLossDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        self.check_power()?;
        Ok(Box::new(PowerLossFile { file: self.disk.open(path, mode)?, disk: self.clone() }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.check_power()?;
        self.disk.create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check_power()?;
        self.disk.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.check_power()?;
        self.disk.remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.count_sync()?;
        self.disk.sync_dir(dir)
    }
}

struct PowerLossFile {
    file: Box<dyn DiskFile>,
    disk: PowerLossDisk,
}

impl DiskFile for PowerLossFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.check_power()?;
        self.file.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.disk.check_power()?;
        self.file.set_len(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.count_sync()?;
        self.file.sync_data()
    }
}

fn open(edge: &Edge, disk: PowerLossDisk) -> FollowerCore {
    let mut options = CoreOptions::new(CLUSTER, anchor(), PathBuf::from("edge"));
    options.drive = Drive::Inline;
    options.segment_bytes = edge.segment_bytes;

    let parts = CoreParts {
        clock: edge.clock.clone(),
        disk: Arc::new(disk.clone()),
        tables: edge.open_tables(Arc::new(disk)),
        publish: edge.observer.clone(),
        keys: Arc::new(NoKeys),
    };
    FollowerCore::open(options, parts).unwrap()
}

fn snapshot(cluster: &TestCluster) -> Vec<SubscribeDown> {
    let cut = plan_cut(cluster.propagated().clone(), cluster.sign().encode(), None, 2000);
    let mut messages = vec![down(Message::SnapshotBegin(cut.begin(0)))];
    messages.extend((0..cut.chunks()).map(|index| down(Message::SnapshotChunk(cut.make_chunk(index).unwrap()))));
    messages.push(down(Message::SnapshotEnd(SnapshotEnd {})));
    messages
}

#[test]
fn edge_survives_power_loss_during_snapshot_install() {
    let mut cluster = TestCluster::new();
    cluster.write(20);
    let before = cluster.sign();
    let known = cluster.sets.clone();
    cluster.write(20);
    let messages = snapshot(&cluster);

    let mut installed = false;
    for syncs in 0..60 {
        let edge = Edge::new(&cluster.clock);
        let disk = PowerLossDisk { disk: edge.disk.clone(), syncs_left: Arc::new(AtomicU64::new(u64::MAX)) };
        let mut core = open(&edge, disk.clone());
        deliver(&mut core, batch(&known, Some(&before)));
        deliver(&mut core, checkpoint(&cluster.checkpoint_of(21, crate::harness::START_MS)));

        disk.syncs_left.store(syncs, Ordering::Relaxed);
        if core.handle(messages.clone()).is_ok() {
            installed = true;
            crate::harness::maintain(&mut core);
        }
        edge.crash(core, &SimEntropy::new(syncs));

        let core = edge.open();
        let served = core.published().unwrap_or_else(|| panic!("dark after {syncs} syncs"));
        assert!(served == at(21) || served == at(41), "after {syncs} syncs");
        let revision = served.revision.get() as usize;
        assert_eq!(
            edge.observer.served().map(|served| position_and_state_root(&served)),
            Some((served, cluster.history[revision].state_root()))
        );
    }

    assert!(installed, "at least one run completes the installation");
}

#[test]
fn generation_change_is_atomic_across_power_loss() {
    let mut cluster = TestCluster::new();
    cluster.set_recovery_key(&recovery_key());
    cluster.write(20);
    let before = cluster.sign();
    let known = cluster.sets.clone();

    let signed = cluster.recover(12, 60, NodeId::new(2), &recovery_key());
    let new = Position::new(Generation::new(2), Revision::new(62));
    let begun = down(Message::Generation(GenerationBegun { signed_encoded: signed.encode(), ..Default::default() }));
    let messages: Vec<_> = [begun].into_iter().chain(snapshot(&cluster)).collect();

    let mut installed = 0;
    for syncs in 0..60 {
        let edge = Edge::new(&cluster.clock);
        let disk = PowerLossDisk { disk: edge.disk.clone(), syncs_left: Arc::new(AtomicU64::new(u64::MAX)) };
        let mut core = open(&edge, disk.clone());
        deliver(&mut core, batch(&known, Some(&before)));

        disk.syncs_left.store(syncs, Ordering::Relaxed);
        let accepted = core.handle(messages.clone()).is_ok();
        installed += u32::from(accepted);
        edge.crash(core, &SimEntropy::new(syncs));

        let mut core = edge.open();
        let served = core.published().unwrap_or_else(|| panic!("dark after {syncs} syncs"));
        assert!(served == new || (served == at(22) && !accepted), "{served} after {syncs} syncs");
        if served != new {
            core.handle(messages.clone()).unwrap();
        }
        assert_eq!(edge.observer.position(), Some(new), "after {syncs} syncs");
    }

    assert!((1..60).contains(&installed), "some runs, but not all, complete the installation: {installed}");
}
