//! Rollouts whose applications use curl.

use std::{fs, process::Command};

use tests::{
    process::Fleet,
    support::{
        fleet::text,
        rollouts::{roll_out, start, until_read, until_rollout},
    },
};
use wire::v1::RolloutState;

/// Reports a failure of `DB` on behalf of `consumer`, and returns the HTTP status.
fn post_failure(fleet: &Fleet, consumer: &str) -> String {
    let url = format!(
        "http://edge/v1/accounts/{}/consumers/worker/{consumer}/secrets/DB?failure=login+refused",
        Fleet::ACCOUNT
    );

    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--request",
        "POST",
        "--output",
        "/dev/null",
        "--write-out",
        "%{http_code}",
        "--unix-socket",
    ]);
    String::from_utf8(curl.arg(fleet.socket("edge-1")).arg(url).output().unwrap().stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn reported_application_failure_triggers_a_rollback() {
    let mut fleet = start(1).await;
    let socket = text(&fleet.socket("edge-1"));
    let exec = |script| {
        ["exec", "worker/web", "--edge", socket.as_str(), "--on-change", "restart", "--", "/bin/sh", "-c", script]
    };
    fleet.cli.ok(&["consumer", "create", "worker/idle"]).await;
    fleet.cli.ok(&["consumer", "bind", "worker/idle", "DB=default/DB"]).await;

    // The command falls back to the old value while its edge is disconnected. The failure report arrives afterwards.
    roll_out(&fleet, "first", "canary=true", "1h").await;
    until_read(&fleet, "edge-1", "first").await;
    fleet.kill("relay");
    assert_eq!(fleet.cli.ok(&exec("echo $DB; [ $DB = old ] || exit 3")).await.stdout, "first\nold\n");
    fleet.start_node("relay").await;
    until_rollout(&fleet, RolloutState::Failed, 1, "exited with code 3").await;
    until_read(&fleet, "edge-1", "old").await;
    assert_eq!(fleet.cli.expect(3, &exec("echo $DB; exit 3")).await.stdout, "old\n");

    roll_out(&fleet, "second", "canary=true", "1h").await;
    until_read(&fleet, "edge-1", "second").await;
    let plan = fleet.dir().join("render.toml");
    let file = format!("[[file]]\npath = {:?}\nsecret = 'DB'\non_change = ['/bin/false']\n", fleet.dir().join("db"));
    fs::write(&plan, format!("consumer = 'worker/web'\nedge = {socket:?}\n{file}")).unwrap();
    fleet.cli.expect(1, &["render", &text(&plan)]).await;
    until_rollout(&fleet, RolloutState::Failed, 1, "/bin/false failed").await;

    roll_out(&fleet, "third", "canary=true", "1h").await;
    until_read(&fleet, "edge-1", "third").await;
    assert_eq!([post_failure(&fleet, "idle"), post_failure(&fleet, "web")], ["409", "204"]);
    until_rollout(&fleet, RolloutState::Failed, 1, "login refused").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn undeliverable_candidate_fails_the_rollout() {
    let fleet = start(1).await;
    let socket = text(&fleet.socket("edge-1"));

    roll_out(&fleet, "bin\0ary", "canary=true", "1h").await;
    until_read(&fleet, "edge-1", "bin\0ary").await;
    let run =
        fleet.cli.ok(&["exec", "worker/web", "--edge", &socket, "--", "/bin/sh", "-c", "printf %s \"$DB\""]).await;
    assert!(run.stdout == "old" && run.stderr.contains("DB keeps its old value"), "{run:?}");
    until_rollout(&fleet, RolloutState::Failed, 1, "cannot pass the value").await;

    // A failure caused by another secret does not count against the candidate, so the rollout fails only when the
    // application reports a failure.
    fleet.operator().create_bound("BINARY", b"\0").await;
    roll_out(&fleet, "innocent", "canary=true", "1h").await;
    until_read(&fleet, "edge-1", "innocent").await;
    fleet.cli.expect(2, &["exec", "worker/web", "--edge", &socket, "--only", "DB,BINARY", "--", "/bin/true"]).await;
    assert_eq!(post_failure(&fleet, "web"), "204");
    until_rollout(&fleet, RolloutState::Failed, 1, "login refused").await;

    // Files that share an `on_change` command are replaced together, so one unbound secret also blocks the candidate.
    roll_out(&fleet, "cannot update", "canary=true", "1h").await;
    until_read(&fleet, "edge-1", "cannot update").await;
    let plan = fleet.dir().join("render.toml");
    let files = ["DB", "UNBOUND"].map(|name| {
        format!("[[file]]\npath = {:?}\nsecret = '{name}'\non_change = ['/bin/true']\n", fleet.dir().join(name))
    });
    fs::write(&plan, format!("consumer = 'worker/web'\nedge = {socket:?}\n{}", files.concat())).unwrap();
    assert_ne!(fleet.cli.pipe(b"", &["render", &text(&plan)]).await.code, 0);
    until_rollout(&fleet, RolloutState::Failed, 1, "cannot write the files").await;
}
