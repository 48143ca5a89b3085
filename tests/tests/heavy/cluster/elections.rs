//! Adverse conditions in which a new leader would not help, so no election may happen. Each test prints the number of
//! elections. `CINNABAR_SOAK_SECONDS` sets the duration.

use std::{process::Command, time::Duration};

use launcher::Process;
use runtime::RealClock;
use seams::Clock;
use tests::{
    process::{Disks, Fleet, FleetOptions, LinkConditions, Role},
    support::fleet::{read_term, text, write_import_file},
};

async fn start_cluster(extra: FleetOptions) -> Fleet {
    let fleet = Fleet::start_with(3, 0, extra).await;
    fleet.operator().create_bound("DB", b"one").await;
    fleet
}

/// Writes with long pauses, during which only heartbeats prevent an election.
async fn write_periodically(fleet: &Fleet) {
    let seconds = std::env::var("CINNABAR_SOAK_SECONDS").map_or(30, |seconds| seconds.parse().unwrap());
    let clock = RealClock::new();
    let deadline = clock.monotonic() + Duration::from_secs(seconds);
    let operator = fleet.operator();

    let mut acknowledged = 0_u32;
    while clock.monotonic() < deadline {
        acknowledged += u32::from(operator.try_set("DB", acknowledged.to_string().as_bytes()).await.is_ok());
        clock.sleep(Duration::from_secs(2)).await;
    }
    assert!(acknowledged > 0);
}

async fn assert_no_election(fleet: &Fleet, condition: &str, workload: impl Future<Output = ()>) {
    let before = read_term(fleet).await;
    workload.await;

    let elections = read_term(fleet).await - before;
    println!("{condition}: {elections} elections");
    assert_eq!(elections, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_slow_lossy_links_cause_no_election() {
    let fleet = start_cluster(FleetOptions::default()).await;
    fleet.net.set_conditions(LinkConditions { delay: Duration::from_millis(150), lost_one_in: 50 });
    assert_no_election(&fleet, "300 ms round trip, 2% loss", write_periodically(&fleet)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_busy_cores_cause_no_election() {
    let fleet = start_cluster(FleetOptions { direct: true, ..FleetOptions::default() }).await;
    let spin = |_| {
        Process::start(
            Command::new("sh").args(["-c", "while kill -0 $PPID; do :; done"]),
            &fleet.logs().join("spin.log"),
            None,
        )
    };
    let _spinners: Vec<_> =
        (0..4 * std::thread::available_parallelism().unwrap().get()).map(spin).map(Result::unwrap).collect();

    assert_no_election(&fleet, "four busy loops per core", write_periodically(&fleet)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_slow_disks_on_all_voters_cause_no_election() {
    let fleet = start_cluster(FleetOptions { direct: true, disks: Disks::Delayable, ..FleetOptions::default() }).await;
    let delay_all = |delay| {
        for node in fleet.names(Role::Control) {
            fleet.delay_syncs(&node, delay);
        }
    };
    let workload = async {
        delay_all(Duration::from_secs(1));
        write_periodically(&fleet).await;
        delay_all(Duration::ZERO);
    };

    assert_no_election(&fleet, "syncs of 1 s on all voters", workload).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_large_import_causes_no_election() {
    let fleet = start_cluster(FleetOptions { direct: true, ..FleetOptions::default() }).await;
    fleet.cli.ok(&["account", "quota", "set", "--secrets", "200000", "--stores", "20"]).await;
    let file = text(&write_import_file(&fleet, 10_000, 64));

    let import = async {
        for store in (0..10).map(|number| format!("store-{number}")) {
            fleet.cli.ok(&["store", "create", &store]).await;
            fleet.cli.ok(&["secret", "import", &store, &file]).await;
        }
    };
    let workload = async {
        tokio::join!(import, write_periodically(&fleet));
    };

    assert_no_election(&fleet, "import of 100,000 secrets", Box::pin(workload)).await;
}
