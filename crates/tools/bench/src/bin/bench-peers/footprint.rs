//! Measures how much memory and disk stored secrets take, how long a restart with them takes, and how they slow down
//! writes.

use std::{path::Path, time::Duration};

use bench::{coarse_cpu_time, disk_bytes};
use runtime::RealClock;
use seams::Clock;

use crate::{
    cinnabar::Cinnabar,
    etcd::Etcd,
    plan::{OTHER_CINNABAR, OTHER_ETCD, Plan, key},
    redis::{Connection, Redis},
    report::{RatioBasis, Row, Section},
    writes,
};

const FILL_CONCURRENCY: u32 = 64;
/// Writes to a filled cluster are measured with these numbers of writers.
const WRITERS: [u32; 2] = [1, 64];
/// A cluster that is still busy after this many checks is measured anyway.
const MAX_IDLE_CHECKS: u32 = 20;

/// Memory is read after this time, so that it does not include the buffers of the last few seconds.
const SETTLING_TIME: Duration = Duration::from_secs(10);

/// The results for one system. Memory and disk are per node.
struct Footprint {
    system: &'static str,
    promise: &'static str,
    memory: f64,
    disk: f64,
    restart_us: f64,
    memory_after: f64,
}

/// Measures each system's memory and disk use. There is only one round, because it is slow and the results vary little.
pub(crate) async fn measure(plan: &Plan, progress: &impl Fn(&str)) -> Vec<Section> {
    let mut sections = Vec::new();
    let mut rounds = Vec::new();
    let name_size = |stored: u32| format!("{stored} secrets");
    for &stored in &plan.stored {
        let mut footprints = if plan.alone { Vec::new() } else { measure_others(plan, stored, progress).await };
        if let Some(program) = &plan.beside {
            progress(&format!("footprint of {stored}: {OTHER_CINNABAR}"));
            footprints.push(measure_cinnabar(&mut Cinnabar::start(plan, program, stored).await, OTHER_CINNABAR).await);
        }

        progress(&format!("footprint of {stored}: cinnabar"));
        let mut cluster = Cinnabar::start(plan, &plan.cinnabar, stored).await;
        footprints.push(measure_cinnabar(&mut cluster, "cinnabar").await);
        sections.extend(summarise(plan, stored, &footprints).map(|section| section.with_ratios_to(OTHER_ETCD)));

        wait_until_idle(2 * plan.duration, &cluster.voters().await).await;
        for _ in 0..plan.rounds {
            rounds.push(writes::measure_scattered(plan, &cluster, &name_size(stored), &WRITERS, stored).await);
        }
    }

    let note = "Cinnabar alone, when it is idle after that restart. Each write goes to a secret that is chosen at \
         random. Server cpu is that of all three nodes.";
    let smallest = name_size(plan.stored.iter().copied().min().unwrap_or_default());
    sections.push(Section::from_rounds(
        "Durable writes to a filled cluster",
        note,
        RatioBasis::Rate,
        &smallest,
        &rounds,
    ));
    sections
}

async fn measure_others(plan: &Plan, stored: u32, progress: &impl Fn(&str)) -> Vec<Footprint> {
    let mut footprints = Vec::new();
    for (system, programs) in [("etcd", Some(&plan.programs)), (OTHER_ETCD, plan.other_etcd.as_ref())] {
        let Some(programs) = programs else { continue };
        progress(&format!("footprint of {stored}: {system}"));
        footprints.push(measure_etcd(plan, stored, system, programs).await);
    }

    progress(&format!("footprint of {stored}: Redis"));
    footprints.push(measure_redis(plan, stored).await);
    footprints
}

/// Waits for background work after startup, such as writing a snapshot, which would otherwise be attributed to the
/// first writes.
pub(crate) async fn wait_until_idle(span: Duration, pids: &[u32]) {
    let clock = RealClock::new();
    for _ in 0..MAX_IDLE_CHECKS {
        let before = coarse_cpu_time(pids);
        clock.sleep(span).await;
        if coarse_cpu_time(pids).saturating_sub(before) < span / 5 {
            return;
        }
    }
}

