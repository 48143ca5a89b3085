//! Nodes replace their private keys while they stay in the cluster. A copy of an `identity` directory stands for
//! everything that a raw disk image could yield.

use std::{fs, path::PathBuf};

use tests::{
    process::Fleet,
    support::{
        fleet::{find_observation, log, text, until_diagnosed, until_replaced, until_served_fresh},
        restores::restore_node,
    },
};

type Files = Vec<(PathBuf, Vec<u8>)>;

/// Restarts a node with its first keeper. Returns its configuration and identity from before.
async fn add_keeper(fleet: &mut Fleet, node: &str) -> Files {
    fleet.stop(node).await;
    let files = fs::read_dir(fleet.data(node).join("identity")).unwrap().map(|entry| entry.unwrap().path());
    let stolen = files.chain([fleet.config(node)]).map(|path| (path.clone(), fs::read(path).unwrap())).collect();

    let key = fleet.dir().join("keeper.key");
    runtime::write_secret_file(&key, &(0..32).collect::<Vec<u8>>()).unwrap();
    let config = fs::read_to_string(fleet.config(node)).unwrap();
    fs::write(fleet.config(node), format!("{config}\n[[keeper]]\nname = 'file'\nkind = 'file'\npath = {key:?}\n"))
        .unwrap();
    fleet.start_node(node).await;
    stolen
}

/// Starts a node on its newest data, with the old keys and without its keeper.
fn launch_thief(fleet: &mut Fleet, node: &str, stolen: &Files) {
    fleet.kill(node);
    fs::remove_file(fleet.data(node).join("identity/keys.locked")).unwrap();
    for (path, bytes) in stolen {
        runtime::write_secret_file(path, bytes).unwrap();
    }
    fleet.launch(node);
}

#[tokio::test(flavor = "multi_thread")]
async fn adding_a_keeper_invalidates_stolen_node_keys() {
    let mut fleet = Fleet::start(3, 1).await;
    fleet.operator().until_live(fleet.operator().create_bound("DB", b"before").await).await;

    let edge = add_keeper(&mut fleet, "edge-1").await;
    let control = add_keeper(&mut fleet, "control-3").await;
    until_replaced(&fleet, 2).await;
    fleet.operator().set("DB", b"later").await;
    until_served_fresh(&fleet, "edge-1", b"later").await;
    let report = until_diagnosed(&fleet, &[("old_keys_hold_ca", "control-3")]).await;
    assert_eq!(["edge-1", "control-3"].map(|node| find_observation(&report, "old_key_used", node)), [None, None]);

    let backup = text(&fleet.dir().join("all.cbsnap"));
    let old_key = text(&fleet.data("control-3").join("identity/envelope.key"));
    fleet.cli.ok(&["backup", "save", &backup]).await;
    fleet.cli.ok(&["backup", "verify", &backup, "--config", &text(&fleet.config("control-3"))]).await;

    launch_thief(&mut fleet, "edge-1", &edge);
    launch_thief(&mut fleet, "control-3", &control);
    until_diagnosed(&fleet, &[("old_key_used", "edge-1"), ("old_key_used", "control-3")]).await;
    assert!(
        fleet.reader("edge-1").get("DB").await.is_err() && log(&fleet, "edge-1").contains("rejected a wrapped KEK")
    );
    fleet.cli.expect(1, &["backup", "verify", &backup, "--key-file", &old_key]).await;

    fleet.kill("control-3");
    let signed = fleet
        .cli
        .expect(1, &["backup", "save", &format!("{backup}2"), "--from-data", &text(&fleet.data("control-3"))])
        .await;
    assert!(signed.stderr.contains("signer set"), "{signed:?}");
}

/// This holds even for a thief who also has the root key.
#[tokio::test(flavor = "multi_thread")]
async fn old_node_key_cannot_unwrap_new_kek() {
    let mut fleet = Fleet::start(1, 0).await;
    let envelope_key = fleet.data("control-1").join("identity/envelope.key");
    let stolen = fs::read(&envelope_key).unwrap();
    assert!(envelope_key.with_file_name("root.key").exists());

    fleet.cli.ok(&["key", "rotate", "node", "control-1", "--timeout", "50s"]).await;

    fleet.stop("control-1").await;
    runtime::write_secret_file(&envelope_key, &stolen).unwrap();
    fleet.launch("control-1");
    until_diagnosed(&fleet, &[("control_locked", "control-1")]).await;
}

/// The restore learns of the key replacement from the edge's replica.
#[tokio::test(flavor = "multi_thread")]
async fn replaced_node_keys_stay_invalid_after_restore() {
    let mut fleet = Fleet::start(1, 1).await;
    fleet.operator().until_live(fleet.operator().create_bound("DB", b"before").await).await;
    let backup = text(&fleet.dir().join("all.cbsnap"));
    fleet.cli.ok(&["backup", "save", &backup]).await;

    let stolen = add_keeper(&mut fleet, "edge-1").await;
    fleet.cli.ok(&["key", "rotate", "node", "control-1", "--timeout", "50s"]).await;
    until_replaced(&fleet, 2).await;

    restore_node(&mut fleet, "control-1", &[&backup]).await;
    fleet.operator().set("DB", b"after").await;
    until_served_fresh(&fleet, "edge-1", b"after").await;

    launch_thief(&mut fleet, "edge-1", &stolen);
    until_diagnosed(&fleet, &[("old_key_used", "edge-1")]).await;
}
