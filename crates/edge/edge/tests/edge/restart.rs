use std::{fs, path::Path};

use cluster::{TestCluster, options};
use wire::ErrorKind;

use crate::{
    cluster,
    serve::{TIMEOUT, get, read, wait_for_http},
};

/// Replicates "hello" to an edge as `API_KEY`, then cleanly stops the edge and the control plane.
async fn stopped_cluster() -> (TestCluster, types::Position) {
    let mut cluster = TestCluster::start().await;
    let edge = cluster.edge().await;
    cluster.write("GREETING", "hello");
    let position = cluster.bind("API_KEY", "GREETING");
    cluster.tick();
    read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap();
    wait_for_http(&edge, "/readyz", "HTTP/1.1 200").await;

    edge.shutdown(TIMEOUT).await.unwrap();
    cluster.stop().await;
    (cluster, position)
}

/// Asserts that a restarted edge immediately serves its old state, and resumes replication when the control plane
/// returns.
async fn assert_serves_and_resumes(mut cluster: TestCluster, position: types::Position) {
    let edge = cluster.edge().await;
    let found = read(&edge, get(&cluster, "API_KEY", None, None)).await.unwrap();
    assert_eq!((found.value.as_slice(), found.position), (&b"hello"[..], Some(position.into())));
    assert!(found.age_ms.is_some(), "the last checkpoint was kept");
    assert_eq!(read(&edge, get(&cluster, "API_KEY", None, Some(0))).await, Err(ErrorKind::TooStale));
    assert!(edge.status().problems.iter().any(|problem| problem.contains("not connected")), "{:?}", edge.status());

    cluster.serve().await;
    let position = cluster.write("GREETING", "back");
    cluster.tick();
    assert_eq!(read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap().value, b"back");
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_serves_after_restart_without_control_plane() {
    let (cluster, position) = stopped_cluster().await;
    assert_serves_and_resumes(cluster, position).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_recovers_deleted_table_from_log() {
    let (cluster, position) = stopped_cluster().await;
    fs::remove_dir_all(cluster.data().join("table")).unwrap();
    assert_serves_and_resumes(cluster, position).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_recovers_corrupt_table_from_log() {
    let (cluster, position) = stopped_cluster().await;
    corrupt(&cluster.data().join("table"));
    assert_serves_and_resumes(cluster, position).await;
}

fn corrupt(dir: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            corrupt(&path);
        } else {
            let mut bytes = fs::read(&path).unwrap();
            for byte in bytes.iter_mut().skip(16) {
                *byte ^= 0x5a;
            }
            fs::write(&path, bytes).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_with_empty_disk_resyncs() {
    let (mut cluster, _) = stopped_cluster().await;
    fs::remove_dir_all(cluster.data()).unwrap();
    let edge = cluster.edge().await;
    assert_eq!(read(&edge, get(&cluster, "API_KEY", None, None)).await, Err(ErrorKind::NotSynced));

    cluster.serve().await;
    cluster.tick();
    let position = cluster.write("GREETING", "again");
    assert_eq!(read(&edge, get(&cluster, "API_KEY", Some(position), None)).await.unwrap().value, b"again");
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_with_missing_envelope_returns_unavailable() {
    let (cluster, _) = stopped_cluster().await;
    let kept: Vec<_> =
        fs::read_dir(cluster.data().join("keks")).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(kept, ["global-1.envelope"]);

    fs::remove_file(cluster.data().join("keks/global-1.envelope")).unwrap();
    let edge = cluster.edge().await;
    assert_eq!(
        read(&edge, get(&cluster, "API_KEY", None, None)).await,
        Err(ErrorKind::Unavailable),
        "not absent: the key is missing"
    );
    wait_for_http(&edge, "/readyz", "[-] unlocked not ready").await;
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_errors_name_the_configuration_key() {
    let cluster = TestCluster::start().await;
    let start = |config| async { edge::Edge::start(options(config)).await.map(|_| ()).unwrap_err().to_string() };

    let mut config = cluster.config(Vec::new());
    config.node.id = Some(types::NodeId::new(102));
    assert!(start(config).await.contains("node.id"));

    let mut config = cluster.config(Vec::new());
    config.node.cluster = Some(types::ClusterId::from_bytes([9; 16]));
    assert!(start(config).await.contains("node.cluster"));

    let mut config = cluster.config(Vec::new());
    config.keys.signers = cluster.dir.path().join("absent");
    assert!(start(config).await.contains("keys.signers"));

    let mut config = cluster.config(Vec::new());
    let taken = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    config.listen.grpc = taken.local_addr().unwrap();
    assert!(start(config).await.contains("listen.grpc"));
}
