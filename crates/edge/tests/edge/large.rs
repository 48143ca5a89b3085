//! Tests large values on a running edge. The edge stores each in its own file, and must recover it if that file or the
//! sled database is corrupt.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use cluster::{TestCluster, options};
use edge::Edge;
use wire::ErrorKind;

use crate::{
    cluster,
    serve::{TIMEOUT, get, http, read, wait_for_http},
};

/// Returns a value of the maximum size, which differs for each seed.
fn large(seed: u8) -> String {
    (0..65_536_u32).map(|at| char::from(b'a' + (at.wrapping_mul(7 + u32::from(seed)) % 23) as u8)).collect()
}

/// Replicates large values to an edge as `LARGE` and `OTHER`, then cleanly stops the edge and the control plane.
async fn stopped_cluster() -> TestCluster {
    let mut cluster = TestCluster::start().await;
    let edge = cluster.edge().await;
    cluster.write("CERTIFICATE", &large(1));
    cluster.write("CERTIFICATE", &large(2));
    cluster.write("OTHER", &large(3));
    cluster.bind("LARGE", "CERTIFICATE");
    let position = cluster.bind("OTHER", "OTHER");
    cluster.tick();

    let found = read(&edge, get(&cluster, "LARGE", Some(position), None)).await.unwrap();
    assert_eq!(found.value, large(2).as_bytes(), "served from the moment it is shown");
    let held = edge.serving().served_state().unwrap().state.bytes();
    assert!(held < 32 << 10, "{held} bytes in memory for three values of 64 KiB");

    wait_for_http(&edge, "/readyz", "HTTP/1.1 200").await;
    edge.shutdown(TIMEOUT).await.unwrap();
    cluster.stop().await;
    cluster
}

async fn assert_serves_both(cluster: &TestCluster, edge: &Edge) {
    assert_eq!(read(edge, get(cluster, "LARGE", None, None)).await.unwrap().value, large(2).as_bytes());
    assert_eq!(read(edge, get(cluster, "OTHER", None, None)).await.unwrap().value, large(3).as_bytes());
}

fn value_files(data: &Path) -> Vec<PathBuf> {
    let list = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    list(data.join("values")).flat_map(list).collect()
}

/// Flips a bit every 20,000 bytes, in place.
fn corrupt(path: &Path) {
    let file = fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    for at in (10_000..file.metadata().unwrap().len()).step_by(20_000) {
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 0x10], at).unwrap();
    }
}

type Corruption = fn(&Path);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_values_survive_table_loss_and_corruption() {
    let mut cluster = stopped_cluster().await;
    let corruptions: [Corruption; 6] = [
        |_| {},
        |data| fs::remove_dir_all(data.join("table")).unwrap(),
        |data| fs::remove_dir_all(data.join("values")).unwrap(),
        |data| fs::remove_file(&value_files(data)[0]).unwrap(),
        |data| corrupt(&value_files(data)[0]),
        |data| corrupt(&data.join("table/db")),
    ];

    for apply in corruptions {
        apply(&cluster.data());
        let edge = cluster.edge().await;
        assert_serves_both(&cluster, &edge).await;
        edge.shutdown(TIMEOUT).await.unwrap();
        assert!(value_files(&cluster.data()).len() >= 2);
    }

    // The edge can store new changes after rebuilding its table.
    let edge = cluster.edge().await;
    cluster.serve().await;
    cluster.tick();
    let position = cluster.write("CERTIFICATE", &large(4));
    cluster.tick();
    assert_eq!(read(&edge, get(&cluster, "LARGE", Some(position), None)).await.unwrap().value, large(4).as_bytes());
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_with_empty_disk_refetches_large_values() {
    let mut cluster = stopped_cluster().await;
    fs::remove_dir_all(cluster.data()).unwrap();

    cluster.serve().await;
    let edge = cluster.edge().await;
    cluster.tick();
    let position = cluster.write("THIRD", "small");
    cluster.tick();

    read(&edge, get(&cluster, "LARGE", Some(position), None)).await.unwrap();
    assert_serves_both(&cluster, &edge).await;
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_files_corrupted_at_runtime_are_never_served() {
    const VALUES: u8 = 40;
    let mut cluster = TestCluster::start().await;
    let config = cluster.config(Vec::new());
    let edge = Edge::start(options(config.clone())).await.unwrap();

    let name = |number: u8| format!("V{number}");
    let mut position = None;
    for number in 0..VALUES {
        cluster.write(&name(number), &large(number));
        position = Some(cluster.bind(&name(number), &name(number)));
    }
    cluster.tick();

    for number in 0..VALUES {
        assert_eq!(
            read(&edge, get(&cluster, &name(number), position, None)).await.unwrap().value,
            large(number).as_bytes()
        );
    }

    // Wait until all values are in the table and none is left in memory.
    let written = async {
        while !http(&edge, "/metrics").await.contains("cinnabar_feed_values_waiting_bytes 0\n") {
            cluster.tick();
        }
    };
    tokio::time::timeout(TIMEOUT, written).await.unwrap();
    edge.shutdown(TIMEOUT).await.unwrap();

    let edge = Edge::start(options(config)).await.unwrap();
    for file in value_files(&cluster.data()).iter().step_by(3) {
        corrupt(file);
    }

    let heals = async {
        loop {
            cluster.tick();
            let mut correct = 0;
            for number in 0..VALUES {
                match read(&edge, get(&cluster, &name(number), None, None)).await {
                    Ok(found) => {
                        assert_eq!(found.value, large(number).as_bytes());
                        correct += 1;
                    }
                    Err(kind) => assert_eq!(kind, ErrorKind::Unavailable),
                }
            }

            if correct == VALUES && edge.status().problems.is_empty() {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, heals).await.unwrap();
    edge.shutdown(TIMEOUT).await.unwrap();
}
