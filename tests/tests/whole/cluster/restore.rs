//! Restores of a lost control plane. Edges follow a restored one only if the recovery key has signed it.

use std::{fs, path::PathBuf};

use runtime::RealClock;
use seams::Clock;
use tests::{
    process::{Cli, Fleet, Readers, Server, Tier, Writers, until},
    support::{
        domains::{read, run, until_read},
        fleet::{client_without_retries, contexts, find_observation, join_tokens, position_of, text, until_reported},
        restores::{drop_former_authorities, restore_node, restore_on_hold, take_over, try_take_over},
    },
};
use types::Generation;
use wire::{ErrorKind, reason, v1};

use super::domains::write;

async fn create_token(fleet: &Fleet, name: &str, role: &str) -> String {
    let created = run(fleet, &format!("--format json token create {name} --grant {role}")).await.json();
    created["token"].as_str().unwrap().to_owned()
}

/// Writes a context file like the operator's, but with this token.
fn write_context(fleet: &Fleet, name: &str, token: &str) -> PathBuf {
    let mut stored = cli_core::Contexts::load(&contexts(fleet)).unwrap();
    for context in stored.contexts.values_mut() {
        token.clone_into(&mut context.token);
    }
    let path = fleet.dir().join(format!("{name}.toml"));
    stored.save(&path).unwrap();
    path
}

fn connect_as_restorer(fleet: &Fleet) -> Cli {
    let token = fs::read_to_string(fleet.data("control-1").join(enrol::OPERATOR_TOKEN_FILE)).unwrap();
    Cli::new(fleet.dir(), &write_context(fleet, "restorer", token.trim()))
}

async fn copy_backups(fleet: &Fleet) -> String {
    let copy = text(&fleet.dir().join("copy")) + "/";
    run(fleet, &format!("backup save {copy} --once")).await;
    copy
}

