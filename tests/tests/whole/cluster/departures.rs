//! An edge leaves by itself, as in the shutdown hook of a machine that an autoscaler removes. It reaches only a relay.

use std::fs;

use tests::{
    process::{Fleet, FleetOptions, Ports, Role, TIMEOUT},
    support::fleet::text,
};

use super::revocation::until_rejected;

/// Restarts both edges, so that `edge-2` is the only upstream of `edge-1`.
async fn put_behind_relay(fleet: &mut Fleet, ports: &mut Ports) {
    let relay = ports.claim().unwrap();
    let relaying = format!("[relay]\nlisten = '{relay}'\n[control]\n");
    let behind = format!("[control]\nrelays = ['{relay}']\n# ");
    for (edge, section) in [("edge-2", relaying), ("edge-1", behind)] {
        fleet.stop(edge).await;
        fs::write(fleet.config(edge), fs::read_to_string(fleet.config(edge)).unwrap().replace("[control]\n", &section))
            .unwrap();
        fleet.start_node(edge).await;
    }
}

/// Also checks that the edge's name becomes available again.
#[tokio::test(flavor = "multi_thread")]
async fn edge_can_be_revoked_after_leaving_the_cluster() {
    let mut fleet = Fleet::start_with(1, 2, FleetOptions { direct: true, ..FleetOptions::default() }).await;
    let mut ports = Ports::default();
    put_behind_relay(&mut fleet, &mut ports).await;
    let operator = fleet.operator();
    operator.until_live(operator.create_bound("A", b"before").await).await;

    let leave = ["node", "leave", "--config", &text(&fleet.config("edge-1"))];
    fleet.cli.ok(&leave).await;
    until_rejected(&fleet, "edge-1").await;
    fleet.cli.ok(&leave).await;

    let live = operator.client.wait_live(operator.set("A", b"meanwhile").await.1, TIMEOUT).await.unwrap();
    assert_eq!((live.edges_live, live.edges_known), (1, 1));
    let audit = fleet.cli.ok(&["audit", "list", "--action", "leave-cluster", "--format", "json"]).await.stdout;
    assert_eq!(audit.matches("leave-cluster").count(), 1, "{audit}");

    // When edges leave, the KEK rotation is deferred, so that one rotation covers them all. A revocation rotates the
    // KEK immediately.
    assert!(fleet.cli.ok(&["node", "exposure", "edge-1"]).await.stderr.contains("its keys can decrypt new values"));
    fleet.cli.ok(&["node", "revoke", "edge-1", "--yes"]).await;
    assert!(!fleet.cli.ok(&["node", "exposure", "edge-1"]).await.stderr.contains("its keys can decrypt new values"));

    fleet.kill("edge-1");
    fleet.lose_disk("edge-1");
    fs::remove_file(fleet.dir().join("edge-1.token")).unwrap();
    fleet.token("edge-1", Role::Edge).await;
    fleet.start_node("edge-1").await;
    let (_, after) = operator.set("A", b"after").await;
    assert_eq!(fleet.reader("edge-1").get_at("A", after).await.unwrap().value, b"after");
}
