//! A control plane stops on signed proof that it has lost history or was replaced, and on nothing else.

use std::fs;

use feed::SigningKey;
use runtime::{
    RealClock,
    config::{self, EdgeConfig},
};
use seams::Clock;
use state::BatchStatement;
use tests::{
    process::{Fleet, FleetOptions, Ports, Server, raw, until},
    support::{
        apps::assert_contains,
        fleet::{
            client_without_retries, find_observation, metric, other_controls, restore_disk_image, save_disk_image,
            text, until_diagnosed, until_healthy, until_not_ready, until_served_fresh,
        },
        repair::{start_cluster, until_logged},
        restores::{
            drop_former_authorities, restore_from_data, restore_node, restore_on_hold, take_over, try_take_over,
        },
        stalls::until_denied,
    },
};
use types::{ChainId, Generation, Hash, NodeId, Position, Revision};
use wire::{
    ErrorKind,
    internal::{Replacement, SignedPosition, history_client::HistoryClient, succession_client::SuccessionClient},
    v1,
};

const CONTROL: &str = "control-1";

#[tokio::test(flavor = "multi_thread")]
async fn forked_control_plane_stops_and_continues_with_the_lost_withdrawals() {
    let control = format!(
        "[lookups]\nunix = {{ path = \"{{socket}}\" }}\n\
         [[peer]]\nuid = {}\naccount = \"{}\"\nconsumers = [\"worker/*\"]\n",
        rustix::process::getuid().as_raw(),
        Fleet::ACCOUNT
    );
    let mut fleet = Fleet::start_with(1, 2, FleetOptions { control, ..FleetOptions::default() }).await;
    let operator = fleet.operator();
    for name in ["DB", "UNBOUND", "DELETED", "UNSCOPED"] {
        operator.create_bound(name, b"one").await;
    }
    fleet.stop(CONTROL).await;
    save_disk_image(&fleet, CONTROL);
    fleet.start_node(CONTROL).await;

    // These changes will be lost.
    operator.unbind("UNBOUND").await;
    operator.delete("DELETED").await;
    fleet.cli.ok(&["secret", "edit", "default/UNSCOPED", "--scope", "access"]).await;
    fleet.kill("edge-2");
    fleet.cli.ok(&["node", "revoke", "edge-2", "--yes"]).await;
    fleet.add_edge("edge-3").await;
    let (_, lost) = operator.set("DB", b"lost").await;
    let clock = RealClock::new();
    let written = clock.monotonic();
    for edge in ["edge-1", "edge-3"] {
        until_served_fresh(&fleet, edge, b"lost").await;
        let reader = fleet.reader(edge);
        let read =
            async || reader.get_within("DB", clock.monotonic() - written).await.map_err(|error| error.to_string());
        until("a later checkpoint", read).await;
        fleet.stop(edge).await;
    }

    // A restore also withdraws what was bound within ten seconds of the edges' last checkpoint, and is missing there.
    let distinct = clock.wall().plus(std::time::Duration::from_secs(10));
    until("a later time", async || if clock.wall() > distinct { Ok(()) } else { Err(String::new()) }).await;

    // Other writes pass the edges' position before one returns.
    restore_disk_image(&mut fleet, CONTROL);
    fleet.start_node(CONTROL).await;
    operator.create_bound("LATER", b"kept").await;
    for round in 0..lost.revision.get() {
        operator.set("DB", round.to_string().as_bytes()).await;
    }
    assert!(operator.set("DB", b"other").await.1 > lost);
    fleet.launch("edge-3");
    until_not_ready(&mut fleet, CONTROL, "has lost").await;

    // The stop survives a restart without the edge.
    fleet.stop("edge-3").await;
    fleet.stop(CONTROL).await;
    fleet.launch(CONTROL);
    let report = until_diagnosed(&fleet, &[("history_lost", CONTROL)]).await;
    assert_eq!(find_observation(&report, "edge_diverged", "edge-3"), None);
    assert_rejects_writes(&fleet).await;
    until_denied(&fleet, CONTROL, "UNBOUND", ErrorKind::Unavailable).await;
    fleet.cli.ok(&["backup", "save", &text(&fleet.dir().join("a.cbsnap"))]).await;

    restore_own_data_on_hold(&mut fleet).await;
    for edge in ["edge-1", "edge-3"] {
        fleet.launch(edge);
    }
    until("both histories to be offered", async || {
        let run = try_take_over(&fleet, CONTROL, &["--dry-run"]).await;
        if run.code != 0 && run.stderr.contains("--history backup") { Ok(()) } else { Err(format!("{run:?}")) }
    })
    .await;

    let plan = take_over(&mut fleet, CONTROL, &["--history", "backup", "--confirm-access"]).await.json();
    assert_contains(&plan["withdrawn"].to_string(), &["node edge-2"]);
    assert_contains(&plan["lost"].to_string(), &["new node edge-3", "default/DB"]);
    assert_contains(&plan["to_check"].to_string(), &["default/DELETED"]);
    drop_former_authorities(&fleet, CONTROL, 2).await;
    until_served_fresh(&fleet, "edge-1", b"other").await;

    let reader = fleet.reader("edge-1");
    assert_eq!(reader.get("LATER").await.unwrap().value, b"kept");
    assert_eq!(reader.get("UNBOUND").await.unwrap_err().kind(), ErrorKind::NotBound);
    assert_eq!(reader.get("UNSCOPED").await.unwrap_err().kind(), ErrorKind::ScopeNotAllowed);
}

