//! A reader that is broken or outdated shows in `doctor` and `app show`, without any rollout.

use std::{fs, time::Duration};

use runtime::RealClock;
use seams::Clock;
use serde_json::Value;
use tests::{
    process::{Server, until},
    support::{
        apps::{AppCluster, EDGE, SharedCluster, assert_contains},
        holders::configure_rotator,
    },
};

use super::until_logs;

const SUPERVISED: &str = "--on-change restart --spread 1ms";

/// Starts `render --watch` for the app `shop`, with one file that has these settings.
pub(super) fn start_render(cluster: &AppCluster, settings: &str) -> Server {
    let dir = &cluster.dir;
    let socket = cluster.fleet.socket(EDGE);
    let token = cluster.token_file("shop");
    let plan = format!(
        "consumer = 'shop'\nedge = {socket:?}\ntoken_file = {token:?}\nfolder = {dir:?}\n[[file]]\npath = 'out'\n{settings}\n"
    );

    let file = dir.join("render.toml");
    fs::write(&file, plan).unwrap();
    let arguments = ["render", file.to_str().unwrap(), "--watch"];
    Server::start("render", &arguments, &[("PATH", "/usr/bin:/bin")], &dir.join("render.out"), None)
}

async fn until_failing(cluster: &AppCluster, problem: &str) {
    cluster.until_prints("app show shop", problem).await;
    cluster.until_prints("--format json doctor", &format!("worker/shop on edge-1 {problem}")).await;
}

async fn until_working(cluster: &AppCluster) {
    until("the problem to clear", async || {
        let failing = cluster.json("app show shop").await["failing"].clone();
        if failing == Value::Array(Vec::new()) { Ok(()) } else { Err(failing.to_string()) }
    })
    .await;
    assert!(!cluster.pipe("", "--format json doctor").await.stdout.contains("reader_failing"));
}

