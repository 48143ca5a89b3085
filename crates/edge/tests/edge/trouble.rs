use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use cluster::{TestCluster, options};
use edge::{Edge, EdgeOptions};
use runtime::RealDisk;
use seams::{Disk, DiskFile, OpenMode};
use state::CommandBody;
use types::FeatureLevel;
use wire::ErrorKind;

use crate::{
    cluster,
    serve::{TIMEOUT, get, read, until, until_status},
};

/// The real disk, but a test can make it full.
#[derive(Clone, Default)]
struct FullDisk(Arc<AtomicBool>);

struct FullFile(Box<dyn DiskFile>, Arc<AtomicBool>);

fn room(full: &AtomicBool) -> io::Result<()> {
    if full.load(Ordering::Acquire) { Err(io::Error::from(io::ErrorKind::StorageFull)) } else { Ok(()) }
}

impl Disk for FullDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        if mode == OpenMode::CreateNew {
            room(&self.0)?;
        }
        Ok(Box::new(FullFile(RealDisk.open(path, mode)?, self.0.clone())))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.sync_dir(dir)
    }
}

impl DiskFile for FullFile {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        room(&self.1)?;
        self.0.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        room(&self.1)?;
        self.0.set_len(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_with_a_full_disk_serves_on_says_so_and_follows_when_there_is_room() {
    let mut cluster = TestCluster::start().await;
    let disk = FullDisk::default();
    let mut with_disk = options(cluster.config(Vec::new()));
    with_disk.disk = Arc::new(disk.clone());
    let edge = edge::Edge::start(with_disk).await.unwrap();
    cluster.write("GREETING", "hello");
    cluster.bind("REVOKED", "GREETING");
    let position = cluster.bind("API_KEY", "GREETING");
    cluster.tick();
    read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap();

    disk.0.store(true, Ordering::Release);
    let later = cluster.write("GREETING", "later");
    until_status(&edge, |status| status.problems.iter().any(|problem| problem.starts_with("not replicating: "))).await;
    let found = read(&edge, get(&cluster, "API_KEY", None, None)).await.unwrap();
    assert_eq!(
        (found.value.as_slice(), found.position),
        (&b"hello"[..], Some(position.into())),
        "what is not durable is not shown"
    );
    cluster.unbind("REVOKED");
    until_status(&edge, |_| edge.serving().unstored_state().is_some_and(|state| state.position() > later)).await;
    assert_eq!(read(&edge, get(&cluster, "REVOKED", None, None)).await, Err(ErrorKind::NotBound));
    // The edge is still ready, because its copy is far younger than the maximum age.
    until(&edge, "/readyz", "HTTP/1.1 200").await;

    disk.0.store(false, Ordering::Release);
    cluster.tick();
    assert_eq!(read(&edge, get(&cluster, "API_KEY", Some(later), None)).await.unwrap().value, b"later");
    // With room on the disk again, the edge may show the change from its own log before the next stream begins.
    until_status(&edge, |status| status.problems.is_empty()).await;
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_without_the_epoch_of_a_value_counts_for_receipts_only_once_it_has_it() {
    let mut cluster = TestCluster::start().await;
    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");
    // The first time, the position comes with the stream. The second time, the edge has it on its disk, but has lost
    // its envelope.
    for _ in 0..2 {
        cluster.withholding.store(true, Ordering::Release);
        cluster.tick();
        let edge = cluster.edge().await;
        until_status(&edge, |status| status.connected && status.position == Some(position)).await;
        assert_eq!(read(&edge, get(&cluster, "API_KEY", Some(position), None)).await, Err(ErrorKind::Unavailable));
        assert_eq!(cluster.acks().count_live(position, |_| true), feed::Liveness { live: 0, of: 1 });

        cluster.withholding.store(false, Ordering::Release);
        cluster.tick();
        tokio::time::timeout(TIMEOUT, cluster.acks().wait_live(position, |_| true)).await.unwrap();
        assert_eq!(read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap().value, b"hello");
        edge.shutdown(TIMEOUT).await.unwrap();
        std::fs::remove_dir_all(cluster.data().join("keks")).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_that_is_revoked_serves_nothing_more_and_again_after_a_restart() {
    let mut cluster = TestCluster::start().await;
    let edge = cluster.edge().await;
    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");
    cluster.tick();
    read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap();
    cluster.revoke();
    until_status(&edge, |status| !status.serving).await;
    assert_eq!(read(&edge, get(&cluster, "API_KEY", None, None)).await, Err(ErrorKind::Unavailable));
    assert!(edge.serving().keys().is_locked());
    edge.shutdown(TIMEOUT).await.unwrap();
    let edge = cluster.edge().await;
    until_status(&edge, |status| !status.serving).await;
    assert_eq!(read(&edge, get(&cluster, "API_KEY", None, None)).await, Err(ErrorKind::Unavailable));
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_that_knows_less_than_the_level_in_force_serves_what_it_has_and_goes_on_once_it_is_updated() {
    let mut cluster = TestCluster::start().await;
    let held = EdgeOptions { level_max: Some(FeatureLevel::new(1)), ..options(cluster.config(Vec::new())) };
    let edge = Edge::start(held).await.unwrap();
    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");
    cluster.tick();
    read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap();

    let level = FeatureLevel::new(2);
    cluster.commit(CommandBody::UpdateNode { node: cluster::CONTROL, address: None, feature_level: level });
    cluster.commit(CommandBody::RaiseFeatureLevel { to: level });
    let later = cluster.write("GREETING", "later");
    let told = |status: &edge::EdgeStatus| {
        status
            .problems
            .iter()
            .any(|problem| problem.contains("feature level 2, but the node supports only 1: upgrade it"))
    };
    until_status(&edge, told).await;
    let found = read(&edge, get(&cluster, "API_KEY", None, None)).await.unwrap();
    assert_eq!(found.value, b"hello", "the last good state");
    assert!(found.position.map(types::Position::from) < Some(later));
    edge.shutdown(TIMEOUT).await.unwrap();

    let edge = cluster.edge().await;
    cluster.tick();
    assert_eq!(read(&edge, get(&cluster, "API_KEY", Some(later), None)).await.unwrap().value, b"later");
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_that_is_told_of_its_revocation_goes_on_without_a_proof_and_erases_its_keys_by_one() {
    let mut cluster = TestCluster::start().await;
    let edge = cluster.edge().await;
    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");
    cluster.tick();
    read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap();
    cluster.stop().await;
    cluster.rejecting.store(true, Ordering::Release);
    cluster.serve().await;
    until_status(&edge, |status| status.problems.iter().any(|problem| problem.contains("REFUSED_KIND_REVOKED"))).await;
    read(&edge, get(&cluster, "API_KEY", None, None)).await.unwrap();
    assert_eq!(std::fs::read_dir(cluster.data().join("keks")).unwrap().count(), 1, "one unsigned word erases nothing");
    edge.shutdown(TIMEOUT).await.unwrap();

    cluster.stop().await;
    cluster.rejecting.store(false, Ordering::Release);
    cluster.revoke();
    cluster.serve().await;
    let edge = cluster.edge().await;
    until_status(&edge, |status| !status.serving).await;
    assert_eq!(read(&edge, get(&cluster, "API_KEY", None, None)).await, Err(ErrorKind::Unavailable));
    assert!(edge.serving().keys().is_locked());
    let mark = cluster.data().join("revoked");
    until_status(&edge, |_| mark.exists()).await;
    assert_eq!(std::fs::read_dir(cluster.data().join("keks")).unwrap().count(), 0, "no envelope is left");
    edge.shutdown(TIMEOUT).await.unwrap();

    cluster.stop().await;
    let edge = cluster.edge().await;
    let status = edge.status();
    assert!(!status.serving && status.position.is_some(), "it refuses without anybody telling it again");
    assert!(
        status.problems.iter().any(|problem| problem.contains("revoked") && problem.contains(mark.to_str().unwrap())),
        "{status:?}"
    );
    until(&edge, "/readyz", "[-] fresh not ready").await;
    edge.shutdown(TIMEOUT).await.unwrap();
}