async fn restore_own_data_on_hold(fleet: &mut Fleet) {
    let old = text(&fleet.data(CONTROL).with_extension("old"));
    restore_on_hold(fleet, CONTROL, &["--from-data", &old]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_to_before_a_key_rotation_is_noticed() {
    let mut fleet = start_cluster(1, 1, "").await;
    fleet.operator().create_bound("UNBOUND", b"one").await;
    fleet.stop(CONTROL).await;
    save_disk_image(&fleet, CONTROL);
    fleet.start_node(CONTROL).await;

    fleet.cli.ok(&["key", "rotate", "node", CONTROL]).await;
    until_logged(&fleet, CONTROL, "Register").await;
    fleet.operator().unbind("UNBOUND").await;
    until_denied(&fleet, "edge-1", "UNBOUND", ErrorKind::NotBound).await;

    restore_disk_image(&mut fleet, CONTROL);
    fleet.launch(CONTROL);
    until_not_ready(&mut fleet, CONTROL, "has lost").await;
    assert_rejects_writes(&fleet).await;

    let plan = restore_from_data(&mut fleet, CONTROL).await.json();
    assert_contains(&plan["withdrawn"].to_string(), &["binding UNBOUND"]);
    drop_former_authorities(&fleet, CONTROL, 2).await;
    fleet.operator().set("DB", b"two").await;
    until_served_fresh(&fleet, "edge-1", b"two").await;
    assert_eq!(fleet.reader("edge-1").get("UNBOUND").await.unwrap_err().kind(), ErrorKind::NotBound);
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_keeps_its_identity_if_a_later_deployment_is_discarded() {
    let mut fleet = start_cluster(1, 1, "").await;
    super::relays::deploy(&fleet, "first").await;
    let consumers = fleet.cli.ok(&["consumer", "list"]).await.stdout;
    let identity = consumers.split_whitespace().find(|word| word.starts_with("worker/shop.")).unwrap();
    fleet.stop(CONTROL).await;
    save_disk_image(&fleet, CONTROL);
    fleet.start_node(CONTROL).await;

    // The deletion retires the first version at once.
    fleet.cli.ok(&["worker", "delete", "shop", "--yes"]).await;
    super::relays::deploy(&fleet, "second").await;
    restore_disk_image(&mut fleet, CONTROL);
    fleet.launch(CONTROL);
    until_not_ready(&mut fleet, CONTROL, "has lost").await;

    restore_own_data_on_hold(&mut fleet).await;
    let plan = take_over(&mut fleet, CONTROL, &["--history", "backup", "--confirm-access"]).await.json();
    assert_contains(&plan["lost"].to_string(), &["Worker shop"]);
    drop_former_authorities(&fleet, CONTROL, 2).await;
    assert!(fleet.cli.ok(&["consumer", "list"]).await.stdout.contains(identity));
}

async fn assert_rejects_writes(fleet: &Fleet) {
    let request = v1::CreateAccountRequest { name: "other".to_owned(), ..Default::default() };
    let error = client_without_retries(fleet, CONTROL, None).create_account(request).await.unwrap_err();
    assert!(error.error.message.contains("has lost changes"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lying_edge_cannot_stop_the_control_plane() {
    let fleet = start_cluster(1, 1, "").await;
    let edge: EdgeConfig = config::load(&fleet.config("edge-1")).unwrap();
    let channel = raw::connect(fleet.address(CONTROL), &fleet.credentials().0, Some(&edge.tls));
    let compare = async |key: &SigningKey, statement: BatchStatement| {
        let seal_encoded = key.sign(statement, NodeId::new(1), 1).encode();
        HistoryClient::new(channel.clone())
            .compare(SignedPosition { seal_encoded, signer_sets_encoded: Vec::new() })
            .await
            .unwrap();
    };

    let key_file = fs::read(fleet.data(CONTROL).join("identity/signing.key")).unwrap();
    let signer = SigningKey::from_file_bytes(&key_file).unwrap();
    let liar = SigningKey::generate(&runtime::OsEntropy);
    let ahead = BatchStatement {
        cluster: runtime::tls::PeerCertificate::read_pem(&edge.tls.cert).unwrap().identity.cluster(),
        chain: ChainId::new(0),
        position: Position::new(Generation::new(1), Revision::new(1000)),
        chain_hash: Hash::ZERO,
        state_root: Hash::ZERO,
    };
    let elsewhere = BatchStatement { position: Position { generation: Generation::new(2), ..ahead.position }, ..ahead };

    compare(&liar, ahead).await;
    compare(&signer, elsewhere).await;
    let replacement = Replacement { signature: liar.sign_bytes(b"replaced").to_vec().into(), ..Default::default() };
    SuccessionClient::new(channel.clone()).replace(replacement).await.unwrap_err();
    fleet.operator().set("DB", b"still writable").await;

    // Only the signature was wrong.
    compare(&signer, ahead).await;
    assert_rejects_writes(&fleet).await;
}

/// Restores the backup at other addresses while the fleet runs.
async fn restore_beside(fleet: &Fleet, ports: &mut Ports, name: &str) -> Server {
    let [grpc, health] = [(); 2].map(|()| ports.claim().unwrap());
    let settings = format!(
        "[node]\nname = {name:?}\ndata_dir = {:?}\n[listen]\ngrpc = \"{grpc}\"\nhealth = \"{health}\"\n",
        fleet.data(name)
    );
    fs::write(fleet.config(name), settings).unwrap();

    let [backup, config, key] =
        [fleet.dir().join("a.cbsnap"), fleet.config(name), fleet.recovery_key()].map(|path| text(&path));
    fleet.cli.ok(&["backup", "restore", &backup, "--config", &config, "--recovery-key-file", &key]).await;
    let log = fleet.logs().join(format!("{name}.log"));
    Server::start(name, &["server", "control", "--config", &config], &[], &log, Some(health))
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_stops_production_only_on_request_and_reversibly() {
    let mut fleet = start_cluster(1, 1, "").await;
    let mut ports = Ports::default();
    fleet.cli.ok(&["backup", "save", &text(&fleet.dir().join("a.cbsnap"))]).await;
    fleet.add_voter("control-2").await;

    let copy = restore_beside(&fleet, &mut ports, "copy").await;
    until("the take-over to be rejected", async || {
        let run = try_take_over(&fleet, "copy", &["--without-edges"]).await;
        if run.code != 0 && run.stderr.contains("still runs") { Ok(()) } else { Err(format!("{run:?}")) }
    })
    .await;
    fleet.operator().set("DB", b"two").await;
    until_served_fresh(&fleet, "edge-1", b"two").await;

    // Production is down during the take-over. Its second voter is not in the backup.
    let voters = [CONTROL, "control-2"];
    for node in voters {
        fleet.stop(node).await;
    }
    assert_contains(&try_take_over(&fleet, "copy", &[]).await.stderr, &["add --without-edges"]);
    let mistake = try_take_over(&fleet, "copy", &["--without-edges"]).await;
    assert_eq!(mistake.code, 0, "{mistake:?}");

    fleet.launch("control-2");
    fleet.until_health("control-2", "/livez", 200).await;
    fleet.launch(CONTROL);
    for node in voters {
        assert_eq!(fleet.server(node).until_exit().await.code(), Some(1));
    }
    copy.kill();
    fleet.launch(CONTROL);
    assert_eq!(fleet.server(CONTROL).until_exit().await.code(), Some(1));

    for node in voters {
        fs::remove_file(fleet.data(node).join("replaced")).unwrap();
        fleet.launch(node);
    }
    fleet.until_health(CONTROL, "/readyz", 200).await;
    assert_eq!(fleet.operator().set("DB", b"three").await.0, 3);
    until_served_fresh(&fleet, "edge-1", b"three").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edges_help_to_stop_former_nodes_that_the_backup_lacks() {
    let mut fleet = start_cluster(1, 1, "").await;
    let backup = text(&fleet.dir().join("a.cbsnap"));
    fleet.cli.ok(&["backup", "save", &backup]).await;
    fleet.add_voter("control-2").await;
    fleet.operator().set("DB", b"two").await;
    until_served_fresh(&fleet, "edge-1", b"two").await;
    fleet.kill("control-2");
    fleet.kill(CONTROL);
    save_disk_image(&fleet, CONTROL);

    restore_node(&mut fleet, CONTROL, &[&backup]).await;
    let kept = fleet.data("edge-1").join("feed/replacements");
    until("the edge to keep the signature", async || fs::metadata(&kept).map_err(|error| error.to_string())).await;
    assert_stops_as_replaced(&mut fleet, "control-2").await;

    restore_disk_image(&mut fleet, CONTROL);
    assert_stops_as_replaced(&mut fleet, CONTROL).await;
}

async fn assert_stops_as_replaced(fleet: &mut Fleet, node: &str) {
    fleet.launch(node);
    assert_eq!(fleet.server(node).until_exit().await.code(), Some(1));
    assert!(fleet.data(node).join("replaced").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn voter_repairs_itself_after_its_peers_lose_only_ticks() {
    let mut fleet = start_cluster(3, 0, "").await;
    // The images must hold the audit notes on earlier reads. A restart writes those at once.
    for node in [CONTROL, "control-2", "control-3"] {
        fleet.stop(node).await;
        fleet.start_node(node).await;
    }
    until_entries_applied(&fleet, CONTROL, 6.0).await;

    let newest = fleet.leader().await;
    let older = other_controls(&fleet, &newest);
    for node in &older {
        fleet.stop(node).await;
        save_disk_image(&fleet, node);
        fleet.start_node(node).await;
    }
    until_entries_applied(&fleet, &newest, 3.0).await;

    for node in older.iter().chain([&newest]) {
        fleet.kill(node);
    }
    for node in &older {
        restore_disk_image(&mut fleet, node);
        fleet.launch(node);
    }
    fleet.until_health(&older[0], "/readyz", 200).await;
    fleet.operator().set("DB", b"two").await;

    fleet.launch(&newest);
    until_logged(&fleet, &newest, "has repaired itself").await;
    until_healthy(&fleet).await;
}

async fn until_entries_applied(fleet: &Fleet, node: &str, count: f64) {
    let read = || metric(fleet, node, "cinnabar_consensus_applied_index").unwrap();
    let wanted = read() + count;
    until("more log entries", async || if read() >= wanted { Ok(()) } else { Err(read().to_string()) }).await;
}