fn summarise(plan: &Plan, stored: u32, footprints: &[Footprint]) -> [Section; 2] {
    let bytes = |case: &str, footprint: &Footprint, bytes: f64| Row {
        case: case.to_owned(),
        system: footprint.system.to_owned(),
        promise: footprint.promise.to_owned(),
        count: u64::from(stored),
        bytes: Some(bytes),
        ..Row::default()
    };
    let rows = footprints.iter().flat_map(|footprint| {
        [
            bytes("memory when filled", footprint, footprint.memory),
            bytes("memory after a start", footprint, footprint.memory_after),
            bytes("disk", footprint, footprint.disk),
        ]
    });

    let title = format!("{} secrets of {} bytes, for each node", stored, plan.value_bytes);
    let note = "Resident memory of the process ten seconds later, and what is allocated on the disk for all of its files, empty space \
         that was preallocated included. One round.";
    let sizes = Section::from_rounds(&title, note, RatioBasis::Bytes, "etcd", &[rows.collect()]);

    let rows = footprints.iter().map(|footprint| Row {
        case: "start to ready".to_owned(),
        system: footprint.system.to_owned(),
        promise: footprint.promise.to_owned(),
        count: 1,
        p50_us: Some(footprint.restart_us),
        ..Row::default()
    });
    let note = "From starting the killed processes, all at once, to a leader that responds; files come from the \
         system's cache. One round.";
    [
        sizes,
        Section::from_rounds(
            &format!("Restart with {stored} secrets"),
            note,
            RatioBasis::Median,
            "etcd",
            &[rows.collect()],
        ),
    ]
}

async fn measure_etcd(plan: &Plan, stored: u32, system: &'static str, programs: &Path) -> Footprint {
    let dir = plan.dir();
    let mut etcd = Etcd::start(programs, dir.path(), false).await;

    let client = etcd.client(4);
    let mut filling = tokio::task::JoinSet::new();
    for caller in 0..FILL_CONCURRENCY {
        let client = client.clone();
        let plan = plan.clone();
        filling.spawn(async move {
            for number in (caller..stored).step_by(FILL_CONCURRENCY as usize) {
                client.put(caller, key(number), plan.value()).await;
            }
        });
    }
    filling.join_all().await;

    let nodes = etcd.pids().len() as f64;
    let memory = read_settled_memory(&etcd.pids()).await as f64 / nodes;
    let disk = disk_bytes(dir.path()) as f64 / nodes;

    let clock = RealClock::new();
    let began = clock.monotonic();
    etcd.restart().await;
    let restart_us = (clock.monotonic() - began).as_secs_f64() * 1e6;

    let memory_after = read_settled_memory(&etcd.pids()).await as f64 / nodes;
    Footprint { system, promise: "three nodes, plain text", memory, disk, restart_us, memory_after }
}

async fn measure_redis(plan: &Plan, stored: u32) -> Footprint {
    let dir = plan.dir();
    let mut redis = Redis::start(&plan.programs, dir.path(), true).await;

    let connection = redis.connection().await;
    let fill = |caller: u32, mut connection: Connection| async move {
        for number in (caller..stored).step_by(FILL_CONCURRENCY as usize) {
            connection.set(key(number), plan.value()).await;
        }
    };
    futures::future::join_all((0..FILL_CONCURRENCY).map(|caller| fill(caller, connection.clone()))).await;

    let memory = read_settled_memory(&redis.pids()).await as f64;
    let disk = disk_bytes(dir.path()) as f64;

    let clock = RealClock::new();
    let began = clock.monotonic();
    redis.restart().await;
    let restart_us = (clock.monotonic() - began).as_secs_f64() * 1e6;

    let memory_after = read_settled_memory(&redis.pids()).await as f64;
    Footprint {
        system: "Redis",
        promise: "one node, plain text, a log synced once a second",
        memory,
        disk,
        restart_us,
        memory_after,
    }
}

async fn measure_cinnabar(cinnabar: &mut Cinnabar, system: &'static str) -> Footprint {
    let names = cinnabar.fleet.leader_first().await.expect("a leader");
    let nodes = names.len() as f64;
    let disk = names.iter().map(|name| disk_bytes(&cinnabar.fleet.data(name))).sum::<u64>() as f64 / nodes;
    let memory = read_settled_memory(&cinnabar.voters().await).await as f64 / nodes;

    for name in &names {
        cinnabar.fleet.kill_node(name).expect("a voter");
    }
    let clock = RealClock::new();
    let began = clock.monotonic();
    cinnabar.fleet.start_nodes(&names).await.expect("the voters start");
    let restart_us = (clock.monotonic() - began).as_secs_f64() * 1e6;

    let memory_after = read_settled_memory(&cinnabar.voters().await).await as f64 / nodes;
    Footprint { system, promise: "three nodes, encrypted, with audit log", memory, disk, restart_us, memory_after }
}

async fn read_settled_memory(pids: &[u32]) -> u64 {
    RealClock::new().sleep(SETTLING_TIME).await;
    pids.iter().map(|pid| bench::memory(*pid).0).sum()
}
