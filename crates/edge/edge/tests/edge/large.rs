//! Tests large values on a running edge, which must recover them if sled's files are corrupt.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use cluster::{TestCluster, options};
use edge::Edge;
use runtime::config::ByteSize;
use wire::ErrorKind;

use crate::{
    cluster,
    serve::{TIMEOUT, get, read, wait_for_http},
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

    wait_for_http(&edge, "/readyz", "HTTP/1.1 200").await;
    edge.shutdown(TIMEOUT).await.unwrap();
    cluster.stop().await;
    cluster
}

async fn assert_serves_both(cluster: &TestCluster, edge: &Edge) {
    assert_eq!(read(edge, get(cluster, "LARGE", None, None)).await.unwrap().value, large(2).as_bytes());
    assert_eq!(read(edge, get(cluster, "OTHER", None, None)).await.unwrap().value, large(3).as_bytes());
}

fn find_sled(data: &Path) -> PathBuf {
    fs::read_dir(data.join("table")).unwrap().map(|entry| entry.unwrap().path()).find(|path| path.is_dir()).unwrap()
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
        |data| fs::remove_dir_all(find_sled(data)).unwrap(),
        |data| fs::remove_file(data.join("table/index")).unwrap(),
        |data| fs::write(find_sled(data).join("db"), "").unwrap(),
        |data| corrupt(&find_sled(data).join("db")),
    ];

    for apply in corruptions {
        apply(&cluster.data());
        let edge = cluster.edge().await;
        assert_serves_both(&cluster, &edge).await;
        edge.shutdown(TIMEOUT).await.unwrap();
        assert!(find_sled(&cluster.data()).join("db").metadata().unwrap().len() > 3 * 65_536);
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
async fn values_corrupted_at_runtime_are_never_served() {
    // A smaller table would be read into sled's cache at startup.
    const VALUES: u8 = 90;
    let mut cluster = TestCluster::start().await;
    let mut config = cluster.config(Vec::new());
    config.limits.log_segment_bytes = ByteSize::from_mib(1);
    config.limits.log_bytes_max = ByteSize::from_mib(1);
    let edge = Edge::start(options(config)).await.unwrap();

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

    let written = async {
        while edge.serving().served_state().unwrap().state.layers()[0].stored_bytes() <= 4 << 20 {
            cluster.tick();
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, written).await.unwrap();
    edge.shutdown(TIMEOUT).await.unwrap();

    // With the small log, the edge would begin a new table at once, and the corruption could hit that one.
    let edge = cluster.edge().await;
    corrupt(&find_sled(&cluster.data()).join("db"));

    let mut failures = 0;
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
                    Err(kind) => {
                        assert_eq!(kind, ErrorKind::Unavailable);
                        failures += 1;
                    }
                }
            }

            if correct == VALUES && edge.status().problems.is_empty() {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, heals).await.unwrap();
    assert!(failures > 0);
    edge.shutdown(TIMEOUT).await.unwrap();
}