#[tokio::test(flavor = "multi_thread")]
async fn check_that_a_rotation_breaks_is_reported_and_keeps_the_old_value() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "DB=one\n", "").await;
    let check = cluster.dir.join("check.sh");
    let passed = cluster.dir.join("passed");
    fs::write(&check, format!("[ \"$DB\" = one ] && : >{passed:?} || {{ echo no such table >&2; exit 1; }}")).unwrap();

    // The options are split at spaces, and the shell expands this to one.
    let options = format!("{SUPERVISED} --check .${{IFS}}{}", check.display());
    let program = cluster.start_program("shop", &options, "exec sleep 600");
    until("the check to pass", async || fs::metadata(&passed).map_err(|error| error.to_string())).await;

    let rotate =
        format!("rotator run --once --config {}", configure_rotator(&cluster, &["shop/DB"], "{password}").display());
    cluster.ok("rotator enable shop/DB --every 30d --overlap 1s").await;
    cluster.ok("secret rotate shop/DB").await;
    cluster.ok(&rotate).await;

    // A rotator that runs before the check has had its time must keep the value too.
    until_logs(&program, "new values (DB)").await;
    until("the check to fail", async || {
        cluster.ok(&rotate).await;
        let listed = cluster.ok("rotator list").await;
        assert_contains(&listed, &["original-value"]);
        if listed.contains("worker/shop on edge-1 (fails its health check)") { Ok(()) } else { Err(listed) }
    })
    .await;
    until_failing(&cluster, "fails its health check").await;
    assert_contains(&program.log(), &["passed with the old values, but fails with the new ones"]);
    assert_eq!(program.log().matches("no such table").count(), 1);

    cluster.ok("secret rollback shop/DB 1 --wait").await;
    until_logs(&program, "the health check passes again").await;
    until_working(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_that_crashes_on_a_rotated_value_keeps_the_old_one_across_its_restarts() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "DB=one\n", "").await;
    let script = r#"[ "$DB" = one ] || exit 1; echo "start $DB"; exec sleep 600"#;
    let mut program = cluster.start_program("shop", SUPERVISED, script);
    until_logs(&program, "start one").await;

    let rotate =
        format!("rotator run --once --config {}", configure_rotator(&cluster, &["shop/DB"], "{password}").display());
    cluster.ok("rotator enable shop/DB --every 30d --overlap 1s").await;
    cluster.ok("secret rotate shop/DB").await;
    cluster.ok(&rotate).await;
    program.until_exit().await;
    until_failing(&cluster, "exits with an error after it starts").await;

    // An instance that starts with the bad value knows that it is broken from its check.
    cluster.start_program("shop", &format!("{SUPERVISED} --check false"), script).until_exit().await;
    until("the overlap to end", async || {
        cluster.ok(&rotate).await;
        let listed = cluster.ok("rotator list").await;
        assert_contains(&listed, &["original-value", "worker/shop on edge-1 (exits with an error"]);
        if listed.contains("the overlap") || listed.contains("next check") { Err(listed) } else { Ok(()) }
    })
    .await;

    cluster.ok("secret rollback shop/DB 1 --wait").await;
    let _program = cluster.start_program("shop", SUPERVISED, script);
    until_working(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_on_a_new_value_is_reported_to_an_edge_that_stalls() {
    let mut cluster = AppCluster::start().await;
    cluster.create_app("shop", "DB=one\n", "").await;
    let crash = cluster.dir.join("crash");
    let script = format!(r#"echo "start $DB"; until [ -e {crash:?} ]; do sleep 0.05; done; exit 1"#);
    let mut program = cluster.start_program("shop", SUPERVISED, &script);
    until_logs(&program, "start one").await;
    cluster.expect(0, "two", "secret set shop/DB").await;
    until_logs(&program, "start two").await;

    // The stall is longer than a report without a problem waits.
    cluster.fleet.freeze(EDGE);
    fs::write(crash, "").unwrap();
    RealClock::new().sleep(Duration::from_secs(2)).await;
    cluster.fleet.thaw(EDGE);

    program.until_exit().await;
    until_failing(&cluster, "exits with an error after it starts").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_that_cannot_run_says_so_once() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "DB=one\n", "").await;
    let program = cluster.start_program("shop", &format!("{SUPERVISED} --check curlx"), "exec sleep 600");

    until_failing(&cluster, "fails its health check").await;
    assert_contains(&program.log(), &["has never passed"]);
    assert_eq!(program.log().matches("curlx").count(), 1, "{}", program.log());

    // An app of the same name in another account has none of its instances.
    cluster.ok("account create other").await;
    cluster.fleet.cli.pipe(b"DB=one\n", &["-a", "other", "app", "create", "shop", "--from", "-"]).await;
    let other = cluster.fleet.cli.ok(&["-a", "other", "--format", "json", "app", "show", "shop"]).await.json();
    assert_eq!((&other["failing"], &other["outdated"]), (&Value::Array(Vec::new()), &Value::Array(Vec::new())));
}

#[tokio::test(flavor = "multi_thread")]
async fn render_reports_a_failing_check_command_and_file() {
    let cluster = AppCluster::start().await;
    cluster.create_app("shop", "DB=good\n", "").await;
    let file = cluster.dir.join("out");
    let settings = format!(
        "secret = 'DB'\non_change = ['grep', '-qv', 'unloadable', {file:?}]\ncheck = ['grep', '-q', 'good', {file:?}]\n\
         on_change_timeout = '3s'"
    );
    let _render = start_render(&cluster, &settings);
    cluster.until_prints("secret usage shop/DB --holders", "render").await;

    for (value, problem) in [("bad", "fails its health check"), ("unloadable", "cannot reload")] {
        cluster.expect(0, value, "secret set shop/DB --wait").await;
        until_failing(&cluster, problem).await;
    }
    cluster.expect(0, "good again", "secret set shop/DB --wait").await;
    until_working(&cluster).await;

    cluster.ok("secret delete shop/DB --yes --wait").await;
    until_failing(&cluster, "cannot write a file").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn added_variable_outdates_an_instance_that_takes_all() {
    let cluster = SharedCluster::join().await;
    cluster.create_store("shared", "COMMON=one\n").await;
    let script = r#"echo "start [$FLAG]"; exec sleep 600"#;
    let mut programs = Vec::new();
    for (app, options) in [("picky", "--only DB"), ("plain", ""), ("kept", SUPERVISED)] {
        cluster.create_app(app, "DB=one\n", "").await;
        cluster.expect(0, "a\0b", &format!("secret create {app}/BINARY --raw")).await;
        cluster.ok(&format!("consumer bind {app} --store shared --wait")).await;

        programs.push(cluster.start_program(app, options, script));
        cluster.until_prints(&format!("secret usage {app}/DB --holders"), "pid=").await;
        cluster.until_prints(&format!("app show {app}"), "No instance is known to hold an old value").await;
    }

    cluster.expect(0, "on", "secret create shared/FLAG --wait").await;
    for app in ["plain", "kept"] {
        cluster.until_prints(&format!("app show {app}"), "nothing (added since)").await;
        let outdated = cluster.json(&format!("app show {app}")).await["outdated"].clone();
        assert_eq!((outdated.as_array().unwrap().len(), &outdated[0]["variable"]), (1, &"FLAG".into()), "{outdated}");
    }
    assert_eq!(cluster.json("app show picky").await["outdated"], Value::Array(Vec::new()));
    assert!(programs.iter().all(|program| !program.log().contains("start [on]")));
}

#[tokio::test(flavor = "multi_thread")]
async fn all_changes_restarts_for_added_and_removed_variables_that_can_be_passed() {
    let cluster = SharedCluster::join().await;
    cluster.create_app("shop", "DB=one\n", "").await;
    let script = r#"echo "start [$DB $FLAG]"; exec sleep 600"#;
    let program = cluster.start_program("shop", &format!("{SUPERVISED} --all-changes"), script);
    until_logs(&program, "start [one ]").await;

    cluster.expect(0, "a\0b", "secret create shop/BINARY --raw --wait").await;
    until_logs(&program, "cannot be passed; restart cancelled").await;
    cluster.expect(0, "on", "secret create shop/FLAG --wait").await;
    until_logs(&program, "start [one on]").await;
    cluster.ok("secret delete shop/DB --yes --wait").await;
    until_logs(&program, "start [ on]").await;

    let log = program.log();
    assert_eq!((log.matches("start [").count(), log.matches("restart cancelled").count()), (3, 1), "{log}");
}
