//! Restores of a lost control plane. Edges follow a restored one only if the recovery key has signed it.

use std::fs;

use tests::{
    process::{Fleet, until},
    support::{
        fleet::{contexts, find_observation, join_tokens, position_of, text, until_reported},
        restores::{drop_former_authorities, restore_node},
    },
};
use types::Generation;

#[tokio::test(flavor = "multi_thread")]
async fn edge_follows_only_the_restored_control_plane() {
    let mut fleet = Fleet::start(1, 1).await;
    let operator = fleet.operator();
    let position = operator.create_bound("KEPT", b"as it was saved").await;
    operator.until_live(position).await;
    let file = text(&fleet.dir().join("a.cbsnap"));
    let recovery = text(&fleet.recovery_key());
    let token = fleet.cli.ok(&["--format", "json", "node", "token", "list"]).await.json()[0]["token_id"]
        .as_str()
        .unwrap()
        .to_owned();
    fleet.cli.ok(&["backup", "save", &file]).await;

    // The control node is thought lost, and the backup is restored onto an empty disk.
    fleet.kill("control-1");
    let data = fleet.data("control-1");
    let before = fleet.dir().join("before");
    fs::rename(&data, &before).unwrap();
    let config = text(&fleet.config("control-1"));
    fleet.cli.ok(&["backup", "restore", &file, "--config", &config, "--recovery-key-file", &recovery]).await;
    fleet.start_node("control-1").await;
    let new = fleet.operator().create_bound("NEW", b"of the new generation").await;
    fleet.operator().until_live(new).await;

    // The old control node returns at the same address and accepts writes. It is outdated, not malicious.
    fleet.kill("control-1");
    fs::rename(&data, fleet.dir().join("after")).unwrap();
    fs::rename(&before, &data).unwrap();
    fleet.start_node("control-1").await;
    let (_, old) = fleet.operator().set("KEPT", b"of the old generation").await;
    assert!(old < new);

    let edge = fleet.reader("edge-1");
    until("the edge to reject the old control node", async || {
        let log = fs::read_to_string(fleet.logs().join("edge-1.log")).unwrap();
        if log.contains("the server is node 1, which was revoked") { Ok(()) } else { Err(log) }
    })
    .await;
    for (name, value) in [("KEPT", &b"as it was saved"[..]), ("NEW", b"of the new generation")] {
        let found = edge.get(name).await.unwrap();
        assert_eq!((&found.value[..], position_of(&found).generation), (value, new.generation));
    }

    // The old control node goes away again, and the edge continues with the restored one.
    fleet.kill("control-1");
    fs::rename(&data, &before).unwrap();
    fs::rename(fleet.dir().join("after"), &data).unwrap();
    fleet.start_node("control-1").await;
    let next = fleet.operator().create_bound("NEXT", b"and on").await;
    fleet.operator().until_live(next).await;
    assert_eq!(edge.get_at("NEXT", next).await.unwrap().value, b"and on");

    // The same backup is restored as a new cluster. It keeps the secrets, but none of the edges.
    fleet.kill("control-1");
    fleet.lose_disk("control-1");
    let restored = fleet
        .cli
        .ok(&["backup", "restore", &file, "--config", &config, "--recovery-key-file", &recovery, "--new-cluster"])
        .await;
    assert!(!restored.stderr.contains("is not verified"), "the recovery key proves it: {restored:?}");
    fleet.start_node("control-1").await;

    // The operator's token is still valid, but the new cluster has another CA.
    let rejected = fleet.cli.expect(6, &["--timeout", "20s", "status"]).await;
    assert!(rejected.stderr.contains("certificate") || rejected.stderr.contains("TLS"), "{rejected:?}");

    let ca = fleet.data("control-1").join("identity/ca.pem");
    let contexts = contexts(&fleet);
    let mut trusting = cli_core::Contexts::load(&contexts).unwrap();
    for context in trusting.contexts.values_mut() {
        context.ca = fs::read_to_string(&ca).unwrap();
    }
    trusting.save(&contexts).unwrap();
    fleet.cli.ok(&["status"]).await;
    assert_eq!(join_tokens(&fleet).await, 0);
    fleet.cli.expect(3, &["node", "token", "revoke", &token]).await;

    // The old edge cannot trust this cluster. It must log why, and keep serving its replica. An edge that joins the new
    // cluster must serve the restored secrets.
    until("the edge to log why it does not replicate", async || {
        let log = fs::read_to_string(fleet.logs().join("edge-1.log")).unwrap();
        // The reason depends on whether the old cluster had a node with this number.
        let reasons = ["its CA is not trusted here", "the server's key is not the one registered"];
        if reasons.iter().any(|reason| log.contains(reason)) { Ok(()) } else { Err(log) }
    })
    .await;
    fleet.add_edge("edge-2").await;
    assert_eq!(fleet.reader("edge-2").get("KEPT").await.unwrap().value, b"as it was saved");
    assert_eq!(edge.get("NEXT").await.unwrap().value, b"and on");
}

