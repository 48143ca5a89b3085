//! A rolling upgrade under load, from the binary of a release to this build. At the end the feature level is raised.

mod apps;

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use state::FEATURE_LEVEL_MAX;
use tests::{
    process::{Fleet, FleetOptions, Operator, Readers, Role, Writers, until},
    support::fleet::{
        client_without_retries, log, other_controls, text, until_diagnosed, until_healthy, verify_workload,
    },
};
use tokio::task::JoinHandle;
use wire::v1;

use super::manual::Drill;

const NEWEST: u32 = FEATURE_LEVEL_MAX.get();
const LEVEL_OF_0_2: u32 = 9;
const LEVEL_OF_0_3: u32 = 10;

/// Returns the feature level at which the release runs. It is below the newest, even if the release knows that.
fn choose_older_level() -> u32 {
    let version = std::process::Command::new(find_release()).arg("--version").output().unwrap().stdout;
    if version.starts_with(b"cinnabar 0.2.") {
        LEVEL_OF_0_2
    } else if version.starts_with(b"cinnabar 0.3.") {
        LEVEL_OF_0_3
    } else {
        NEWEST - 1
    }
}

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

#[tokio::test(flavor = "multi_thread")]
async fn heavy_requests_succeed_during_a_rolling_upgrade() {
    let extra = FleetOptions { held_sockets: true, release: Some(find_release()), ..FleetOptions::default() };
    let older = choose_older_level();
    let mut fleet = Fleet::bootstrapped(extra, &[("CINNABAR_LEVEL_MAX", &older.to_string())]).await;
    for voter in ["control-2", "control-3"] {
        fleet.add_voter(voter).await;
    }
    for edge in ["edge-1", "edge-2"] {
        fleet.add_edge(edge).await;
    }

    fleet.operator().create_defaults().await;
    let mut writers = Writers::start((0..2).map(|_| fleet.operator()).collect()).await;
    fleet.operator().until_live(writers.bound()).await;
    let retrying_client = RetryingClient::start(fleet.operator()).await;
    until("every node to report the older level", async || {
        let nodes = fleet.cli.ok(&["--format", "json", "status"]).await.json()["nodes"].take();
        let all = nodes.as_array().unwrap();
        if all.len() == 5 && all.iter().all(|node| node["feature_level"] == older) {
            Ok(())
        } else {
            Err(nodes.to_string())
        }
    })
    .await;

    let drill = Drill::begin_reconnecting("Upgrade", &fleet, &writers);
    fleet.cli.ok(&["backup", "save", &text(&fleet.dir().join("before.cbsnap"))]).await;

    // Upgrade the followers first, then the leader, then the edges.
    fleet.set_environment(&[]);
    fleet.use_current_build();
    let leader = fleet.leader().await;
    let mut order: Vec<String> = other_controls(&fleet, &leader);
    order.push(leader.clone());
    order.extend(fleet.names(Role::Edge));
    for name in &order {
        writers.until_acknowledged(WRITES).await;
        let next = (older + 1).to_string();
        let rejected = fleet.cli.try_run(&["cluster", "level", "raise", "--to", &next, "--yes"]).await;
        assert!(rejected.code != 0 && rejected.stderr.contains(&format!("up to {older}")), "{rejected:?}");

        let others: Vec<_> = fleet.readers().into_iter().filter(|(edge, _)| edge != name).collect();
        let readers = Readers::start(others);
        fleet.stop(name).await;
        if *name == leader {
            assert_ne!(fleet.leader().await, leader, "a leader that is stopped hands over");
        }
        fleet.start_node(name).await;

        until(&format!("{name} to be known as updated"), async || match reported_level(&fleet, name).await {
            Some(level) if level == u64::from(NEWEST) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        assert!(readers.finish().await > 0);
    }

    until_diagnosed(&fleet, &[("level_not_raised", "")]).await;
    let readers = Readers::start(fleet.readers());
    for level in older + 1..=NEWEST {
        fleet.cli.ok(&["cluster", "level", "raise", "--to", &level.to_string(), "--yes"]).await;
    }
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
