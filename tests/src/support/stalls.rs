//! A cluster whose disks can hang.

use std::time::Duration;

use wire::ErrorKind;

use super::fleet::{find_observation, log, other_controls, until_diagnosed, until_not_ready};
use crate::process::{Disks, Fleet, FleetOptions, Role, until};

pub const HUNG: Duration = Duration::from_secs(3600);

pub async fn start_cluster(voters: usize, edges: usize) -> Fleet {
    let fleet = Fleet::start_with(
        voters,
        edges,
        FleetOptions { disks: Disks::Delayable, direct: true, ..FleetOptions::default() },
    )
    .await;
    fleet.operator().create_bound("DB", b"one").await;
    fleet
}

pub async fn write_eventually(fleet: &Fleet, value: &[u8]) -> types::Position {
    let operator = fleet.operator();
    until("a write", async || operator.try_set("DB", value).await.map_err(|error| error.to_string())).await.1
}

pub async fn until_denied(fleet: &Fleet, edge: &str, binding: &str, kind: ErrorKind) {
    until(&format!("{edge} to deny {binding}"), async || match fleet.reader(edge).get(binding).await {
        Err(error) if error.kind() == kind => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// Hangs the disks of the leader and of one more voter, so that no healthy quorum is left.
pub async fn stall_quorum(voters: usize) {
    let mut fleet = start_cluster(voters, 0).await;
    let leader = fleet.leader().await;
    let hung: Vec<_> = other_controls(&fleet, &leader).into_iter().take(1).chain([leader.clone()]).collect();

    for node in &hung {
        fleet.delay_syncs(node, HUNG);
    }

    let report = until_diagnosed(&fleet, &[("writes_stalled", &leader), ("disk_stalled", &leader)]).await;
    assert_eq!(report["safe"], false);
    assert_eq!(find_observation(&report, "no_spare_voter", ""), None, "its advice needs a write");

    until("cluster status to warn", async || {
        let run = fleet.cli.try_run(&["cluster", "status"]).await;
        if run.stderr.contains("no write has completed") { Ok(()) } else { Err(format!("{run:?}")) }
    })
    .await;

    for node in fleet.names(Role::Control) {
        until_not_ready(&mut fleet, &node, "[-] progress").await;
        fleet.until_health(&node, "/livez", 200).await;
    }
    assert!(!log(&fleet, &leader).contains("giving up leadership"));

    for node in &hung {
        fleet.delay_syncs(node, Duration::ZERO);
    }
    write_eventually(&fleet, b"two").await;
}
