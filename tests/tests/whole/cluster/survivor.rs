//! Recovery from permanent quorum loss. One node's data directory is enough, and a restore revives no revoked access.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use serde_json::Value;
use state::EnvelopeHolder;
use tests::{
    process::{Fleet, FleetOptions, Readers, until},
    support::{
        apps::assert_contains,
        fleet::{client_without_retries, context, contexts, hash_files, other_controls, text},
        repair::until_logged,
        restores::{restore_from_data, restore_node, restore_on_hold, take_over, try_take_over},
    },
};
use types::Position;

async fn json(fleet: &Fleet, arguments: &[&str]) -> Value {
    fleet.cli.ok(&[&["--format", "json"], arguments].concat()).await.json()
}

/// Waits until the restored node has rotated the CA. As a side effect, the context learns the new CA.
async fn until_new_authority(fleet: &Fleet) {
    until("another authority to issue", async || {
        let shown = json(fleet, &["cluster", "ca", "show"]).await;
        if shown["exposed"] == false { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_from_sole_survivor_keeps_acknowledged_writes() {
    let keys = tempfile::tempdir().unwrap();
    let root = keys.path().join("root");
    runtime::write_secret_file(&root, &[7; 32]).unwrap();
    let control = format!("\n[[keeper]]\nname = \"file\"\nkind = \"file\"\npath = \"{}\"\n", root.display());
    let mut fleet = Fleet::start_with(3, 2, FleetOptions { control, ..FleetOptions::default() }).await;
    let operator = fleet.operator();
    operator.until_live(operator.create_bound("COUNTER_0", b"0").await).await;

    let readers = Readers::start(fleet.readers());
    let acknowledged = Arc::new(AtomicU64::new(0));
    let counter = acknowledged.clone();
    let writer = tokio::spawn(async move {
        loop {
            let next = counter.load(Ordering::Relaxed) + 1;
            if operator.try_set("COUNTER_0", next.to_string().as_bytes()).await.is_ok() {
                counter.store(next, Ordering::Relaxed);
            }
        }
    });

    // With the third node down, every acknowledged write has reached the survivor. The survivor never learns that the
    // last one is committed.
    let leader = fleet.leader().await;
    let [lost, survivor] = other_controls(&fleet, &leader).try_into().unwrap();
    fleet.kill(&lost);
    let before = acknowledged.load(Ordering::Relaxed);
    until("more writes", async || {
        if acknowledged.load(Ordering::Relaxed) > before + 10 { Ok(()) } else { Err("too few".into()) }
    })
    .await;
    fleet.kill(&leader);
    fleet.lose_disk(&lost);
    fleet.lose_disk(&leader);

    let data = text(&fleet.data(&survivor));
    let config = text(&fleet.config(&survivor));
    let recovery = text(&fleet.recovery_key());
    let backup = text(&fleet.dir().join("survivor.cbsnap"));
    let export = text(&fleet.dir().join("survivor.jsonl"));
    let save = ["backup", "save", &backup, "--from-data", &data];
    assert!(fleet.cli.expect(2, &save).await.stderr.contains("in use by a running node"));
    fleet.kill(&survivor);
    writer.abort();
    assert!(writer.await.unwrap_err().is_cancelled());

    // The keeper decrypts the node's keys. If the keeper is lost, the recovery key does.
    let untouched = hash_files(&fleet.data(&survivor));
    assert!(fleet.cli.expect(2, &save).await.stderr.contains("keys are encrypted"));
    fleet.cli.ok(&["audit", "export", &export, "--from-data", &data, "--config", &config]).await;

    runtime::write_secret_file(&keys.path().join("new"), &[8; 32]).unwrap();
    fs::rename(keys.path().join("new"), &root).unwrap();
    assert!(
        fleet
            .cli
            .expect(1, &[&save[..], &["--config", &config]].concat())
            .await
            .stderr
            .contains("add --recovery-key-file")
    );

    let saved = json(&fleet, &[&save[..], &["--recovery-key-file", &recovery]].concat()).await;
    assert_eq!(hash_files(&fleet.data(&survivor)), untouched);
    assert!(
        saved["log_end"]["term"].as_u64() > Some(0) && saved["log_end"]["index"].as_u64() > Some(before + 10),
        "{saved}"
    );

    fleet.cli.ok(&["audit", "verify", &export]).await;
    let lines = fs::read_to_string(&export).unwrap();
    let last =
        lines.lines().rev().find_map(|line| serde_json::from_str::<Value>(line).unwrap().get("position").cloned());
    assert_eq!(last.as_ref(), Some(&saved["position"]), "the export reaches as far as the backup");

    restore_from_data(&mut fleet, &survivor).await;
    until_new_authority(&fleet).await;

    let operator = fleet.operator_at(&[&survivor]);
    let position = operator.create_bound("NEW", b"written after").await;
    assert!(position.generation > saved["position"].as_str().unwrap().parse::<Position>().unwrap().generation);
    operator.until_live(position).await;

    let acknowledged = acknowledged.load(Ordering::Relaxed);
    for (name, reader) in fleet.readers() {
        let value: u64 = String::from_utf8(reader.get_at("COUNTER_0", position).await.unwrap().value.clone())
            .unwrap()
            .parse()
            .unwrap();
        assert!(
            (acknowledged..=acknowledged + 1).contains(&value),
            "{name} has {value}, and {acknowledged} was acknowledged"
        );
    }
    assert!(readers.finish().await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_preserves_revocations_made_after_backup() {
    let mut fleet = Fleet::start(1, 2).await;
    fleet.cli.ok(&["key", "domain", "create", "eu"]).await;
    fleet.add_edge_for_domains("edge-eu", "global,eu").await;
    let operator = fleet.operator();
    for name in ["KEPT", "UNBOUND", "REBOUND"] {
        operator.create_bound(name, b"value").await;
    }
    let [(kept, _), (revoked, _), (named, _)] =
        [operator.consumer_token().await, operator.consumer_token().await, operator.consumer_token().await];
    let backup_token = json(&fleet, &["token", "create", "nightly", "--grant", "backup"]).await;
    for role in ["admin", "reporter"] {
        fleet.cli.ok(&["role", "grant", "ann", role]).await;
    }

    // The backup role can save a backup, but cannot list the fleet.
    let nightly = client_without_retries(&fleet, "control-1", backup_token["token"].as_str());
    let mut parts = nightly.save_backup().await.unwrap();
    while parts.next().await.unwrap().is_some() {}
    assert_eq!(nightly.list_fleet(Default::default()).await.unwrap_err().kind(), wire::ErrorKind::Denied);

    let [backup, restored] = ["a.cbsnap", "b.cbsnap"].map(|name| text(&fleet.dir().join(name)));
    fleet.cli.ok(&["backup", "save", &backup]).await;

    // Only the edges have these changes.
    fleet.kill("edge-eu");
    fleet.cli.ok(&["consumer", "token", "revoke", "worker/web", &revoked]).await;
    operator.unbind("UNBOUND").await;
    operator.unbind("REBOUND").await;
    operator.bind("REBOUND", "REBOUND").await;
    fleet.add_edge("edge-late").await;
    fleet.cli.ok(&["node", "revoke", "edge-eu", "--yes"]).await;
    operator.until_live(operator.set("KEPT", b"later").await.1).await;

    // The operator revokes more on the held node.
    restore_on_hold(&mut fleet, "control-1", &[&backup]).await;
    let token = fs::read_to_string(fleet.data("control-1").join("operator.token")).unwrap().trim().to_owned();
    let mut known = cli_core::Contexts::load(&contexts(&fleet)).unwrap();
    known.contexts.insert("held".to_owned(), cli_core::Context { token, ..context(&fleet) });
    known.save(&contexts(&fleet)).unwrap();
    fleet.cli.ok(&["-c", "held", "consumer", "token", "revoke", "worker/web", &named]).await;
    fleet.cli.ok(&["-c", "held", "token", "revoke", "nightly"]).await;
    fleet.cli.ok(&["-c", "held", "role", "revoke", "ann", "admin", "--yes"]).await;

    let unknown = try_take_over(&fleet, "control-1", &["--revoke", "edge-9"]).await;
    assert!(unknown.code != 0 && unknown.stderr.contains("edge-9"), "{unknown:?}");
    let plan = take_over(&mut fleet, "control-1", &["--revoke", "edge-2", "--confirm-access"]).await.json();
    assert_contains(
        &plan["withdrawn"].to_string(),
        &["node edge-eu", "node edge-2", "token nightly", "role admin of ann", &revoked, &named, "binding UNBOUND"],
    );
    assert_eq!(plan["key_holders"], serde_json::json!(["edge-1", "edge-late"]));

    until_new_authority(&fleet).await;
    let operator = fleet.operator();
    let position = operator.create_bound("NEW", b"written after").await;
    for edge in ["edge-1", "edge-late"].map(|edge| fleet.reader(edge)) {
        assert_eq!(edge.get_at("REBOUND", position).await.unwrap().value, b"value");
        assert_eq!(edge.get("KEPT").await.unwrap().value, b"later");
        assert!(edge.get("UNBOUND").await.is_err());
    }
    let tokens = json(&fleet, &["consumer", "token", "list"]).await;
    assert_eq!(
        tokens.as_array().unwrap().iter().map(|token| token["token_id"].as_str().unwrap()).collect::<Vec<_>>(),
        [kept]
    );
    assert!(!fleet.cli.ok(&["token", "list"]).await.stdout.contains("nightly"));

    until_logged(&fleet, "edge-2", "revoked").await;
    assert!(fleet.reader("edge-2").get("NEW").await.is_err());

    // No KEK of any domain is wrapped for a revoked edge.
    fleet.cli.ok(&["backup", "save", &restored]).await;
    let key = seal::RecoveryKey::parse(fs::read_to_string(fleet.recovery_key()).unwrap().trim()).unwrap();
    let state =
        backup::open(fs::File::open(&restored).unwrap(), key.opening(), backup::Origin::Unproven).unwrap().state;

    assert_eq!(state.domains().len(), 2);
    for domain in state.domains() {
        assert!(state.active_kek_epoch(&domain).unwrap().unwrap().n.get() > 1000, "{domain} has a new epoch");
    }
    let nodes = state.each_node().map(Result::unwrap);
    let revoked_edges: Vec<_> = nodes.filter(|(_, node)| ["edge-eu", "edge-2"].contains(&node.name.as_str())).collect();
    assert_eq!(revoked_edges.len(), 2);
    for epoch in state.all_kek_epochs(None, 100).unwrap().items {
        for (edge, _) in &revoked_edges {
            assert!(
                state.envelope(&epoch.domain, epoch.n, EnvelopeHolder::Node(*edge)).unwrap().is_none(),
                "{epoch:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_to_an_earlier_time_preserves_revocations_of_operator_access() {
    let mut fleet = Fleet::start(1, 0).await;
    let operator = fleet.operator();
    operator.create_bound("DB", b"value").await;
    let [(rolled, _), _] = [operator.consumer_token().await, operator.consumer_token().await];
    fleet.cli.ok(&["token", "create", "nightly", "--grant", "backup"]).await;
    for role in ["admin", "reporter"] {
        fleet.cli.ok(&["role", "grant", "ann", role]).await;
    }

    let directory = fleet.dir().join("saved");
    fs::create_dir(&directory).unwrap();
    fleet.cli.ok(&["backup", "save", &text(&directory.join("1.cbsnap"))]).await;
    let at = runtime::date_in_millis(runtime::RealClock::wall_millis());

    fleet.cli.ok(&["token", "revoke", "nightly"]).await;
    fleet.cli.ok(&["role", "revoke", "ann", "admin", "--yes"]).await;
    let new = json(&fleet, &["consumer", "token", "roll", "worker/web", &rolled, "--expires-in", "90d"]).await;
    assert!(new["expires"].is_string(), "the new token never expires");
    fleet.cli.ok(&["backup", "save", &text(&directory.join("2.cbsnap"))]).await;

    let plan = restore_node(&mut fleet, "control-1", &[&text(&directory), "--at", &at]).await.json();
    assert_contains(&plan["withdrawn"].to_string(), &["token nightly", "role admin of ann", &rolled]);
    assert_eq!(plan["withdrawn"].as_array().unwrap().len(), 3, "{plan}");
    assert!(!fleet.cli.ok(&["token", "list"]).await.stdout.contains("nightly"));
}
