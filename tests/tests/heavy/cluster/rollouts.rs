//! A rollout through a failover, an outage and a restore.

use tests::{
    process::{Role, Tier},
    support::{
        fleet::text,
        restores::restore_node,
        rollouts::{roll_out, start, until_read, until_rollout},
    },
};
use wire::v1::RolloutState;

#[tokio::test(flavor = "multi_thread")]
async fn heavy_rollout_survives_failover_outage_and_restore() {
    let mut fleet = start(3).await;
    for edge in ["edge-2", "edge-3"] {
        fleet.add_to_tree(edge, Tier::Edge, &[]).await;
        until_read(&fleet, edge, "old").await;
    }
    fleet.cli.ok(&["node", "label", "edge-2", "ring=two"]).await;
    fleet.stop("edge-2").await;

    roll_out(&fleet, "new", "canary=true,ring=two", "500ms").await;
    until_rollout(&fleet, RolloutState::Waiting, 1, "worker/web on edge-1").await;
    let leader = fleet.leader().await;
    fleet.kill(&leader);
    until_read(&fleet, "edge-1", "new").await;
    until_rollout(&fleet, RolloutState::Waiting, 2, "edge-2").await;

    let backup = text(&fleet.dir().join("saved.cbsnap"));
    fleet.cli.ok(&["backup", "save", &backup]).await;
    for control in fleet.names(Role::Control) {
        fleet.kill(&control);
        fleet.lose_disk(&control);
    }

    // Without a control plane, each edge keeps serving its version, even across a restart.
    fleet.kill("edge-1");
    for (edge, value) in [("edge-1", "new"), ("edge-2", "old")] {
        fleet.launch(edge);
        until_read(&fleet, edge, value).await;
    }
    assert_eq!(fleet.reader("edge-3").get("DB").await.unwrap().value, b"old");

    restore_node(&mut fleet, "control-1", &[&backup]).await;
    until_read(&fleet, "edge-2", "new").await;
    until_rollout(&fleet, RolloutState::Paused, 2, "").await;
    fleet.cli.ok(&["rollout", "resume", "default/DB"]).await;
    until_rollout(&fleet, RolloutState::Promoted, 2, "").await;
    until_read(&fleet, "edge-3", "new").await;
}
