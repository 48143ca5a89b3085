//! Measures how long writes pause when the leader is killed or frozen.

use std::time::Duration;

use runtime::{OsEntropy, RealClock};
use rustix::process::{Pid, Signal, kill_process};
use seams::Clock;

use crate::{
    etcd::Etcd,
    ours::Ours,
    plan::{OTHER_ETCD, Plan, key},
    process::until,
    report::{By, Row, Section},
};

/// A write that was forwarded to the old leader may wait for many seconds. Giving it up early shows the election, and not that timeout.
const ATTEMPT: Duration = Duration::from_millis(100);

pub(crate) async fn measure(plan: &Plan, said: &impl Fn(&str)) -> Section {
    let versions = [("etcd", Some(&plan.programs)), (OTHER_ETCD, plan.other_etcd.as_ref())];
    let mut rounds = Vec::new();
    for round in 1..=plan.rounds {
        said(&format!("failover, round {round}"));
        let mut rows = Vec::new();
        for (case, signal) in [("leader killed", Signal::KILL), ("leader frozen", Signal::STOP)] {
            let make_row = |system: &str, pause: Duration| Row {
                case: case.to_owned(),
                system: system.to_owned(),
                count: 1,
                p50_us: Some(pause.as_secs_f64() * 1e6),
                ..Row::default()
            };
            for (system, programs) in versions.iter().filter_map(|(system, programs)| Some((system, (*programs)?))) {
                let folder = plan.folder();
                let etcd = Etcd::start(programs, folder.path(), true).await;
                let follower = etcd.connect_to_follower();
                let write = async || follower.try_put(0, key(0), plan.value()).await.map_err(|error| error.to_string());
                rows.push(make_row(system, measure_pause(plan, etcd.pids()[0], signal, write).await));
            }
            for (system, program) in plan.builds() {
                let ours = Ours::start(plan, program, 1).await;
                let names = ours.fleet.leader_first().await.expect("a leader");
                let follower = ours.fleet.client(&names[1..2], 1).expect("a client");
                let write = async || ours.records.set_through(&follower, 0).await.map(drop).map_err(|error| format!("{error:#}"));
                rows.push(make_row(system, measure_pause(plan, ours.voters().await[0], signal, write).await));
            }
        }
        rounds.push(rows);
    }
    let note = format!(
        "Three nodes with TLS and default timeouts. One writer at a follower gives up each attempt after {ATTEMPT:?}. The time runs from \
         the signal to the next acknowledged write."
    );
    Section::of("Pause in writes", &note, By::Median, "etcd", &rounds).with_ratios_to(OTHER_ETCD)
}

async fn measure_pause(plan: &Plan, leader: u32, signal: Signal, write: impl AsyncFn() -> Result<(), String>) -> Duration {
    let attempt = async || tokio::time::timeout(ATTEMPT, write()).await.map_err(|error| error.to_string())?;
    // The random part keeps the signal from always falling on the same phase of the heartbeat.
    let (clock, warm_up) = (RealClock::new(), plan.duration + Duration::from_millis(u64::from(OsEntropy::bytes::<1>()[0]) * 2));
    until("a first write", &attempt).await;
    while clock.monotonic() < warm_up {
        until("a write", &attempt).await;
    }
    let signalled = clock.monotonic();
    kill_process(Pid::from_raw(leader as i32).expect("a process id"), signal).expect("the leader runs");
    // A signal takes a moment, and the old leader must not commit the write that is timed.
    clock.sleep(Duration::from_millis(10)).await;
    until("a write after the failover", &attempt).await;
    clock.monotonic() - signalled
}
