//! Clusters whose wall clocks all jump together.

use std::{fs, process::Command};

use runtime::tls::{ClientTls, Expect};
use tempfile::TempDir;
use tests::process::{Extra, Fleet, Tier, WallClock, run, until};
use wire::internal::{ReadsReport, reads_client::ReadsClient};

use super::support::{text, until_diagnosed, until_no_fault, until_served_fresh};

const DAY: i64 = 86_400;

/// Starts control nodes, a relay and an edge behind it. They and the commands share one clock.
async fn start(voters: &[String]) -> (TempDir, WallClock, Fleet) {
    let dir = TempDir::new().unwrap();
    let clock = WallClock::new(dir.path(), "all");
    let variables = clock.environment();
    let environment = variables.each_ref().map(|(name, value)| (*name, value.as_str()));
    let mut fleet = Fleet::bootstrapped(Extra { direct: true, ..Extra::default() }, &environment, false).await;
    fleet.cli.set_environment(&environment);
    fleet.add_all(voters, &[]).await;
    fleet.operator().found().await;
    fleet.operator().create_bound("DB", b"one").await;
    fleet.add_to_tree("relay-1", Tier::Relay, &[]).await;
    fleet.add_to_tree("edge-1", Tier::Edge, &["relay-1"]).await;
    (dir, clock, fleet)
}

async fn until_ok(fleet: &Fleet, stdin: &[u8], arguments: &[&str]) {
    until(&arguments.join(" "), async || match fleet.cli.pipe(stdin, arguments).await {
        run if run.code == 0 => Ok(()),
        run => Err(run.stderr),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clocks_that_were_a_year_ahead_need_one_command_and_lose_no_write() {
    let (_dir, clock, mut fleet) = start(&["control-2".into(), "control-3".into()]).await;
    let ana = fleet
        .cli
        .ok(&["--format", "json", "token", "create", "ana", "--grant", "super-administrator", "--expires-in", "90d"])
        .await
        .json();
    let contexts = fleet.dir().join("cli/contexts.toml");
    let as_ana = fs::read_to_string(&contexts).unwrap().replace(&fleet.credentials().1, ana["token"].as_str().unwrap());

    clock.set_ahead(365 * DAY);
    let next_month = runtime::date(runtime::RealClock::wall_millis() + 30 * 86_400_000);
    until("the voters to agree on the wrong time", async || {
        fleet.cli.quiet(&["secret", "edit", "default/DB", "--comment", "ahead"]).await;
        let entries = fleet.cli.quiet(&["audit", "list", "--since", &next_month]).await;
        entries.stdout.find("change-secret").ok_or(entries.stderr)
    })
    .await;
    until_ok(&fleet, b"two", &["secret", "set", "default/DB"]).await;
    until_served_fresh(&fleet, "edge-1", b"two").await;
    clock.set_ahead(0);
    until_ok(&fleet, b"three", &["secret", "set", "default/DB"]).await;
    until_diagnosed(&fleet, &[("time_ahead", "")]).await;
    let server = fleet.server("control-1");
    until("/readyz to name the fix", async || {
        server.health("/readyz").unwrap().1.find("cluster reset-time").ok_or_else(String::new)
    })
    .await;

    // Cluster time has expired this token.
    fs::write(&contexts, as_ana).unwrap();
    assert!(fleet.cli.quiet(&["store", "list"]).await.stderr.contains("cluster reset-time"));
    until_ok(&fleet, b"", &["cluster", "reset-time"]).await;
    until_no_fault(&fleet).await;
    assert_eq!(fleet.cli.ok(&["--format", "json", "cluster", "reset-time"]).await.json()["moved_ms"], 0);
    fleet.cli.ok(&["key", "rotate", "kek"]).await;
    until_served_fresh(&fleet, "edge-1", b"three").await;
    let soon = runtime::date(seams::Clock::wall(&runtime::RealClock::new()).get() + 60_000);
    let entries = fleet.cli.ok(&["audit", "list", "--before", &soon]).await.stdout;
    assert!(entries.contains("reset-time") && !entries.contains("set-value"), "{entries}");
    fleet.kill("edge-1");
    fleet.start_node("edge-1").await;
    until_served_fresh(&fleet, "edge-1", b"three").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn six_days_without_the_control_plane_https_and_the_relay_still_serve() {
    let (_dir, clock, mut fleet) = start(&[]).await;
    let made = fleet.cli.ok(&["--format", "json", "consumer", "token", "create", "worker/web", "--wait"]).await.json();
    let header = format!("Authorization: Bearer {}", made["token"].as_str().unwrap());
    let identity = fleet.data("edge-1").join("identity");

    // An upgraded edge has no serving certificate yet.
    fleet.stop("edge-1").await;
    fs::remove_file(identity.join("node.pem.serving")).unwrap();
    let before = fs::read(identity.join("node.pem")).unwrap();
    fleet.start_node("edge-1").await;
    until("a renewal", async || {
        (fs::read(identity.join("node.pem")).unwrap() != before).then_some(()).ok_or_else(String::new)
    })
    .await;

    // It is no credential for calls.
    let files = runtime::config::TlsFiles {
        cert: identity.join("node.pem.serving"),
        key: identity.join("node.key"),
        ca: identity.join("ca.pem"),
    };
    let channel = ClientTls::load(&files, Expect::Host { cluster: None })
        .unwrap()
        .channel(&fleet.endpoints()[0].parse().unwrap());
    assert_eq!(
        ReadsClient::new(channel).report(ReadsReport::default()).await.unwrap_err().code(),
        tonic::Code::Unauthenticated
    );

    fleet.kill("control-1");
    fleet.kill("edge-1");
    clock.set_ahead(6 * DAY);
    for part in ["feed", "table"] {
        fs::remove_dir_all(fleet.data("edge-1").join(part)).unwrap();
    }
    fleet.start_node("edge-1").await;
    let mut curl = Command::new("curl");
    curl.args([
        "-sS",
        "--noproxy",
        "*",
        "-H",
        "@-",
        "--cacert",
        &text(&files.ca),
        &format!("https://{}/v1/secrets/DB", fleet.address("edge-1")),
    ]);
    let read = run(curl.envs(clock.environment()), "curl", header.as_bytes(), fleet.dir()).await;
    assert_eq!(read.stdout, "one", "{read:?}");

    clock.set_ahead(9 * DAY);
    assert!(run(&mut curl, "curl", header.as_bytes(), fleet.dir()).await.stderr.contains("expired"));
}
