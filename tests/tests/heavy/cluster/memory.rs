//! A control node and an edge are filled up to the limit that the manual advises for their memory.

use std::fs;

use tests::{
    process::{Fleet, FleetOptions, Operator, build_write, new_value},
    support::{apps::AppCluster, fleet::until_healthy, stalls::until_denied},
};
use wire::{ErrorKind, v1};

const MIB: u64 = 1 << 20;
const CLUSTER_BYTES: u64 = 64 * MIB;
/// The caps that `docs/reference/nodes.md` gives for that limit.
const CONTROL_CAP: u64 = 256 * MIB + 4 * CLUSTER_BYTES;
const EDGE_CAP: u64 = 128 * MIB + 4 * CLUSTER_BYTES;

/// The most memory that a process has ever had, without its mapped code. A cap would have killed it at that moment.
fn read_peak(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let read = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
    };
    read("VmHWM:") - read("RssFile:")
}

struct Filler {
    operator: Operator,
    store: v1::StoreRef,
    value_bytes: usize,
    batch: usize,
}

impl Filler {
    fn list_names(&self, batch: usize) -> impl Iterator<Item = String> {
        (0..self.batch).map(move |number| format!("S_{batch}_{number}"))
    }

    /// Returns false if the cluster is full.
    async fn write(&self, batch: usize, byte: u8, must_not_exist: bool) -> bool {
        let value = vec![byte; self.value_bytes];
        let put = self.list_names(batch).map(|name| v1::SecretPut { must_not_exist, ..new_value(&name, &value) });
        match self.operator.client.write_secrets(build_write(self.store.clone(), put)).await {
            Ok(_) => true,
            Err(error) if error.error.reason == "cluster_full" => false,
            Err(error) => panic!("{error}"),
        }
    }

    async fn create(&self, batch: usize) -> bool {
        self.write(batch, b'0', true).await
    }

    async fn replace(&self, batch: usize, byte: u8) -> bool {
        self.write(batch, byte, false).await
    }

    /// Creates secrets up to the limit, and then uses the overdraft of each. That is the most that a cluster can hold.
    async fn fill(&self) {
        let mut batches = 0;
        while self.create(batches).await {
            batches += 1;
        }
        assert!(batches > 10);

        for batch in 0..batches {
            let mut replacements = 0;
            while self.replace(batch, b'1' + replacements).await {
                replacements += 1;
            }
            assert!(replacements > 0, "a leaked value must be replaceable");
        }
    }
}

async fn fill_and_recover(value_bytes: usize, batch: usize) {
    let edge = format!("\n[limits]\nindex_bytes_max = \"{}MiB\"\n", 2 * CLUSTER_BYTES / MIB);
    let fleet = Fleet::start_with(1, 1, FleetOptions { edge, direct: true, ..FleetOptions::default() }).await;
    let operator = fleet.operator();
    operator.until_live(operator.create_bound("REVOKED", b"secret").await).await;

    let mut cluster = AppCluster::from_fleet(fleet).await;
    cluster.ok(&format!("account quota set --secrets 1000000 --cluster-bytes {CLUSTER_BYTES}")).await;
    cluster.ok("store create junk").await;
    let store = v1::StoreRef { account: Fleet::ACCOUNT.into(), store: "junk".into() };
    Filler { operator: cluster.fleet.operator(), store, value_bytes, batch }.fill().await;

    assert_eq!(operator.try_create("NEW", b"value").await.unwrap_err().kind(), ErrorKind::QuotaExceeded);
    operator.unbind("REVOKED").await;
    until_denied(&cluster.fleet, "edge-1", "REVOKED", ErrorKind::NotBound).await;
    cluster.ok("key rotate kek").await;
    let held = cluster.json("account quota show").await["cluster_bytes"].as_u64().unwrap();

    cluster.ok("store delete junk --force --yes").await;
    until_healthy(&cluster.fleet).await;
    operator.until_live(operator.create_bound("NEW", b"value").await).await;
    assert_eq!(cluster.fleet.reader("edge-1").get("NEW").await.unwrap().value, b"value");

    for (node, cap) in [("control-1", CONTROL_CAP), ("edge-1", EDGE_CAP)] {
        let peak = read_peak(cluster.fleet.server(node).pid());
        eprintln!("{node}: {} of {} MiB, for {} MiB of data", peak / MIB, cap / MIB, held / MIB);
        assert!(peak < cap, "{node}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_nodes_full_of_large_values_stay_within_their_memory() {
    fill_and_recover(65_536, 20).await;
}

/// Edges keep values of this size in memory.
#[tokio::test(flavor = "multi_thread")]
async fn heavy_nodes_full_of_medium_values_stay_within_their_memory() {
    fill_and_recover(1900, 500).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_nodes_full_of_small_values_stay_within_their_memory() {
    fill_and_recover(64, 1000).await;
}