#[tokio::test(flavor = "multi_thread")]
async fn second_restore_preserves_earlier_revocations() {
    let mut fleet = Fleet::start(1, 2).await;
    fleet.operator().create_bound("DB", b"saved").await;
    let [file, first] = ["a.cbsnap", "first.cbsnap"].map(|name| text(&fleet.dir().join(name)));
    let config = text(&fleet.config("control-1"));
    let recovery = text(&fleet.recovery_key());
    let restore = ["backup", "restore", &file, "--config", &config, "--recovery-key-file", &recovery];

    fleet.cli.ok(&["backup", "save", &file]).await;
    fleet.cli.expect(2, &[&restore[..], &["--supersede", &file, "--dry-run"]].concat()).await;
    fleet.kill("edge-2");

    for (generation, options) in [(2, ["--revoke", "edge-2"]), (3, ["--supersede", &first])] {
        fleet.kill("control-1");
        fleet.lose_disk("control-1");
        fleet.cli.ok(&[&restore[..], &options].concat()).await;
        fleet.start_node("control-1").await;

        // The CA rotation finishes only if `edge-2` is still revoked. Otherwise it would wait for that edge.
        until("a new CA to be the only one", async || {
            let shown = fleet.cli.ok(&["--format", "json", "cluster", "ca", "show"]).await.json();
            if shown["authorities"][0]["number"] == generation && shown["authorities"][1].is_null() {
                Ok(())
            } else {
                Err(shown.to_string())
            }
        })
        .await;

        let position = fleet.operator().create_bound("NEW", b"written after").await;
        fleet.operator().until_live(position).await;
        assert_eq!(position.generation, Generation::new(generation));
        assert_eq!(fleet.reader("edge-1").get_at("DB", position).await.unwrap().value, b"saved");
        let (_, changed) = fleet.operator().set("DB", b"changed").await;
        assert_eq!(fleet.reader("edge-1").get_at("DB", changed).await.unwrap().value, b"changed");
        fleet.cli.ok(&["backup", "save", &first, "--force"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_a_token_whose_revocation_a_restore_has_undone() {
    let mut fleet = Fleet::start(1, 1).await;
    let (id, _) = fleet.operator().consumer_token().await;
    let file = text(&fleet.dir().join("a.cbsnap"));
    fleet.cli.ok(&["backup", "save", &file]).await;
    let revoke = ["consumer", "token", "revoke", "worker/web", &id, "--wait"];
    fleet.cli.ok(&revoke).await;

    restore_node(&mut fleet, "control-1", &[&file]).await;
    drop_former_authorities(&fleet, "control-1", 2).await;
    let is_named = |report: &serde_json::Value| {
        find_observation(report, "revocation_undone", "edge-1").is_some_and(|seen| seen.contains(&id))
    };
    until_reported(&fleet, "the token", is_named).await;

    fleet.cli.ok(&revoke).await;
    until_reported(&fleet, "no token", |report| !is_named(report)).await;
}
