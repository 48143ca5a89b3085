//! Measures how long writes pause under each fault at the leader. Every node has a network namespace.
//!
//! Each measurement has a fresh cluster, in which one writer at a follower retries every 100 ms. The pause runs from
//! the fault until writes succeed steadily again.

mod faults;

use std::{path::Path, sync::Arc, time::Duration};

use indicatif::ProgressBar;
use launcher::Namespaces;
use runtime::{OsEntropy, RealClock};
use seams::Clock;

use self::faults::{FAULTS, LeaderFault, Target};
use crate::{
    cinnabar::Cinnabar,
    etcd::Etcd,
    plan::{HOSTS, OTHER_ETCD, Plan, key},
    process::wait_until,
    report::{NEVER, RatioBasis, Row, Section},
};

/// The timeout of one write attempt. It is short, because a write that was forwarded to the old leader may hang long
/// after the election is over.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);
/// The longest gap between two acknowledged writes that does not count as an outage.
const GAP_MAX: Duration = Duration::from_millis(500);
/// How long writes must keep succeeding before a cluster counts as recovered from a partial fault, such as a slow disk.
/// A single success proves nothing, because that write may have slipped in between two slow syncs.
const STEADY_FOR: Duration = Duration::from_secs(7);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of rounds for faults that leave the leader sending heartbeats. These are slow to measure.
const PARTIAL_ROUNDS_MAX: u32 = 3;
const LARGE_VALUE_BYTES: u32 = 7000;
const IMPORT_VALUES: u32 = 90;
const IMPORT_VALUE_BYTES: usize = 64_000;

pub(crate) async fn measure(plan: &Plan, progress: &impl Fn(&str)) -> Section {
    let mut namespaces = Namespaces::default();
    for host in HOSTS {
        namespaces.add_host(host).expect("a network namespace");
    }
    let namespaces = Arc::new(namespaces);

    let mut rounds = Vec::new();
    for round in 1..=plan.rounds {
        let mut rows = Vec::new();
        for (fault, case) in FAULTS {
            if fault.is_partial() && round > PARTIAL_ROUNDS_MAX {
                continue;
            }

            for (system, pause) in measure_all_systems(plan, &namespaces, fault).await {
                progress(&format!("failover, round {round}, {case}, {system}: {pause:.2?}"));
                let p50_us = Some(pause.map_or(NEVER, |pause| pause.as_secs_f64() * 1e6));
                rows.push(Row { case: case.to_owned(), system: system.to_owned(), count: 1, p50_us, ..Row::default() });
            }
        }
        rounds.push(rows);
    }

    let note = format!(
        "Three nodes with TLS and default settings. One writer at a follower gives up each attempt after \
         {ATTEMPT_TIMEOUT:?}. The time runs from the fault to the end of the last pause; \"never\" means not within \
         {RECOVERY_TIMEOUT:?}. The last four faults get at most {PARTIAL_ROUNDS_MAX} rounds. With dropped large \
         packets, values have {LARGE_VALUE_BYTES} bytes. The last row is the time to write {IMPORT_VALUES} values \
         of {IMPORT_VALUE_BYTES} bytes at the leader, without an election: one `secret import`, or one put each."
    );
    Section::from_rounds("Pause in writes", &note, RatioBasis::Median, "etcd", &rounds).with_ratios_to(OTHER_ETCD)
}

async fn measure_all_systems(
    plan: &Plan,
    namespaces: &Arc<Namespaces>,
    fault: LeaderFault,
) -> Vec<(&'static str, Option<Duration>)> {
    let value_bytes = if fault == LeaderFault::LargePacketsDropped { LARGE_VALUE_BYTES } else { plan.value_bytes };
    let plan = Plan { value_bytes, ..plan.clone() };

    let mut pauses = vec![("etcd", measure_etcd(&plan, namespaces, &plan.programs, fault).await)];
    if let Some(programs) = &plan.other_etcd {
        pauses.push((OTHER_ETCD, measure_etcd(&plan, namespaces, programs, fault).await));
    }
    for (system, program) in plan.builds() {
        pauses.push((system, Box::pin(measure_cinnabar(&plan, namespaces, program, fault)).await));
    }
    pauses
}

