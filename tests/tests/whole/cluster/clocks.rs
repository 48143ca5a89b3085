//! Clusters whose wall clocks jump.

use std::fs;

use tests::{
    process::{Fleet, FleetOptions, WallClock, until},
    support::{
        clocks::{DAY, start},
        fleet::{text, until_diagnosed, until_healthy, until_not_ready, until_served_fresh},
        stalls::until_denied,
    },
};
use wire::ErrorKind;

async fn until_ok(fleet: &Fleet, stdin: &[u8], arguments: &[&str]) {
    until(&arguments.join(" "), async || match fleet.cli.pipe(stdin, arguments).await {
        run if run.code == 0 => Ok(()),
        run => Err(run.stderr),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resetting_cluster_time_undoes_a_clock_jump() {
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
        fleet.cli.try_run(&["secret", "edit", "default/DB", "--comment", "ahead"]).await;
        let entries = fleet.cli.try_run(&["audit", "list", "--since", &next_month]).await;
        entries.stdout.find("change-secret").ok_or(entries.stderr)
    })
    .await;
    until_ok(&fleet, b"two", &["secret", "set", "default/DB"]).await;
    until_served_fresh(&fleet, "edge-1", b"two").await;

    // The clocks are corrected, but cluster time stays a year ahead.
    clock.set_ahead(0);
    until_ok(&fleet, b"three", &["secret", "set", "default/DB"]).await;
    until_diagnosed(&fleet, &[("time_ahead", "")]).await;
    let server = fleet.server("control-1");
    until("/readyz to name the fix", async || {
        server.health("/readyz").unwrap().1.find("cluster reset-time").ok_or_else(String::new)
    })
    .await;

    // This token counts as expired, because cluster time is still a year ahead.
    fs::write(&contexts, as_ana).unwrap();
    assert!(fleet.cli.try_run(&["store", "list"]).await.stderr.contains("cluster reset-time"));
    until_ok(&fleet, b"", &["cluster", "reset-time"]).await;
    until_healthy(&fleet).await;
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
async fn expired_edge_denies_lookups_after_its_clock_steps_back() {
    let (_dir, clock, mut fleet) = start(&[]).await;
    until_served_fresh(&fleet, "edge-1", b"one").await;
    for node in ["edge-1", "relay-1", "control-1"] {
        fleet.stop(node).await;
    }

    // Both times are past the default `edge_offline_max` of seven days.
    for ahead in [8 * DAY, 8 * DAY - 3_600] {
        clock.set_ahead(ahead);
        fleet.launch("edge-1");
        until_denied(&fleet, "edge-1", "DB", ErrorKind::TooStale).await;
        fleet.stop("edge-1").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn control_node_with_a_fast_clock_accepts_unexpired_tokens_in_lookups() {
    let control = "[lookups]\nunix = { path = \"{socket}\" }\n".to_owned();
    let mut fleet = Fleet::start_with(3, 0, FleetOptions { control, ..FleetOptions::default() }).await;
    fleet.operator().create_bound("DB", b"one").await;
    let token = text(&fleet.dir().join("token"));
    fleet.cli.ok(&["consumer", "token", "create", "worker/web", "--expires-in", "30m", "--out", &token]).await;

    let clock = WallClock::new(fleet.dir(), "control-3");
    fleet.set_environment(&clock.environment().each_ref().map(|(name, value)| (*name, value.as_str())));
    fleet.stop("control-3").await;
    fleet.start_node("control-3").await;
    clock.set_ahead(3600);
    until_diagnosed(&fleet, &[("clock_wrong", "control-3")]).await;

    let socket = text(&fleet.socket("control-3"));
    let get = ["get", "worker/web", "DB", "--edge", &socket, "--token-file", &token];
    until_ok(&fleet, b"", &get).await;

    // With one peer left, the node cannot tell whose clock is wrong, and becomes ready again.
    until_not_ready(&mut fleet, "control-3", "ahead of the clocks").await;
    fleet.stop("control-2").await;
    until("control-3 to be ready", async || match fleet.server("control-3").health("/readyz") {
        Ok((200, _)) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    until_ok(&fleet, b"", &get).await;
}
