//! A rolling upgrade under load, from the binary of the last release to this build, with a rollback on the way. At the
//! end the feature level is raised.

mod programs;

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use state::{FEATURE_LEVEL_MAX, FEATURE_LEVEL_MIN};
use tests::{
    clients::Rest,
    process::{Fleet, FleetOptions, Operator, Readers, Role, Tier, Writers, binary, until},
    support::fleet::{
        client_without_retries, log, other_controls, text, until_diagnosed, until_healthy, verify_workload,
    },
};
use tokio::task::JoinHandle;
use wire::v1;

use super::manual::Drill;

const NEWEST: u32 = FEATURE_LEVEL_MAX.get();
const RELEASED: u32 = FEATURE_LEVEL_MIN.get();

/// Writes between two steps.
const WRITES: usize = 20;

/// A client with the default retry settings. It must see no failures.
struct RetryingClient {
    writes: Arc<AtomicU64>,
    stopping: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl RetryingClient {
    async fn start(operator: Operator) -> Self {
        operator.create_bound("PATIENT", b"first").await;
        let writes = Arc::new(AtomicU64::new(0));
        let stopping = Arc::new(AtomicBool::new(false));

        let counted = writes.clone();
        let should_stop = stopping.clone();
        let task = tokio::spawn(async move {
            while !should_stop.load(Ordering::Relaxed) {
                let count = counted.load(Ordering::Relaxed);
                let set = operator.try_set("PATIENT", count.to_string().as_bytes()).await;
                let (version, _) = set.unwrap_or_else(|error| panic!("write {count} failed: {error}: {}", error.error));
                assert_eq!(version, count + 2, "each write is one version");

                let show = v1::ShowSecretRequest { secret: Some(operator.secret("PATIENT")) };
                let shown = operator.client.show_secret(show).await;
                let shown = shown.unwrap_or_else(|error| panic!("read {count} failed: {error}: {}", error.error));
                assert_eq!(shown.current_version, version, "a read at any node sees the preceding write");
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
        Self { writes, stopping, task }
    }

    async fn stop(self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.task.await.expect("no request of the retrying client failed");
        assert!(self.writes.load(Ordering::Relaxed) > 0);
    }
}

/// The feature level of a node, as the cluster knows it.
async fn reported_level(fleet: &Fleet, name: &str) -> Option<u64> {
    let level = fleet.cli.ok(&["--format", "json", "cluster", "level"]).await.json();
    level["nodes"].as_array()?.iter().find(|node| node["node"] == name)?["feature_level"].as_u64()
}

fn find_release() -> std::path::PathBuf {
    std::env::var_os("CINNABAR_RELEASE_BINARY")
        .expect("CINNABAR_RELEASE_BINARY is set, as by `scripts/test --full upgrade`")
        .into()
}

/// A voter that has lost data recovers it from a leader that still runs the previous release.
#[tokio::test(flavor = "multi_thread")]
async fn heavy_voter_repair_works_across_mixed_releases() {
    let mut fleet =
        Fleet::start_with(3, 1, FleetOptions { release: Some(find_release()), ..FleetOptions::default() }).await;
    fleet.operator().create_bound("DB", b"one").await;
    fleet.use_current_build();

    // The node first loses its data before this build has ever run on it.
    let node = "control-2";
    for repairs in 1..=2 {
        fleet.stop(node).await;
        std::fs::remove_dir_all(fleet.data(node).join("raft")).unwrap();
        fleet.start_node(node).await;
        until_healthy(&fleet).await;
        assert_eq!(log(&fleet, node).matches("this node has repaired itself").count(), repairs);
    }

    fleet.kill("control-1");
    assert_eq!(fleet.operator().set("DB", b"two").await.0, 2);
}

/// Restarts a node with the fleet's current program, while the other edges serve readers.
async fn restart(fleet: &mut Fleet, name: &str, level: u32) {
    let others: Vec<_> = fleet.readers().into_iter().filter(|(edge, _)| edge != name).collect();
    let readers = Readers::start(others);
    restart_without_readers(fleet, name, level).await;
    assert!(readers.finish().await > 0);
}

async fn restart_without_readers(fleet: &mut Fleet, name: &str, level: u32) {
    let was_leader = fleet.leader().await == name;
    fleet.stop(name).await;
    if was_leader {
        assert_ne!(fleet.leader().await, name, "a leader that is stopped hands over");
    }
    fleet.start_node(name).await;

    until(&format!("{name} to be known to support level {level}"), async || match reported_level(fleet, name).await {
        Some(reported) if reported == u64::from(level) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// Lists the followers, then the leader, then the edges.
async fn list_in_upgrade_order(fleet: &Fleet) -> Vec<String> {
    let leader = fleet.leader().await;
    let mut order = other_controls(fleet, &leader);
    order.push(leader);
    order.extend(fleet.names(Role::Edge));
    order
}

/// Runs everyday commands with both CLIs. Today's must always work. The released one writes through a call that an
/// upgraded node lacks: it then has to say so, and change nothing.
async fn use_both_clis(fleet: &Fleet, name: &str) {
    let current = fleet.cli_of(&binary());
    let released = fleet.cli_of(&find_release());
    let secret = format!("default/{name}");

    for (command, value) in [("create", "one"), ("set", "two")] {
        let run = current.pipe(value.as_bytes(), &["secret", command, &secret]).await;
        assert_eq!(run.code, 0, "{run:?}");
    }

    let written = released.pipe(b"three", &["secret", "set", &secret]).await;
    assert!(written.code == 0 || written.stderr.contains("upgrade"), "{written:?}");
    let current_version = if written.code == 0 { 3 } else { 2 };

    let stale = current.pipe(b"stale", &["secret", "set", &secret, "--cas", &format!("{:032}", 1)]).await;
    assert_eq!(stale.code, 5, "{stale:?}");

    for cli in [&current, &released] {
        let shown = cli.ok(&["secret", "show", &secret, "--format", "json"]).await.json();
        assert_eq!(shown["version"], current_version, "{shown}");
        cli.ok(&["status"]).await;
    }
    current.ok(&["secret", "delete", &secret, "--yes"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_upgrade_and_rollback_under_load_lose_nothing() {
    let release = find_release();
    let extra = FleetOptions { held_sockets: true, release: Some(release.clone()), ..FleetOptions::default() };
    let mut fleet = Fleet::start_with(3, 2, extra).await;

    let mut writers = Writers::start((0..2).map(|_| fleet.operator()).collect()).await;
    fleet.operator().until_live(writers.bound()).await;
    let retrying_client = RetryingClient::start(fleet.operator()).await;

    let drill = Drill::begin_reconnecting("Upgrade", &fleet, &writers);
    fleet.cli.ok(&["backup", "save", &text(&fleet.dir().join("before.cbsnap"))]).await;

    for (round, level) in [NEWEST, RELEASED, NEWEST].into_iter().enumerate() {
        if level == NEWEST {
            fleet.use_current_build();
        } else {
            fleet.use_release(&release);
        }

        for (step, name) in list_in_upgrade_order(&fleet).await.iter().enumerate() {
            writers.until_acknowledged(WRITES).await;
            use_both_clis(&fleet, &format!("STEP_{round}_{step}")).await;
            if level == NEWEST {
                let rejected = fleet.cli.try_run(&["cluster", "level", "raise", "--yes"]).await;
                assert!(rejected.code != 0 && rejected.stderr.contains(&format!("up to {RELEASED}")), "{rejected:?}");
            }
            restart(&mut fleet, name, level).await;
        }
    }

    until_diagnosed(&fleet, &[("level_not_raised", "")]).await;
    let readers = Readers::start(fleet.readers());
    fleet.cli.ok(&["cluster", "level", "raise", "--yes"]).await;
    use_both_clis(&fleet, "RAISED").await;
    for control in fleet.names(Role::Control) {
        until(&format!("the newest level at {control}"), async || {
            let status = client_without_retries(&fleet, &control, None)
                .status(v1::ShowStatusRequest {})
                .await
                .map_err(|error| error.error.to_string())?;
            if status.feature_level == NEWEST { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
    }

    writers.until_acknowledged(WRITES).await;
    drill.finish(&fleet, &mut writers).await;
    retrying_client.stop().await;
    verify_workload(&fleet, writers, readers).await;

    until_healthy(&fleet).await;
    for node in fleet.names(Role::Control) {
        let log = log(&fleet, &node);
        assert!(!log.contains("has lost data") && !log.contains("different state"), "a false alert at {node}:\n{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_stopped_edge_does_not_block_the_raise_and_is_named_by_doctor() {
    let release = find_release();
    let mut fleet =
        Fleet::start_with(1, 1, FleetOptions { release: Some(release.clone()), ..FleetOptions::default() }).await;
    fleet.use_current_build();
    fleet.stop("control-1").await;
    fleet.start_node("control-1").await;
    fleet.operator().create_bound("DB", b"one").await;
    fleet.cli.ok(&["secret", "edit", "default/DB", "--comment", "arrived", "--wait"]).await;

    fleet.stop("edge-1").await;
    let raised = fleet.cli.ok(&["cluster", "level", "raise", "--yes"]).await;
    assert!(raised.stderr.contains("no changes until you upgrade them: edge-1"), "{raised:?}");

    fleet.use_release(&release);
    fleet.launch("edge-1");
    fleet.until_health("edge-1", "/livez", 200).await;
    fleet.use_current_build();
    until_diagnosed(&fleet, &[("node_too_old", "edge-1")]).await;

    fleet.stop("edge-1").await;
    fleet.start_node("edge-1").await;
    until_healthy(&fleet).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_edge_of_a_stopped_relay_blocks_the_raise() {
    let mut fleet =
        Fleet::start_with(1, 0, FleetOptions { release: Some(find_release()), ..FleetOptions::default() }).await;
    fleet.add_to_tree("relay-1", Tier::Relay, &[]).await;
    fleet.add_to_tree("edge-1", Tier::Edge, &["relay-1"]).await;
    fleet.use_current_build();
    for name in ["control-1", "relay-1"] {
        fleet.stop(name).await;
        fleet.start_node(name).await;
    }
    fleet.operator().create_bound("DB", b"one").await;
    fleet.cli.ok(&["secret", "edit", "default/DB", "--comment", "arrived", "--wait"]).await;

    fleet.stop("relay-1").await;
    let rejected = fleet.cli.try_run(&["cluster", "level", "raise", "--yes"]).await;
    assert!(rejected.code != 0 && rejected.stderr.contains("edge edge-1 supports"), "{rejected:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_retry_at_the_other_release_gets_the_first_response() {
    let mut fleet =
        Fleet::start_with(3, 0, FleetOptions { release: Some(find_release()), ..FleetOptions::default() }).await;
    fleet.use_current_build();
    restart_without_readers(&mut fleet, "control-2", NEWEST).await;

    let put = |value: &str, must_not_exist| v1::WriteSecretsRequest {
        put: vec![v1::SecretPut { name: "A".into(), value: value.into(), must_not_exist, ..Default::default() }],
        ..Default::default()
    };
    let delete = vec![v1::SecretDeletion { name: "A".into(), ..Default::default() }];
    let writes = [put("one", true), put("two", false), v1::WriteSecretsRequest { delete, ..Default::default() }];

    let orders = [["control-2", "control-1"], ["control-1", "control-2"]];
    let attempts = orders.iter().flat_map(|order| writes.iter().map(move |write| (order, write)));
    for (number, (order, write)) in attempts.enumerate() {
        let mut receipts = Vec::new();
        for node in order {
            let operator = fleet.operator_at(&[node]);
            let v1::SecretRef { account, store, .. } = operator.secret("A");
            let store = Some(v1::StoreRef { account, store });
            let request = v1::WriteSecretsRequest { store, request_id: format!("{number:032}"), ..write.clone() };
            receipts.push(operator.client.write_secrets(request).await.unwrap().receipt);
        }
        assert_eq!(receipts[0], receipts[1], "write {number}");
    }

    let (ca, token) = fleet.credentials();
    let account = fleet.operator().secret("A").account;
    let secrets = format!("/client/v4/accounts/{account}/secrets_store/stores/default/secrets");
    let requests = [
        ("POST", "", r#"[{"name": "A", "value": "one", "scopes": ["workers"], "comment": "first"}]"#),
        ("PATCH", "/A", r#"{"value": "two", "expect_version": 1, "comment": "second", "scopes": [], "now": true}"#),
        (
            "PATCH",
            "/A",
            r#"{"comment": "third", "scopes": null, "rotate_every_ms": 86400000, "expires": "2099-01-01"}"#,
        ),
        ("DELETE", "/A?force=true", ""),
    ];
    let attempts = orders.iter().flat_map(|order| requests.iter().map(move |request| (order, request)));
    for (number, (order, (method, path, body))) in attempts.enumerate() {
        let key = format!("key-{number}");
        let mut versions = Vec::new();
        for node in order {
            let mut rest = Rest::new(fleet.address(node), &ca, &token);
            let headers = [("idempotency-key", key.as_str())];
            let response = rest.send(method, &format!("{secrets}{path}"), &headers, body.as_bytes()).await.unwrap();
            assert_eq!(response.status, 200, "{method} {body} at {node}: {}", response.text());
            versions.push(response.result()["version"].clone());
        }
        assert_eq!(versions[0], versions[1], "{method} {body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_current_cli_writes_to_the_last_release_while_a_voter_is_down() {
    let mut fleet =
        Fleet::start_with(3, 0, FleetOptions { release: Some(find_release()), ..FleetOptions::default() }).await;
    fleet.operator().create_bound("DB", b"first").await;
    fleet.stop("control-3").await;

    let cli = fleet.cli_of(&binary());
    let set = async |value: &[u8]| cli.pipe(value, &["secret", "set", "default/DB"]).await;
    for run in <[_; 4]>::from(tokio::join!(set(b"a"), set(b"b"), set(b"c"), set(b"d"))) {
        assert_eq!(run.code, 0, "{run:?}");
    }

    let conditional = cli.pipe(b"e", &["secret", "set", "default/DB", "--leave-outdated"]).await;
    assert!(conditional.stderr.contains("nothing was changed"), "{conditional:?}");
    assert_eq!(cli.ok(&["secret", "show", "default/DB", "--format", "json"]).await.json()["version"], 5);
}
