//! Nodes with a full or read-only disk. They must report the problem and recover once space is freed, while the other
//! nodes keep working.

use std::sync::atomic::{AtomicU64, Ordering};

use tests::{
    process::{Fleet, FleetOptions, Operator, Readers, until},
    support::fleet::{
        AFTER_EXIT, clients, fail_over, find_observation, log, metric, other_controls, text, until_diagnosed,
        verify_workload,
    },
};

use super::manual::Drill;

/// The size of a node's private disk: several times its data, provided that its log segments are small.
const DISK_BYTES: u64 = 96 << 20;

/// A value that quickly uses up a log's preallocated space.
static LARGE: [u8; 60_000] = [b'v'; 60_000];

/// Configures small log segments, because a node notices a full disk only when it needs the next segment.
fn small_segments() -> FleetOptions {
    let limits = "\n[limits]\nlog_segment_bytes = \"1MiB\"\n".to_owned();
    FleetOptions { control: limits.clone(), edge: limits, ..FleetOptions::default() }
}

/// Restarts a node with its data on a small disk.
async fn restart_on_small_disk(fleet: &mut Fleet, node: &str, fragile: bool) {
    fleet.stop(node).await;
    fleet.attach_disk(node, DISK_BYTES, fragile);
    fleet.start_node(node).await;
}

/// Sets a large value that is different each time. Writing the same one again would store nothing.
async fn write_large_value(operator: &Operator) {
    static WRITTEN: AtomicU64 = AtomicU64::new(0);
    let mut value = LARGE.to_vec();
    value[..8].copy_from_slice(&WRITTEN.fetch_add(1, Ordering::Relaxed).to_be_bytes());
    operator.set("LARGE", &value).await;
}

/// Writes until a node exits by itself, and returns its last log line.
async fn write_until_exit(fleet: &mut Fleet, node: &str, operator: &Operator) -> String {
    let status = until(&format!("{node} to exit"), async || {
        write_large_value(operator).await;
        fleet.server(node).exited().ok_or_else(|| "it runs".to_owned())
    })
    .await;

    assert_eq!(status.code(), Some(1), "{node}");
    let output = log(fleet, node);
    assert!(!output.contains("panicked"), "{output}");
    output.lines().last().unwrap_or_default().to_owned()
}

/// Writes until an edge reports that it can store nothing more.
async fn write_until_storage_fails(fleet: &mut Fleet, edge: &str, operator: &Operator) {
    until(&format!("{edge} to notice"), async || {
        write_large_value(operator).await;
        match metric(fleet, edge, "cinnabar_edge_keeping") {
            Some(0.0) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    // The edge must not serve writes that it cannot store, or confirm their receipts.
    until_readyz_contains(fleet, edge, "[!] following ready, but new changes cannot be stored").await;
}

async fn until_readyz_contains(fleet: &mut Fleet, edge: &str, line: &str) {
    until(&format!("{edge} to say: {line}"), async || match fleet.server(edge).health("/readyz") {
        Ok((200, output)) if output.contains(line) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// A voter whose disk fails must exit. An edge whose disk fails must keep serving.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: it mounts small disks"]
async fn heavy_cluster_survives_disk_failures_on_individual_nodes() {
    let mut fleet = Fleet::start_with(3, 2, small_segments()).await;
    let operator = fleet.operator();
    operator.try_create("LARGE", &LARGE).await.unwrap();
    let (mut writers, readers) = clients(&fleet).await;
    readers.finish().await;

    let voter = other_controls(&fleet, &fleet.leader().await).remove(0);
    restart_on_small_disk(&mut fleet, "edge-1", false).await;
    restart_on_small_disk(&mut fleet, &voter, false).await;
    fleet.cli.ok(&["cluster", "transfer", &voter]).await;
    let drill = Drill::begin("Disk full", &fleet, &writers);

    // The leader's disk is full. Its last log line must name the file, the problem and the remedy. Either log may need
    // space first, the audit log or the Raft log.
    fleet.fill_disk(&voter);
    let last = write_until_exit(&mut fleet, &voter, &operator).await;
    assert!(last.contains("/raft/log/") || last.contains("/audit/"), "no file is named: {last}");
    for part in ["the disk is full; free space", "restart the node"] {
        assert!(last.contains(part), "{part} is not said: {last}");
    }
    let report = until_diagnosed(&fleet, &[("control_silent", &voter), ("disk_failing", &voter)]).await;
    assert!(find_observation(&report, "control_silent", &voter).unwrap().contains("the disk is full"), "{report}");

    fail_over(&mut writers, &format!("no room at {voter}"), AFTER_EXIT).await;
    fleet.clear_disk(&voter);
    fleet.launch(&voter);

    // An edge's disk is full.
    let bound = operator.create_bound("SHOWN", b"before").await;
    operator.until_live(bound).await;
    fleet.fill_disk("edge-1");
    write_until_storage_fails(&mut fleet, "edge-1", &operator).await;
    until_diagnosed(&fleet, &[("disk_failing", "edge-1")]).await;
    until("the edge to count its problem", async || match metric(&fleet, "edge-1", "cinnabar_edge_problems") {
        Some(1.0) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;

    // The edge keeps retrying. Any of its files may run out of space first, but the log must eventually name one.
    let file = text(&fleet.data("edge-1"));
    let wanted = ["replication failed; serving the last verified state and retrying", "the disk is full"];
    until("the edge to name the file", async || {
        let logged = log(&fleet, "edge-1");
        let named = |line: &str| line.contains(&file) && wanted.iter().all(|words| line.contains(words));
        if logged.lines().any(named) { Ok(()) } else { Err(logged) }
    })
    .await;
    assert_eq!(fleet.reader("edge-1").get("SHOWN").await.unwrap().value, b"before");
    assert!(fleet.server("edge-1").exited().is_none(), "an edge keeps serving with a full disk");

    fleet.clear_disk("edge-1");
    operator.until_live(operator.set("SHOWN", b"after").await.1).await;
    until_readyz_contains(&mut fleet, "edge-1", "[+] following ready").await;
    fleet.until_health(&voter, "/readyz", 200).await;
    drill.finish(&fleet, &mut writers).await;
    verify_workload(&fleet, writers, Readers::start(fleet.readers())).await;

    // When a disk fails, the kernel remounts it read-only without warning.
    restart_on_small_disk(&mut fleet, "edge-2", true).await;
    let node = other_controls(&fleet, &voter).remove(0);
    restart_on_small_disk(&mut fleet, &node, true).await;
    fleet.cli.ok(&["cluster", "transfer", &node]).await;
    let readers = Readers::start(fleet.readers());

    fleet.break_disk(&node);
    let last = write_until_exit(&mut fleet, &node, &operator).await;
    assert!(
        last.contains(&text(&fleet.data(&node))) && last.contains("fix the cause, then restart the node"),
        "{last}"
    );
    operator.until_live(operator.set("SHOWN", b"without the leader").await.1).await;

    fleet.break_disk("edge-2");
    write_until_storage_fails(&mut fleet, "edge-2", &operator).await;
    // Both nodes reported the disk failure in their last status report, so `doctor` can name the cause.
    until_diagnosed(&fleet, &[("control_silent", &node), ("disk_failing", &node), ("disk_failing", "edge-2")]).await;

    let reader = fleet.reader("edge-2");
    let position = operator.set("SHOWN", b"not kept").await.1;
    assert_eq!(reader.get("SHOWN").await.unwrap().value, b"without the leader", "what is not durable is not shown");
    assert!(reader.get_at("SHOWN", position).await.is_err());
    assert!(readers.finish().await > 0, "an edge keeps serving from a read-only disk");
}
