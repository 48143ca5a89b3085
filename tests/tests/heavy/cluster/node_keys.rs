//! Node key replacement under load, crashes and a restore.

use std::fs;

use tests::{
    process::{Fleet, Tier, until},
    support::{
        fleet::{clients, text, until_replaced, until_reported, until_served_fresh, verify_workload},
        restores::{restore_on_hold, take_over},
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn heavy_node_key_rotation_tolerates_load_and_offline_nodes() {
    let mut fleet = Fleet::start(3, 2).await;
    let (writers, readers) = clients(&fleet).await;
    fleet.cli.ok(&["key", "rotate", "node", "control-1", "control-2", "control-3", "edge-1", "--timeout", "50s"]).await;
    verify_workload(&fleet, writers, readers).await;

    // Take two nodes offline, so that they miss both the other nodes' key rotation and the CA rotation.
    fleet.kill("edge-2");
    fleet.stop("control-3").await;
    fleet.cli.ok(&["key", "rotate", "node", "control-1", "control-2", "--timeout", "50s"]).await;
    fleet.cli.ok(&["cluster", "ca", "rotate", "--yes"]).await;
    until("the running nodes to renew", async || {
        match fleet.cli.ok(&["--format", "json", "cluster", "ca", "show"]).await.json() {
            shown if shown["behind"].as_array().unwrap().len() == 2 => Ok(()),
            shown => Err(shown.to_string()),
        }
    })
    .await;
    fleet.cli.ok(&["cluster", "ca", "finish", "--force", "--yes"]).await;
    fleet.operator().create_bound("DB", b"new").await;

    fleet.start_node("control-3").await;
    fleet.start_node("edge-2").await;
    until_served_fresh(&fleet, "edge-2", b"new").await;
    until_reported(&fleet, "nothing to be due", |report| {
        report["safe"] == true && !report.to_string().contains("old_key")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_node_key_rotation_survives_kills_and_restore() {
    let mut fleet = Fleet::start(1, 0).await;
    fleet.operator().create_bound("DB", b"before").await;
    fleet.add_to_tree("relay-1", Tier::Relay, &[]).await;
    fleet.add_to_tree("edge-1", Tier::Edge, &["relay-1"]).await;
    let backup = text(&fleet.dir().join("all.cbsnap"));
    fleet.cli.ok(&["backup", "save", &backup]).await;

    for node in ["edge-1", "relay-1", "control-1"] {
        let request = wire::v1::RotateNodeKeysRequest { node: node.into(), ..Default::default() };
        fleet.operator().client.rotate_node_keys(request).await.unwrap();
        for file in ["node.key", "node.pem"] {
            kill_when_replaced(&mut fleet, node, file).await;
            fleet.launch(node);
        }
        fleet.until_health(node, "/readyz", 200).await;
    }
    until_replaced(&fleet, 3).await;

    fleet.operator().set("DB", b"later").await;
    fleet.kill("edge-1");
    fleet.start_node("edge-1").await;
    until_served_fresh(&fleet, "edge-1", b"later").await;

    // The later values are discarded, but the replaced keys stay replaced.
    restore_on_hold(&mut fleet, "control-1", &[&backup]).await;
    take_over(&mut fleet, "control-1", &["--history", "backup", "--confirm-access"]).await;
    until_replaced(&fleet, 2).await;
    until_served_fresh(&fleet, "edge-1", b"before").await;
}

/// Kills a node as soon as `file` is replaced. The steps are milliseconds apart, so this polls faster than [`until`].
async fn kill_when_replaced(fleet: &mut Fleet, node: &str, file: &str) {
    let path = fleet.data(node).join("identity").join(file);
    let is_new = || match runtime::tls::PeerCertificate::read_pem(&path) {
        Ok(certificate) => !certificate.endorsements.signatures().is_empty(),
        Err(_) => fs::read_to_string(&path).unwrap().matches("BEGIN").count() > 1,
    };

    let watch = async {
        while !is_new() {
            seams::Clock::sleep(&runtime::RealClock::new(), std::time::Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(tests::process::TIMEOUT, watch).await.unwrap();
    fleet.kill(node);
}
