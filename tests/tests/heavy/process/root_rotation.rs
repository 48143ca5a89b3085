//! Root key rotation while nodes are killed.

use std::{fs, path::Path};

use serde_json::{Value, json};
use tests::{
    process::{Fleet, FleetOptions, Role, until},
    support::fleet::until_diagnosed,
};

/// A keeper that adds 1 to each byte. It hangs while its node's `$HOLD` file exists, and signals that by creating
/// `$HOLD.asked`.
const NEW_KEEPER: &str = r#"while [ -e "$HOLD" ]; do touch "$HOLD.asked"; sleep 0.1; done
if [ "$1" = wrap ]; then LC_ALL=C tr '\000-\377' '\001-\377\000'; else LC_ALL=C tr '\001-\377\000' '\000-\377'; fi"#;

fn edit(file: &Path, change: impl FnOnce(String) -> String) {
    fs::write(file, change(fs::read_to_string(file).unwrap())).unwrap();
}

async fn read_keepers(fleet: &Fleet) -> Value {
    fleet.cli.ok(&["key", "status", "--format", "json"]).await.json()["keepers"].take()
}

#[tokio::test]
async fn heavy_root_rotation_survives_leader_kill_and_offline_edge() {
    let keeper_dir = tempfile::tempdir().unwrap();
    let old_key = keeper_dir.path().join("old");
    let script = keeper_dir.path().join("new");
    runtime::write_secret_file(&old_key, &[7; 32]).unwrap();
    fs::write(&script, NEW_KEEPER).unwrap();
    let old = format!("\n[[keeper]]\nname = 'old'\nkind = 'file'\npath = {old_key:?}\n");

    let mut fleet = Fleet::start_with(
        3,
        1,
        FleetOptions { control: old.clone(), edge: old.clone(), direct: true, ..FleetOptions::default() },
    )
    .await;
    assert!(!fleet.data("control-1").join("identity/root.key").exists(), "a root key file would defeat the keeper");
    let nodes = [fleet.names(Role::Control), fleet.names(Role::Edge)].concat();
    let written = fleet.operator().create_bound("KEPT", b"kept").await;
    fleet.operator().until_live(written).await;
    // Keep the addresses of all control nodes in the context.
    fleet.cli.ok(&["cluster", "status"]).await;

    // Add the new keeper to every node while the edge is down.
    let leader = fleet.leader().await;
    fleet.kill("edge-1");
    for node in &nodes {
        let hold = keeper_dir.path().join(node);
        let new = format!(
            "\n[[keeper]]\nname = 'new'\nkind = 'command'\ncommand = ['/bin/sh', {script:?}]\nenv = {{ HOLD = \
             {hold:?} }}\n"
        );
        edit(&fleet.config(node), |text| text + &new);
    }

    // Kill the leader in the middle of the rotation.
    let hold = keeper_dir.path().join(&leader);
    fs::write(&hold, "").unwrap();
    fleet.cli.ok(&["key", "rotate", "root", "--no-wait"]).await;
    until("the leader to call its new keeper", async || {
        fs::metadata(hold.with_extension("asked")).map_err(|error| error.to_string())
    })
    .await;
    fleet.kill(&leader);
    fs::remove_file(&hold).unwrap();

    let waiting = format!("Root key rotation is waiting for {leader} (down), edge-1 (down). Keep the old root key.");
    until("the others to be done", async || {
        let run = fleet.cli.try_run(&["key", "rotate", "root", "--resume", "--timeout", "1s"]).await;
        if run.code == 7 && run.stderr.contains(&waiting) { Ok(()) } else { Err(run.stderr) }
    })
    .await;
    until_diagnosed(&fleet, &[("control_silent", &leader)]).await;

    fleet.start_node(&leader).await;
    fleet.start_node("edge-1").await;
    fleet.cli.ok(&["key", "rotate", "root", "--resume"]).await;
    assert_eq!(read_keepers(&fleet).await["in_use"], json!({"old": 4, "new": 4}));

    // Give the edge's keeper a different key under the same name. That key cannot decrypt the edge's key file, so the
    // previous key must be kept.
    let other_key = keeper_dir.path().join("other");
    runtime::write_secret_file(&other_key, &[8; 32]).unwrap();
    let other = old.replace(&format!("{old_key:?}"), &format!("{other_key:?}"));
    edit(&fleet.config("edge-1"), |text| text.replace(&old, &other));
    let tested = fleet
        .cli
        .expect(
            1,
            &[
                "server",
                "keeper",
                "test",
                "--format",
                "json",
                "--config",
                &fleet.config("edge-1").display().to_string(),
            ],
        )
        .await;
    let rows: Value = serde_json::from_str(&tested.stdout).unwrap();
    assert_eq!((&rows[0]["works"], &rows[0]["opens_file"]), (&json!(true), &json!(false)));
    assert!(tested.stderr.contains("key rotate root"), "{tested:?}");

    fleet.kill("edge-1");
    fleet.start_node("edge-1").await;
    until("the rotation to count as unsafe", async || {
        let run = fleet.cli.try_run(&["key", "rotate", "root", "--resume"]).await;
        if run.code != 0 && run.stderr.contains("Keep all root keys") && !run.stdout.contains("can be deleted") {
            Ok(())
        } else {
            Err(run.stderr)
        }
    })
    .await;
    until_diagnosed(&fleet, &[("keeper_fails", "edge-1")]).await;
    edit(&fleet.config("edge-1"), |text| text.replace(&other, &old));

    // Remove the old keeper.
    for node in &nodes {
        edit(&fleet.config(node), |text| text.replace(&old, ""));
    }
    let done = fleet.cli.ok(&["key", "rotate", "root", "--format", "json"]).await.json();
    assert_eq!((&done["complete"], &done["keepers"]["in_use"]), (&json!(true), &json!({"new": 4})));

    // Every node starts without the old key.
    fs::remove_file(&old_key).unwrap();
    for node in &nodes {
        fleet.kill(node);
    }
    fleet.start_node("edge-1").await;
    assert_eq!(fleet.reader("edge-1").get("KEPT").await.unwrap().value, b"kept");

    let controls = fleet.names(Role::Control);
    for node in &controls {
        fleet.launch(node);
    }
    for node in &controls {
        fleet.until_health(node, "/readyz", 200).await;
    }
}