async fn get_from_app(fleet: &Fleet, edge: &str, app: &str) -> String {
    run(fleet, &format!("-q get {app} KEY --edge {}", text(&fleet.socket(edge)))).await.stdout.trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn edges_give_back_every_value_that_an_old_copy_lacks() {
    let mut fleet = Fleet::start(3, 1).await;
    fleet.add_to_tree("relay", Tier::Relay, &[]).await;
    fleet.add_to_tree("far", Tier::Edge, &["relay"]).await;
    fleet.add_edge("late").await;
    run(&fleet, "environment set prod --add-edge edge-1").await;
    let operator = fleet.operator();
    operator.create_bound("DB", b"copied").await;
    let (consumer_token, _) = operator.consumer_token().await;
    let administrator = create_token(&fleet, "leaver", "super-administrator").await;
    let mut writers = Writers::start(vec![fleet.operator()]).await;
    operator.until_live(writers.bound()).await;
    let readers = Readers::start(["edge-1", "far"].map(|edge| (edge.to_owned(), fleet.reader(edge))).into());
    let copy = copy_backups(&fleet).await;

    // All of this is missing from the copy.
    run(&fleet, "key rotate kek").await;
    let created = fleet.cli.pipe(b"KEY=new", &["app", "create", "shop", "--environment", "prod", "--from", "-"]).await;
    assert_eq!(created.code, 0, "{created:?}");
    run(&fleet, "token revoke leaver").await;
    run(&fleet, &format!("consumer token revoke worker/web {consumer_token} --wait")).await;
    let (version, position) = operator.set("DB", b"under a later KEK").await;
    operator.until_live(position).await;
    fleet.freeze("late");
    writers.until_acknowledged(5).await;

    for voter in ["control-1", "control-2", "control-3"] {
        fleet.kill(voter);
    }
    drop(writers);
    let counter = fleet.reader("edge-1").get("COUNTER_0").await.unwrap();
    restore_on_hold(&mut fleet, "control-1", &[&copy]).await;
    let plan = take_over(&mut fleet, "control-1", &[]).await.json();
    assert_eq!(plan["silent"], serde_json::json!(["late"]), "{plan}");
    assert!(plan["withdrawn"].to_string().contains(&consumer_token), "{plan}");
    fleet.thaw("late");

    // No replica knows of the administrator's departure, so all operator tokens wait for a confirmation.
    let leaver = client_without_retries(&fleet, "control-1", Some(&administrator));
    assert_eq!(leaver.list_fleet(v1::ListFleetRequest::default()).await.unwrap_err().error.reason, "access_suspended");
    let restorer = connect_as_restorer(&fleet);
    restorer.ok(&["token", "revoke", "leaver"]).await;
    restorer.ok(&["cluster", "take-over", "--confirm-access"]).await;
    assert_eq!(
        leaver.list_fleet(v1::ListFleetRequest::default()).await.unwrap_err().kind(),
        ErrorKind::Unauthenticated
    );
    assert!(!run(&fleet, "consumer token list worker/web").await.stdout.contains(&consumer_token));

    let position = fleet.operator().create_bound("NEW", b"written after").await;
    fleet.operator().until_live(position).await;
    for edge in ["edge-1", "far", "late"] {
        let found = fleet.reader(edge).get_at("DB", position).await.unwrap();
        assert_eq!((&found.value[..], found.version), (&b"under a later KEK"[..], version), "at {edge}");
        assert!(fleet.reader(edge).get("COUNTER_0").await.unwrap().version >= counter.version, "at {edge}");
    }
    assert_eq!(get_from_app(&fleet, "edge-1", "shop").await, "new");
    fleet.cli.expect(4, &["get", "shop", "KEY", "--edge", &text(&fleet.socket("far"))]).await;
    assert!(readers.finish().await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn running_copy_of_the_backups_restores_the_last_write_without_edges() {
    let mut fleet = Fleet::start(1, 0).await;
    let operator = fleet.operator();
    operator.create_bound("DB", b"first").await;
    let context = text(&write_context(&fleet, "copier", &create_token(&fleet, "copier", "backup").await));
    let copy = text(&fleet.dir().join("copy")) + "/";
    let environment = [("CINNABAR_CONFIG", context.as_str())];
    let copier =
        Server::start("copier", &["backup", "save", &copy], &environment, &fleet.logs().join("copier.log"), None);

    run(&fleet, "key rotate kek").await;
    let (_, last) = operator.set("DB", b"last").await;
    let [config, key] = [fleet.dir().join("trial.toml"), fleet.recovery_key()].map(|path| text(&path));
    let trial = fleet.dir().join("trial");
    fs::write(&config, format!("[node]\nname = \"trial\"\ndata_dir = {trial:?}\n[listen]\ngrpc = \"127.0.0.1:1\"\n"))
        .unwrap();
    until("the copy to have the last write", async || {
        let restore =
            ["--format", "json", "backup", "restore", &copy, "--config", &config, "--recovery-key-file", &key];
        let restored = fleet.cli.try_run(&restore).await;
        fs::remove_dir_all(&trial).ok();
        let is_current = restored.code == 0 && restored.json()["restored"].as_str().unwrap().parse().ok() >= Some(last);
        if is_current { Ok(()) } else { Err(format!("{restored:?}")) }
    })
    .await;
    assert!(copier.stop().await.success());

    restore_node(&mut fleet, "control-1", &[&copy]).await;
    fleet.add_edge("edge-1").await;
    until_read(&fleet, "edge-1", "DB", Ok("last")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rehearsal_at_a_former_voters_address_misleads_nobody() {
    let mut fleet = Fleet::start(3, 1).await;
    fleet.operator().create_bound("DB", b"copied").await;
    let copy = copy_backups(&fleet).await;
    restore_on_hold(&mut fleet, "control-1", &[&copy]).await;

    let held = client_without_retries(&fleet, "control-1", None);
    until("the held node to turn the operator away", async || {
        match held.list_fleet(v1::ListFleetRequest::default()).await {
            Err(error) if error.error.reason == reason::NODE_ON_HOLD => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    for round in ["before the restarts", "after them"] {
        let (_, position) = fleet.operator().set("DB", round.as_bytes()).await;
        let found = fleet.reader("edge-1").get_at("DB", position).await.unwrap();
        assert_eq!((&found.value[..], position_of(&found).generation), (round.as_bytes(), Generation::new(1)));

        let rejected = try_take_over(&fleet, "control-1", &["--confirm-access", "--without-edges"]).await;
        assert!(rejected.code != 0 && rejected.stderr.contains("stop"), "{rejected:?}");

        let nodes = ["control-1", "control-2", "control-3", "edge-1"];
        nodes.into_iter().for_each(|node| fleet.kill(node));
        nodes.into_iter().for_each(|node| fleet.launch(node));
        fleet.until_health("control-1", "/livez", 200).await;
        for node in &nodes[1..] {
            fleet.until_health(node, "/readyz", 200).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn going_back_in_time_keeps_revocations_and_reports_lost_positions() {
    let mut fleet = Fleet::start(1, 1).await;
    let operator = fleet.operator();
    let kept = operator.create_bound("DB", b"good").await;
    let (token, _) = operator.consumer_token().await;
    let time = note_time(&fleet).await;
    run(&fleet, &format!("consumer token revoke worker/web {token}")).await;
    let (_, lost) = operator.set("DB", b"planted").await;
    operator.until_live(lost).await;

    let reader = fleet.reconnecting_reader("edge-1");
    let mut watch =
        reader.client.watch_all(v1::WatchAllRequest { consumer: Some(operator.web()), ..Default::default() });
    assert_eq!(watch.next().await.unwrap().by_name["DB"].value, b"planted");

    fleet.stop("control-1").await;
    let backups = text(&fleet.data("control-1").with_extension("old").join("backups"));
    let plan = restore_node(&mut fleet, "control-1", &[&backups, "--at", &time]).await.json();
    assert!(plan["lost"].to_string().contains("DB"), "{plan}");
    assert!(!run(&fleet, "consumer token list worker/web").await.stdout.contains(&token));

    while watch.next().await.unwrap().by_name["DB"].value != b"good" {}
    assert_eq!(reader.get_at("DB", kept).await.unwrap().value, b"good");
    assert_eq!(reader.get_at("DB", lost).await.unwrap_err().error.reason, reason::POSITION_LOST);
}

/// Returns a time after the first backup and all earlier changes, and before all later ones.
async fn note_time(fleet: &Fleet) -> String {
    until("the first backup", async || {
        let mut files = fs::read_dir(fleet.data("control-1").join("backups")).into_iter().flatten().flatten();
        files.find(|file| file.path().extension().is_some_and(|own| own == "cbsnap")).ok_or(String::new())
    })
    .await;

    let clock = RealClock::new();
    let time = clock.wall();
    until("a later time", async || if clock.wall() > time { Ok(()) } else { Err(String::new()) }).await;
    runtime::date_in_millis(time.get())
}

#[tokio::test(flavor = "multi_thread")]
async fn undoing_a_mistake_changes_values_and_leaves_access_alone() {
    let fleet = Fleet::start(1, 1).await;
    let operator = fleet.operator();
    operator.create_bound("DB", b"older").await;
    operator.set("DB", b"good").await;
    let created = fleet.cli.pipe(b"KEY=good", &["app", "create", "shop", "--from", "-"]).await;
    assert_eq!(created.code, 0, "{created:?}");
    let time = note_time(&fleet).await;

    operator.set("DB", b"mistake").await;
    write(&fleet, "set", "shop/KEY", "mistake").await;
    let (token, _) = operator.consumer_token().await;

    run(&fleet, &format!("backup recover --all --at {time} --yes")).await;
    operator.until_live(operator.create_bound("NEW", b"written after").await).await;
    assert_eq!(read(&fleet, "edge-1", "DB").await.unwrap(), "good");
    assert_eq!(get_from_app(&fleet, "edge-1", "shop").await, "good");
    assert!(run(&fleet, "consumer token list worker/web").await.stdout.contains(&token));
}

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
    restore_node(&mut fleet, "control-1", &[&file]).await;
    let data = fleet.data("control-1");
    let before = data.with_extension("old");
    let config = text(&fleet.config("control-1"));
    let new = fleet.operator().create_bound("NEW", b"of the new generation").await;
    fleet.operator().until_live(new).await;

    until("the edge to keep the statement that stops former nodes", async || {
        if fleet.data("edge-1").join("feed/replacements").exists() { Ok(()) } else { Err(String::new()) }
    })
    .await;

    // The old control node returns at the same address. It is outdated, not malicious, and the edge tells it so.
    fleet.kill("control-1");
    fs::rename(&data, fleet.dir().join("after")).unwrap();
    fs::rename(&before, &data).unwrap();
    fleet.launch("control-1");
    assert!(!fleet.server("control-1").until_exit().await.success());

    let edge = fleet.reader("edge-1");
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
        if log.contains("its CA is not trusted") { Ok(()) } else { Err(log) }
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
    let file = text(&fleet.dir().join("a.cbsnap"));
    fleet.cli.ok(&["backup", "save", &file]).await;
    fleet.kill("edge-2");

    // The second restore learns of the first one only from the edge.
    for (generation, options) in [(2, &["--confirm-access", "--revoke", "edge-2"][..]), (3, &["--confirm-access"])] {
        restore_on_hold(&mut fleet, "control-1", &[&file]).await;
        let plan = take_over(&mut fleet, "control-1", options).await.json();
        assert_eq!(plan["key_holders"], serde_json::json!(["edge-1"]), "{plan}");
        drop_former_authorities(&fleet, "control-1", 2).await;

        let position = fleet.operator().create_bound(&format!("NEW_{generation}"), b"written after").await;
        fleet.operator().until_live(position).await;
        assert_eq!(position.generation, Generation::new(generation));
        for (name, value) in [("DB", "saved"), ("NEW_2", "written after")] {
            assert_eq!(read(&fleet, "edge-1", name).await.unwrap(), value);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn late_edge_keeps_denying_a_token_that_the_restore_has_revived() {
    let mut fleet = Fleet::start(1, 1).await;
    fleet.operator().create_bound("DB", b"saved").await;
    let (id, token) = fleet.operator().consumer_token().await;
    let file = text(&fleet.dir().join("a.cbsnap"));
    fleet.cli.ok(&["backup", "save", &file]).await;
    let revoke = ["consumer", "token", "revoke", "worker/web", &id, "--wait"];
    fleet.cli.ok(&revoke).await;

    fleet.stop("edge-1").await;
    restore_on_hold(&mut fleet, "control-1", &[&file]).await;
    take_over(&mut fleet, "control-1", &["--confirm-access", "--without-edges"]).await;
    fleet.start_node("edge-1").await;
    drop_former_authorities(&fleet, "control-1", 2).await;
    let is_named = |report: &serde_json::Value| {
        find_observation(report, "revocation_undone", "edge-1").is_some_and(|seen| seen.contains(&id))
    };
    until_reported(&fleet, "the token", is_named).await;

    let token_file = text(&fleet.dir().join("web.token"));
    fs::write(&token_file, token).unwrap();
    let socket = text(&fleet.socket("edge-1"));
    let denied = fleet.cli.try_run(&["get", "worker/web", "DB", "--edge", &socket, "--token-file", &token_file]).await;
    assert_eq!(denied.code, 4, "{denied:?}");

    fleet.cli.ok(&revoke).await;
    until_reported(&fleet, "no token", |report| !is_named(report)).await;
}
