//! Large values on a whole edge. They lie in files and not in memory, and come back after damage to the files or to
//! sled.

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
    serve::{TIMEOUT, get, http, read, until},
};

/// A value of the maximum size. Each turn gives different bytes.
fn large(turn: u8) -> String {
    (0..65_536_u32).map(|at| char::from(b'a' + (at.wrapping_mul(7 + u32::from(turn)) % 23) as u8)).collect()
}

/// An edge that has large values as `LARGE` and `OTHER` and was shut down in order. Its control plane has stopped.
async fn left_alone() -> TestCluster {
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
    until(&edge, "/readyz", "HTTP/1.1 200").await;
    edge.shutdown(TIMEOUT).await.unwrap();
    cluster.stop().await;
    cluster
}

async fn serves_both(cluster: &TestCluster, edge: &Edge) {
    assert_eq!(read(edge, get(cluster, "LARGE", None, None)).await.unwrap().value, large(2).as_bytes());
    assert_eq!(read(edge, get(cluster, "OTHER", None, None)).await.unwrap().value, large(3).as_bytes());
}

fn values(data: &Path) -> Vec<PathBuf> {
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

type Spoil = fn(&Path);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_restarted_alone_serves_large_values_with_its_table_without_it_and_with_a_corrupt_one() {
    let mut cluster = left_alone().await;
    let spoils: [Spoil; 6] = [
        |_| {},
        |data| fs::remove_dir_all(data.join("table")).unwrap(),
        |data| fs::remove_dir_all(data.join("values")).unwrap(),
        |data| fs::remove_file(&values(data)[0]).unwrap(),
        |data| corrupt(&values(data)[0]),
        |data| corrupt(&data.join("table/db")),
    ];
    for spoil in spoils {
        spoil(&cluster.data());
        let edge = cluster.edge().await;
        serves_both(&cluster, &edge).await;
        edge.shutdown(TIMEOUT).await.unwrap();
        assert!(values(&cluster.data()).len() >= 2);
    }
    // The rebuilt table and files take new changes too.
    let edge = cluster.edge().await;
    cluster.serve().await;
    cluster.tick();
    let position = cluster.write("CERTIFICATE", &large(4));
    cluster.tick();
    assert_eq!(read(&edge, get(&cluster, "LARGE", Some(position), None)).await.unwrap().value, large(4).as_bytes());
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_with_an_empty_disk_gets_large_values_anew() {
    let mut cluster = left_alone().await;
    fs::remove_dir_all(cluster.data()).unwrap();
    cluster.serve().await;
    let edge = cluster.edge().await;
    cluster.tick();
    let position = cluster.write("THIRD", "small");
    cluster.tick();
    read(&edge, get(&cluster, "LARGE", Some(position), None)).await.unwrap();
    serves_both(&cluster, &edge).await;
    edge.shutdown(TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_whose_table_is_corrupt_under_it_serves_no_wrong_value() {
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
    values(&cluster.data()).iter().step_by(3).for_each(|value| corrupt(value));
    let heals = async {
        loop {
            cluster.tick();
            let mut right = 0;
            for number in 0..VALUES {
                match read(&edge, get(&cluster, &name(number), None, None)).await {
                    Ok(found) => {
                        assert_eq!(found.value, large(number).as_bytes());
                        right += 1;
                    }
                    Err(kind) => assert_eq!(kind, ErrorKind::Unavailable),
                }
            }
            if right == VALUES && edge.status().problems.is_empty() {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, heals).await.unwrap();
    edge.shutdown(TIMEOUT).await.unwrap();
}