async fn measure_etcd(
    plan: &Plan,
    namespaces: &Arc<Namespaces>,
    programs: &Path,
    fault: LeaderFault,
) -> Option<Duration> {
    let scratch = plan.dir();
    let mut etcd = Etcd::start_on(namespaces.clone(), programs, scratch.path(), true).await;
    let target = Target {
        namespaces,
        hosts: etcd.list_hosts(),
        leader_pid: etcd.pids()[0],
        programs: &plan.programs,
        scratch: scratch.path(),
    };

    if fault == LeaderFault::SlowLinks {
        let leader = etcd.client(1);
        let import = async {
            for number in 0..IMPORT_VALUES {
                leader.try_put(0, key(number), vec![b'v'; IMPORT_VALUE_BYTES]).await.ok()?;
            }
            Some(())
        };

        let took = target.inject(fault, time_import(import)).await?;
        etcd.wait_for_leader().await;
        return (etcd.pids()[0] == target.leader_pid).then_some(took);
    }

    let follower = etcd.connect_to_follower();
    measure_pause(plan, &target, fault, async || {
        follower.try_put(0, key(0), plan.value()).await.map_err(|error| error.to_string())
    })
    .await
}

async fn measure_cinnabar(
    plan: &Plan,
    namespaces: &Arc<Namespaces>,
    program: &Path,
    fault: LeaderFault,
) -> Option<Duration> {
    let scratch = plan.dir();
    let cinnabar = Cinnabar::start_empty_on(namespaces.clone(), plan, program, 1 + IMPORT_VALUES).await;
    cinnabar.records.fill(1, &ProgressBar::hidden()).await.expect("a secret");
    let hosts = cinnabar.fleet.leader_first().await.expect("a leader");

    let target = Target {
        namespaces,
        hosts,
        leader_pid: cinnabar.voters().await[0],
        programs: &plan.programs,
        scratch: scratch.path(),
    };

    if fault == LeaderFault::SlowLinks {
        let file = scratch.path().join("import.env").display().to_string();
        let lines: Vec<_> =
            (1..=IMPORT_VALUES).map(|number| format!("{}={}\n", key(number), "v".repeat(IMPORT_VALUE_BYTES))).collect();
        std::fs::write(&file, lines.concat()).expect("a file");

        let arguments = ["--account", cinnabar.fleet.account(), "secret", "import", bench::Records::STORE, &file];
        let import = async {
            cinnabar
                .fleet
                .run_command(&target.hosts[0], &arguments)
                .await
                .inspect_err(|error| eprintln!("{error:#}"))
                .ok()
        };
        let took = target.inject(fault, time_import(import)).await?;
        return (cinnabar.voters().await[0] == target.leader_pid).then_some(took);
    }

    let follower = cinnabar.fleet.client(&target.hosts[1..2], 1).expect("a client");
    let write =
        async || cinnabar.records.set_through(&follower, 0).await.map(drop).map_err(|error| format!("{error:#}"));
    Box::pin(measure_pause(plan, &target, fault, write)).await
}

async fn time_import(import: impl Future<Output = Option<()>>) -> Option<Duration> {
    let clock = RealClock::new();
    import.await?;
    Some(clock.monotonic())
}

async fn measure_pause(
    plan: &Plan,
    target: &Target<'_>,
    fault: LeaderFault,
    write: impl AsyncFn() -> Result<(), String>,
) -> Option<Duration> {
    let attempt = async || tokio::time::timeout(ATTEMPT_TIMEOUT, write()).await.map_err(|error| error.to_string())?;

    // Jitter keeps the fault from always hitting the same phase of the heartbeat.
    let warm_up = plan.duration + Duration::from_millis(u64::from(OsEntropy::bytes::<1>()[0]) * 2);
    let clock = RealClock::new();
    while clock.monotonic() < warm_up {
        wait_until("a write", &attempt).await;
    }

    let steady_for = if fault.is_partial() { STEADY_FOR } else { Duration::ZERO };
    target.inject(fault, time_recovery(steady_for, attempt)).await
}

/// Returns the time until writes succeed and keep doing so for `steady_for`.
async fn time_recovery(steady_for: Duration, attempt: impl AsyncFn() -> Result<(), String>) -> Option<Duration> {
    let clock = RealClock::new();
    let next_success = async || {
        let left = (RECOVERY_TIMEOUT + steady_for).saturating_sub(clock.monotonic());
        tokio::time::timeout(left, wait_until("a write after the fault", &attempt)).await.ok()?;
        Some(clock.monotonic())
    };

    // Wait for the signal to take effect, so that the old leader cannot commit the timed write.
    clock.sleep(Duration::from_millis(10)).await;
    let mut recovered_at = next_success().await?;
    let mut last_success = recovered_at;
    while last_success < recovered_at + steady_for {
        let success = next_success().await?;
        if success > last_success + GAP_MAX {
            recovered_at = success;
        }
        last_success = success;
    }
    Some(recovered_at)
}
