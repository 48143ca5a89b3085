//! Recovery from permanent quorum loss. One node's data directory yields a backup and the audit log, and the restore
//! revives no revoked access.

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
    support::fleet::{client_without_retries, hash_files, log, other_controls, text},
};
use types::{NodeId, Position};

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

    fs::rename(&data, fleet.dir().join("old")).unwrap();
    fleet
        .cli
        .ok(&["backup", "restore", &backup, "--config", &config, "--recovery-key-file", &recovery, "--audit", &export])
        .await;
    fleet.start_node(&survivor).await;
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
    let scheduled = tempfile::tempdir().unwrap();
    let control = format!("\n[backups]\nfolder = \"{}\"\nevery = \"1d\"\n", scheduled.path().display());
    let mut fleet = Fleet::start_with(1, 2, FleetOptions { control, ..FleetOptions::default() }).await;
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

    let path = |name: &str| text(&fleet.dir().join(name));
    let backup = path("a.cbsnap");
    let export = path("audit.jsonl");
    let altered = path("altered.jsonl");
    let restored = path("b.cbsnap");
    fleet.cli.ok(&["backup", "save", &backup]).await;

    // The backup lacks all of these changes.
    fleet.kill("edge-eu");
    fleet.cli.ok(&["consumer", "token", "revoke", "worker/web", &revoked]).await;
    fleet.cli.ok(&["token", "revoke", backup_token["token_id"].as_str().unwrap()]).await;
    fleet.cli.ok(&["role", "revoke", "ann", "admin", "--yes"]).await;
    operator.unbind("UNBOUND").await;
    operator.unbind("REBOUND").await;
    operator.bind("REBOUND", "REBOUND").await;
    operator.set("KEPT", b"lost").await;
    fleet.add_edge("edge-late").await;
    fleet.cli.ok(&["node", "revoke", "edge-eu", "--yes"]).await;

    until("an extra backup after the revocation", async || {
        let backups = json(&fleet, &["status"]).await["archives"].clone();
        let names =
            fs::read_dir(scheduled.path()).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
        let extra: Vec<_> = names.filter(|name| name != "audit").map(|name| name.ends_with("-extra.cbsnap")).collect();
        // A larger extra backup may stay beside the newest one.
        let has_files = (2..=3).contains(&extra.len()) && extra.contains(&true);
        let is_saved = backups["outdated"] == false && backups["overdue"] == false && has_files;
        if is_saved { Ok(()) } else { Err(format!("{backups}, {extra:?}")) }
    })
    .await;

    fleet.cli.ok(&["audit", "export", &export]).await;
    fleet.kill("control-1");
    fleet.lose_disk("control-1");

    // Neither a rejected restore nor a dry run leaves any files behind.
    let config = text(&fleet.config("control-1"));
    let recovery = text(&fleet.recovery_key());
    let restore = ["backup", "restore", &backup, "--config", &config, "--recovery-key-file", &recovery];
    let lines = fs::read_to_string(&export).unwrap();
    fs::write(
        &altered,
        lines.split_inclusive('\n').filter(|line| !line.contains("\"revoke-node\"")).collect::<String>(),
    )
    .unwrap();
    assert!(fleet.cli.expect(1, &[&restore[..], &["--audit", &altered]].concat()).await.stderr.contains("was altered"));
    fleet.cli.expect(2, &[&restore[..], &["--revoke", "edge-9"]].concat()).await;
    fleet.cli.expect(2, &[&restore[..], &["--revoke-token", "nobody"]].concat()).await;
    let plain = json(&fleet, &[&restore[..], &["--dry-run"]].concat()).await;
    assert!(plain["trusted"].to_string().contains("edge-eu") && plain["withdrawn"] == serde_json::json!([]), "{plain}");
    assert!(!fleet.data("control-1").exists());

    let report =
        json(&fleet, &[&restore[..], &["--audit", &export, "--revoke", "edge-2", "--revoke-token", &named]].concat())
            .await;
    let kinds: Vec<_> =
        report["withdrawn"].as_array().unwrap().iter().map(|access| access["kind"].as_str().unwrap()).collect();
    assert_eq!(
        kinds,
        ["edge", "edge", "operator token", "role", "consumer token", "consumer token", "binding"],
        "{report}"
    );
    let to_check = report["to_check"].to_string();
    assert!(to_check.contains("/KEPT in") && to_check.contains("joined after the backup"), "{to_check}");
    assert!(report["to_check"][0].as_str().unwrap().ends_with("-extra.cbsnap is newer than this backup"), "{to_check}");

    let list_extra = || {
        fs::read_dir(scheduled.path())
            .unwrap()
            .map(|file| file.unwrap().path())
            .filter(|path| text(path).ends_with("-extra.cbsnap"))
    };
    let last_of_lost = list_extra().max().unwrap();

    fleet.start_node("control-1").await;
    until("the fleet to show the edge that joined after the backup", async || {
        let run = fleet.cli.ok(&["--format", "json", "status"]).await;
        let has_row = run.json()["nodes"].as_array().unwrap().iter().any(|row| row["role"] == "unregistered");
        if has_row && run.stderr.contains("is not registered") { Ok(()) } else { Err(format!("{run:?}")) }
    })
    .await;

    until_new_authority(&fleet).await;
    let operator = fleet.operator();
    let position = operator.create_bound("NEW", b"written after").await;
    operator.until_live(position).await;
    let edge = fleet.reader("edge-1");
    assert_eq!(edge.get_at("REBOUND", position).await.unwrap().value, b"value");
    assert!(edge.get("UNBOUND").await.is_err());
    let tokens = json(&fleet, &["consumer", "token", "list"]).await;
    assert_eq!(
        tokens.as_array().unwrap().iter().map(|token| token["token_id"].as_str().unwrap()).collect::<Vec<_>>(),
        [kept]
    );

    until("the edge to learn of its revocation", async || {
        let log = log(&fleet, "edge-2");
        if log.contains("revoked") { Ok(()) } else { Err(log) }
    })
    .await;
    assert!(fleet.reader("edge-2").get("NEW").await.is_err());

    until("an extra backup of the restored cluster", async || {
        if list_extra().any(|path| path > last_of_lost) { Ok(()) } else { Err("there is none".into()) }
    })
    .await;

    // No KEK of any domain is wrapped for a revoked edge.
    fleet.cli.ok(&["backup", "save", &restored]).await;
    let key = seal::RecoveryKey::parse(fs::read_to_string(&recovery).unwrap().trim()).unwrap();
    let state =
        backup::open(fs::File::open(&restored).unwrap(), key.opening(), backup::Origin::Unproven).unwrap().state;

    let revoked_edges = report["withdrawn"].as_array().unwrap().iter().take(2);
    let revoked_edges: Vec<_> = revoked_edges
        .map(|edge| EnvelopeHolder::Node(NodeId::new(edge["id"].as_str().unwrap().parse().unwrap())))
        .collect();
    assert_eq!(state.domains().len(), 2);
    for domain in state.domains() {
        assert!(state.active_kek_epoch(&domain).unwrap().unwrap().n.get() > 1000, "{domain} has a new epoch");
    }
    for epoch in state.all_kek_epochs(None, 100).unwrap().items {
        assert!(
            revoked_edges.iter().all(|holder| state.envelope(&epoch.domain, epoch.n, *holder).unwrap().is_none()),
            "{epoch:?}"
        );
    }
    assert!(last_of_lost.exists(), "the newest backup of the lost history is kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_merges_revocations_from_several_audit_exports() {
    let mut fleet = Fleet::start_with(1, 0, FleetOptions::default()).await;
    let operator = fleet.operator();
    operator.create_bound("DB", b"value").await;
    let [(rolled, _), _] = [operator.consumer_token().await, operator.consumer_token().await];
    fleet.cli.ok(&["token", "create", "nightly", "--grant", "backup"]).await;
    for role in ["admin", "reporter"] {
        fleet.cli.ok(&["role", "grant", "ann", role]).await;
    }

    let [backup, early, late, whole, second] =
        ["a.cbsnap", "early", "late", "whole", "second"].map(|name| text(&fleet.dir().join(name)));
    fleet.cli.ok(&["backup", "save", &backup]).await;

    // Before any restore, revoke one token and roll a token. One audit entry falls into the gap between the exports
    // `early` and `late`.
    fleet.cli.ok(&["token", "revoke", "nightly"]).await;
    fleet.cli.ok(&["audit", "export", &early]).await;
    fleet.cli.ok(&["consumer", "create", "worker/between"]).await;
    let new = fleet
        .cli
        .ok(&["consumer", "token", "roll", "worker/web", &rolled, "--expires-in", "90d", "--format", "json"])
        .await
        .json();
    assert!(new["expires"].is_string(), "the new token never expires");

    fleet.cli.ok(&["audit", "export", &whole]).await;
    let lines = fs::read_to_string(&whole).unwrap();
    let roll: Value =
        serde_json::from_str(lines.lines().find(|line| line.contains("\"roll-consumer-token\"")).unwrap()).unwrap();
    fleet.cli.ok(&["audit", "export", &late, "--since", roll["time"].as_str().unwrap()]).await;
    fleet.kill("control-1");
    fleet.lose_disk("control-1");

    let config = text(&fleet.config("control-1"));
    let recovery = text(&fleet.recovery_key());
    let restore = ["backup", "restore", &backup, "--config", &config, "--recovery-key-file", &recovery];
    let list_withdrawn = |report: &Value| {
        report["withdrawn"].as_array().unwrap().iter().map(|access| access["kind"].clone()).collect::<Vec<_>>()
    };

    let report = json(&fleet, &[&restore[..], &["--dry-run", "--audit", &late, "--audit", &early]].concat()).await;
    assert_eq!(list_withdrawn(&report), ["operator token", "consumer token"], "{report}");
    assert_eq!(report["withdrawn"][1]["id"], rolled.as_str());
    assert!(report["to_check"].to_string().contains("are missing from the exports"), "{report}");

    // Restore without the audit exports, which starts a second audit history. The export of that history is signed by a
    // node that the backup does not contain.
    fleet.cli.ok(&restore).await;
    fleet.start_node("control-1").await;
    until_new_authority(&fleet).await;
    fleet.cli.ok(&["role", "revoke", "ann", "admin", "--yes"]).await;
    fleet.cli.ok(&["audit", "export", &second]).await;

    let verified = json(&fleet, &["audit", "verify", &second]).await;
    let both = [&restore[..], &["--dry-run", "--audit", &whole, "--audit", &second]].concat();
    assert!(fleet.cli.expect(1, &both).await.stderr.contains("add --audit-signer"));
    let report =
        json(&fleet, &[&both[..], &["--audit-signer", verified["signed_by"].as_str().unwrap()]].concat()).await;
    assert_eq!(list_withdrawn(&report), ["operator token", "role", "consumer token"], "{report}");
    assert!(report["to_check"].to_string().contains("the exports diverge"), "{report}");
}
