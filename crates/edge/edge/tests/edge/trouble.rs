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
    serve::{TIMEOUT, get, read, wait_for_http, wait_for_status},
};

/// The real disk, but a test can make it full.
#[derive(Clone, Default)]
struct FullDisk(Arc<AtomicBool>);

struct FullFile(Box<dyn DiskFile>, Arc<AtomicBool>);

fn check_space(full: &AtomicBool) -> io::Result<()> {
    if full.load(Ordering::Acquire) { Err(io::Error::from(io::ErrorKind::StorageFull)) } else { Ok(()) }
}

impl Disk for FullDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        if mode == OpenMode::CreateNew {
            check_space(&self.0)?;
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
        check_space(&self.1)?;
        self.0.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        check_space(&self.1)?;
        self.0.set_len(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_with_full_disk_keeps_serving_and_later_resumes() {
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
    wait_for_status(&edge, |status| status.problems.iter().any(|problem| problem.starts_with("not replicating: ")))
        .await;
    let found = read(&edge, get(&cluster, "API_KEY", None, None)).await.unwrap();
    assert_eq!(
        (found.value.as_slice(), found.position),
        (&b"hello"[..], Some(position.into())),
        "what is not durable is not shown"
    );

    cluster.unbind("REVOKED");
    wait_for_status(&edge, |_| edge.serving().unstored_state().is_some_and(|state| state.position() > later)).await;
    assert_eq!(read(&edge, get(&cluster, "REVOKED", None, None)).await, Err(ErrorKind::NotBound));
    // The edge is still ready, because its replica is far below the maximum age.
    wait_for_http(&edge, "/readyz", "HTTP/1.1 200").await;

    disk.0.store(false, Ordering::Release);
    cluster.tick();
    assert_eq!(read(&edge, get(&cluster, "API_KEY", Some(later), None)).await.unwrap().value, b"later");
    // Once the disk has space, the edge may publish the change from its own log before the next stream opens.
    wait_for_status(&edge, |status| status.problems.is_empty()).await;
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receipt_waits_until_edge_has_the_kek() {
    let mut cluster = TestCluster::start().await;
    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");

    // In the first round, the edge receives the write from the stream. In the second, it has the write on disk, but has
    // lost its envelope.
    for _ in 0..2 {
        cluster.withholding.store(true, Ordering::Release);
        cluster.tick();
        let edge = cluster.edge().await;
        wait_for_status(&edge, |status| status.connected && status.position == Some(position)).await;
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
async fn revoked_edge_stops_serving_even_after_restart() {
    let mut cluster = TestCluster::start().await;
    let edge = cluster.edge().await;
    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");
    cluster.tick();
    read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap();

    cluster.revoke();
    wait_for_status(&edge, |status| !status.serving).await;
    assert_eq!(read(&edge, get(&cluster, "API_KEY", None, None)).await, Err(ErrorKind::Unavailable));
    assert!(edge.serving().keys().is_locked());
    edge.shutdown(TIMEOUT).await.unwrap();

    let edge = cluster.edge().await;
    wait_for_status(&edge, |status| !status.serving).await;
    assert_eq!(read(&edge, get(&cluster, "API_KEY", None, None)).await, Err(ErrorKind::Unavailable));
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outdated_edge_serves_old_state_until_upgraded() {
    let mut cluster = TestCluster::start().await;
    let outdated = EdgeOptions { level_max: Some(FeatureLevel::new(1)), ..options(cluster.config(Vec::new())) };
    let edge = Edge::start(outdated).await.unwrap();
    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");
    cluster.tick();
    read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap();

    let level = FeatureLevel::new(2);
    cluster.commit(CommandBody::UpdateNode { node: cluster::CONTROL, address: None, feature_level: level });
    cluster.commit(CommandBody::RaiseFeatureLevel { to: level });
    let later = cluster.write("GREETING", "later");

    let needs_upgrade = |status: &edge::EdgeStatus| {
        status
            .problems
            .iter()
            .any(|problem| problem.contains("feature level 2, but the node supports only 1: upgrade it"))
    };
    wait_for_status(&edge, needs_upgrade).await;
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
async fn edge_erases_keys_only_on_signed_revocation() {
    let mut cluster = TestCluster::start().await;
    let edge = cluster.edge().await;
    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");
    cluster.tick();
    read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap();

    // An unsigned rejection has no effect.
    cluster.stop().await;
    cluster.rejecting.store(true, Ordering::Release);
    cluster.serve().await;
    wait_for_status(&edge, |status| status.problems.iter().any(|problem| problem.contains("this node was revoked")))
        .await;
    read(&edge, get(&cluster, "API_KEY", None, None)).await.unwrap();
    assert_eq!(std::fs::read_dir(cluster.data().join("keks")).unwrap().count(), 1, "one unsigned word erases nothing");
    edge.shutdown(TIMEOUT).await.unwrap();

    // A signed revocation erases the keys.
    cluster.stop().await;
    cluster.rejecting.store(false, Ordering::Release);
    cluster.revoke();
    cluster.serve().await;
    let edge = cluster.edge().await;
    wait_for_status(&edge, |status| !status.serving).await;
    assert_eq!(read(&edge, get(&cluster, "API_KEY", None, None)).await, Err(ErrorKind::Unavailable));
    assert!(edge.serving().keys().is_locked());

    let marker = cluster.data().join("revoked");
    wait_for_status(&edge, |_| marker.exists()).await;
    assert_eq!(std::fs::read_dir(cluster.data().join("keks")).unwrap().count(), 0, "no envelope is left");
    edge.shutdown(TIMEOUT).await.unwrap();

    cluster.stop().await;
    let edge = cluster.edge().await;
    let status = edge.status();
    assert!(!status.serving && status.position.is_some(), "the revocation survives without the control plane");
    assert!(
        status.problems.iter().any(|problem| problem.contains("revoked") && problem.contains(marker.to_str().unwrap())),
        "{status:?}"
    );
    wait_for_http(&edge, "/readyz", "[-] fresh not ready").await;
    edge.shutdown(TIMEOUT).await.unwrap();
}
