//! What an auditor reads in the log, and how `audit export --follow` ships it.

use std::{fs, path::Path};

use serde_json::Value;
use tests::{
    process::{Fleet, FleetOptions, until},
    support::{api::text, remote::Fixture},
};

fn describe_changes(entry: &Value) -> String {
    let describe = |change: &Value| {
        ["object", "field", "before", "after"].map(|part| change[part].as_str().unwrap_or("-")).join(" ")
    };
    entry["changes"].as_array().into_iter().flatten().map(describe).collect::<Vec<_>>().join("; ")
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_have_effects_and_keep_the_names_of_destroyed_secrets() {
    let fixture = Fixture::start(0, FleetOptions::default()).await;
    for (command, expected) in [
        ("secret set shop/DB", "secret shop/DB version 1 2"),
        ("secret rollback shop/DB 1", "secret shop/DB version 2 1"),
        ("secret edit shop/DB --comment hunter2", "secret shop/DB comment - 7 bytes"),
        ("secret edit shop/DB --comment hunter3", "secret shop/DB comment 7 bytes 7 bytes"),
        ("secret edit shop/DB --add-scope containers", "secret shop/DB scopes workers (inherited) containers,workers"),
        ("role grant ana admin@shop/shop", "member ana role - admin@shop/shop"),
        (
            "consumer grant create shop ana",
            "read-grant worker/shop ana expires - never; read-grant worker/shop ana access - shop",
        ),
        ("consumer bind shop URL=shop/DB", "binding worker/shop URL target - shop/DB"),
        ("consumer unbind shop URL", "binding worker/shop URL target shop/DB -"),
    ] {
        fixture.pipe("two", command).await;
        let entries = fixture.operate("audit list").await;
        let newest = entries["entries"].as_array().unwrap().iter().find(|entry| entry["outcome"] == "done").unwrap();
        assert_eq!(describe_changes(newest), expected, "{command}");
    }
    assert_eq!(fixture.operate("audit list --secret shop/DB").await["entries"][0]["action"], "unbind");

    for command in [
        "secret delete shop/DB --force --yes",
        "secret destroy shop/DB --yes",
        "audit export ~/log",
        "audit verify ~/log",
    ] {
        fixture.operate(command).await;
    }
    let log = fs::read_to_string(fixture.expand("~/log")).unwrap();
    let destruction = log.lines().find(|line| line.contains("destroy-secret")).unwrap();
    assert!(destruction.contains(r#""store_name":"shop","secret_names":["DB"]"#) && !log.contains("hunter"), "{log}");

    fixture.write("log", &log.replace("admin@shop/shop", "reporter@shop/shop"));
    fixture.reject(1, "audit verify ~/log").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn auditor_sees_only_the_effects_within_their_scope() {
    let fixture = Fixture::start(0, FleetOptions::default()).await;
    for command in [
        "token create auditor --grant super-administrator@shop/shop --permission read --out ~/auditor",
        "store create merger",
        "secret copy shop/DB merger/merger_key",
        "token create ci --grant admin@shop/shop --grant admin@shop/merger",
        "consumer bind shop URL=merger/merger_key",
        "consumer bind shop URL=shop/DB --replace",
    ] {
        fixture.operate(command).await;
    }
    fixture.add_context("auditor").await;

    let log = fixture.run(0, &[], "cinnabar audit export; cinnabar audit list").await.stdout;
    assert!(log.contains("copy-secrets") && log.contains("admin@shop/shop") && !log.contains("merger"), "{log}");
    let replacement = log.lines().find(|line| line.contains(r#""binding":"URL""#)).unwrap();
    assert!(!replacement.contains(r#""stored""#), "{replacement}");
}

fn read_sequences(file: &Path) -> Vec<u64> {
    let log = fs::read_to_string(file).unwrap();
    log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["sequence"].as_u64().unwrap()).collect()
}

/// Makes a change, and waits until the follower's cursor has passed it.
async fn write_and_wait(fixture: &Fixture, store: &str) {
    fixture.operate(&format!("store create {store}")).await;
    let head = fixture.operate("audit list --limit 1").await["head"]["sequence"].as_u64();
    until("the cursor", async || {
        let cursor = fs::read_to_string(fixture.expand("~/cursor")).unwrap_or_default();
        if cursor.split(':').next().unwrap().parse().ok() >= head { Ok(()) } else { Err(cursor) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follow_writes_each_entry_once_across_crash_failover_and_rotation() {
    let mut fixture =
        Fixture { fleet: Fleet::start_with(3, 0, FleetOptions { direct: true, ..FleetOptions::default() }).await };
    fixture.operate("cluster ca export ~/ca.pem").await;
    fixture.operate("token create siem --grant super-administrator --permission read --out ~/siem").await;
    fixture.add_context("siem").await;
    let [log, rotated, cursor] = ["log", "log.1", "cursor"].map(|name| fixture.fleet.dir().join(name));
    let command = "audit export ~/log --follow --cursor-file ~/cursor";

    let follower = fixture.spawn(command, "");
    write_and_wait(&fixture, "first").await;
    assert!(fixture.reject(1, command).await.contains("another export"));
    let old_cursor = fs::read(&cursor).unwrap();
    write_and_wait(&fixture, "second").await;

    // A crash leaves an outdated cursor and half a line.
    follower.kill();
    fs::write(&cursor, old_cursor).unwrap();
    fs::write(&log, fs::read_to_string(&log).unwrap() + r#"{"line":"entry","seq"#).unwrap();
    let follower = fixture.spawn(command, "");
    write_and_wait(&fixture, "third").await;

    fs::rename(&log, &rotated).unwrap();
    fixture.fleet.kill("control-1");
    write_and_wait(&fixture, "fourth").await;
    write_and_wait(&fixture, "fifth").await;
    follower.kill();

    let sequences = [read_sequences(&rotated), read_sequences(&log)].concat();
    assert_eq!(sequences, Vec::from_iter(1..=sequences.len() as u64));
    assert!(fs::read_to_string(&log).unwrap().contains("fifth"));
}

#[tokio::test(flavor = "multi_thread")]
async fn follow_reconnects_after_its_first_ca_was_dropped() {
    let mut fixture = Fixture::start(0, FleetOptions::default()).await;
    fixture.write("root", &fixture.fleet.credentials().1);
    fixture.add_context("root").await;
    let follower = fixture.spawn("audit export ~/log --follow --cursor-file ~/cursor", "");

    for round in 0..3 {
        fixture.operate("cluster ca rotate --yes").await;
        fixture.until_output("cluster ca show", "\"behind\":[]").await;
        // The follower updates its context between two rounds.
        write_and_wait(&fixture, &format!("rotated-{round}")).await;
        write_and_wait(&fixture, &format!("updated-{round}")).await;
        fixture.operate("cluster ca finish --yes").await;
    }

    fixture.fleet.stop("control-1").await;
    fixture.fleet.start_node("control-1").await;
    write_and_wait(&fixture, "restarted").await;
    follower.kill();
}

#[tokio::test(flavor = "multi_thread")]
async fn follow_stops_rather_than_lose_or_overwrite_anything() {
    let fixture = Fixture::start(0, FleetOptions::default()).await;
    fixture.write("root", &fixture.fleet.credentials().1);
    fixture.add_context("root").await;

    // The reader of the pipe exits after one line, so the cursor must not advance.
    fixture.run(1, &[], "set -o pipefail; cinnabar audit export --follow --cursor-file ~/cursor | read line").await;
    assert!(!fixture.fleet.dir().join("cursor").exists());

    fixture.write("notes", "not an export");
    fixture.reject(1, "audit export ~/notes --follow --cursor-file ~/cursor").await;
    fixture.reject(2, "audit export --follow --cursor-file ~/notes").await;
    assert_eq!(fs::read_to_string(fixture.expand("~/notes")).unwrap(), "not an export");

    // After a restore, the log is shorter than the cursor, or has another entry there.
    let hash = text(&fixture.operate("audit list").await["head"], "hash");
    for sequence in [1, 1_000_000] {
        fixture.write("cursor", &format!("{sequence}:{hash}\r\n"));
        assert!(fixture.reject(1, "audit export --follow --cursor-file ~/cursor").await.contains("stopped at a gap"));
    }
}

/// Lists the actions that a search finds, newest first.
async fn search(fixture: &Fixture, filter: &str) -> String {
    let found = fixture.operate(&format!("audit list {filter}")).await;
    let done = found["entries"].as_array().unwrap().iter().filter(|entry| entry["outcome"] == "done");
    Vec::from_iter(done.map(|entry| text(entry, "action"))).join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn search_finds_who_got_access_even_under_deleted_names() {
    let fixture = Fixture::start(0, FleetOptions::default()).await;
    for command in [
        "store create other",
        "role grant bob deployer@shop",
        "role grant eve deployer@shop/other",
        "consumer grant create shop bob",
        "consumer token create shop",
        "secret delete shop/DB --yes",
        "secret create shop/DB",
    ] {
        fixture.pipe("two", command).await;
    }

    let history = "create-secrets delete-secrets create-consumer-token create-read-grant create-member create-app";
    let found = search(&fixture, "--store shop").await;
    assert!(found.starts_with(history), "{found}");
    assert_eq!(search(&fixture, "--secret shop/DB").await, "create-secrets delete-secrets create-app");

    fixture.operate("app delete shop --yes").await;
    let found = search(&fixture, "--store shop").await;
    assert!(found.starts_with(&format!("delete-app {history}")), "{found}");
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_auditor_sees_who_got_access_and_search_finds_replaced_keys() {
    let fixture = Fixture::start(0, FleetOptions::default()).await;
    for options in ["", " --replace"] {
        let keys = oidc::LocalIssuer::es256("same").unwrap().keys_json();
        fixture.pipe(&keys, &format!("issuer create idp --url https://idp.example --keys -{options}")).await;
    }
    assert_eq!(search(&fixture, "--store shop").await.matches("create-issuer").count(), 1);

    fixture.operate("token create auditor --grant auditor@shop/shop --out ~/auditor").await;
    fixture.operate("role grant bob deployer@shop/shop").await;
    fixture.add_context("auditor").await;
    let table = fixture.run(0, &[], "cinnabar audit list --store shop").await.stdout;
    assert!(table.contains("member bob: role deployer@shop/shop"), "{table}");
}

#[tokio::test(flavor = "multi_thread")]
async fn auditor_role_reads_the_log_and_nothing_else_does() {
    let fixture = Fixture::start(0, FleetOptions::default()).await;
    for role in ["reviewer", "auditor"] {
        fixture.operate(&format!("token create {role} --grant {role} --out ~/{role}")).await;
        fixture.add_context(role).await;
    }

    fixture.run(0, &[], "cinnabar -c auditor audit export ~/log && cinnabar audit verify ~/log").await;
    fixture.run(4, &[], "cinnabar -c auditor -a shop store create new").await;
    fixture.run(4, &[], "cinnabar -c reviewer audit list").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_reports_added_and_removed_fields() {
    let fixture = Fixture::start(0, FleetOptions::default()).await;
    fixture.operate("role grant ana admin@shop").await;
    fixture.operate("audit export ~/log").await;
    let log = fs::read_to_string(fixture.expand("~/log")).unwrap();
    assert!(!fixture.operate("audit verify ~/log").await["not_checked"].to_string().contains("field"));

    fixture
        .write("log", &log.replace(r#""action":"create-member""#, r#""action":"create-member","approved_by":"bob""#));
    assert!(fixture.operate("audit verify ~/log").await["not_checked"].to_string().contains("`approved_by`"));

    let line = log.lines().find(|line| line.contains("create-member")).unwrap();
    let mut stripped: Value = line.parse().unwrap();
    stripped.as_object_mut().unwrap().remove("changes").unwrap();
    fixture.write("log", &log.replace(line, &stripped.to_string()));
    fixture.reject(1, "audit verify ~/log").await;
}
