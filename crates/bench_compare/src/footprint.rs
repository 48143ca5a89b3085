//! Measures how much memory and disk stored secrets take, how long a restart with them takes, and how they slow down
//! writes.

use std::{path::Path, time::Duration};

use bench::{coarse_processor_time, disk_bytes};
use runtime::RealClock;
use seams::Clock;

use crate::{
    etcd::Etcd,
    ours::Ours,
    plan::{OTHER_CINNABAR, OTHER_ETCD, Plan, key},
    redis::{Connection, Redis},
    report::{By, Row, Section},
    writes,
};

/// This many callers fill etcd or Redis at the same time.
const AT_ONCE: u32 = 64;
/// Writes to a filled cluster are measured with these numbers of writers.
const WRITERS: [u32; 2] = [1, 64];
/// A cluster that is still busy after this many looks is measured as it is.
const IDLE_TRIES: u32 = 20;

/// The measured figures of one system. Memory and disk are for each node.
struct Footprint {
    system: &'static str,
    promise: &'static str,
    memory: f64,
    disk: f64,
    restart_us: f64,
    memory_after: f64,
}

/// Measures each footprint once. It takes long, and the figures vary little.
pub(crate) async fn measure(plan: &Plan, said: &impl Fn(&str)) -> Vec<Section> {
    let mut sections = Vec::new();
    let mut rounds = Vec::new();
    let name_size = |stored: u32| format!("{stored} secrets");
    for &stored in &plan.stored {
        let mut all = if plan.alone { Vec::new() } else { measure_others(plan, stored, said).await };
        if let Some(program) = &plan.beside {
            said(&format!("footprint of {stored}: {OTHER_CINNABAR}"));
            all.push(ours(&mut Ours::start(plan, program, stored).await, OTHER_CINNABAR).await);
        }
        said(&format!("footprint of {stored}: cinnabar"));
        let mut cluster = Ours::start(plan, &plan.cinnabar, stored).await;
        all.push(ours(&mut cluster, "cinnabar").await);
        sections.extend(summarise(plan, stored, &all).map(|section| section.with_ratios_to(OTHER_ETCD)));
        wait_until_idle(2 * plan.duration, &cluster.voters().await).await;
        for _ in 0..plan.rounds {
            rounds.push(writes::measure_ours(plan, &cluster, &name_size(stored), &WRITERS, Some(stored)).await);
        }
    }
    let note = "Cinnabar alone, when it is idle after that restart. Each write goes to a secret that is chosen at \
         random. Server cpu is that of all three nodes.";
    let smallest = name_size(plan.stored.iter().copied().min().unwrap_or_default());
    sections.push(Section::of("Durable writes to a filled cluster", note, By::Rate, &smallest, &rounds));
    sections
}

async fn measure_others(plan: &Plan, stored: u32, said: &impl Fn(&str)) -> Vec<Footprint> {
    let mut all = Vec::new();
    for (system, programs) in [("etcd", Some(&plan.programs)), (OTHER_ETCD, plan.other_etcd.as_ref())] {
        let Some(programs) = programs else { continue };
        said(&format!("footprint of {stored}: {system}"));
        all.push(etcd(plan, stored, system, programs).await);
    }
    said(&format!("footprint of {stored}: Redis"));
    all.push(redis(plan, stored).await);
    all
}

/// Waits for the work that follows a start, such as a snapshot file. It would be counted as the cost of the first few
/// writes.
pub(crate) async fn wait_until_idle(span: Duration, pids: &[u32]) {
    let clock = RealClock::new();
    for _ in 0..IDLE_TRIES {
        let before = coarse_processor_time(pids);
        clock.sleep(span).await;
        if coarse_processor_time(pids).saturating_sub(before) < span / 5 {
            return;
        }
    }
}

fn summarise(plan: &Plan, stored: u32, all: &[Footprint]) -> [Section; 2] {
    let bytes = |case: &str, footprint: &Footprint, bytes: f64| Row {
        case: case.to_owned(),
        system: footprint.system.to_owned(),
        promise: footprint.promise.to_owned(),
        count: u64::from(stored),
        bytes: Some(bytes),
        ..Row::default()
    };
    let rows = all.iter().flat_map(|footprint| {
        [
            bytes("memory when filled", footprint, footprint.memory),
            bytes("memory after a start", footprint, footprint.memory_after),
            bytes("disk", footprint, footprint.disk),
        ]
    });
    let title = format!("{} secrets of {} bytes, for each node", stored, plan.value_bytes);
    let note = "Resident memory of the process, and what is allocated on the disk for all of its files, empty space that \
         was preallocated included. One round.";
    let room = Section::of(&title, note, By::Bytes, "etcd", &[rows.collect()]);
    let rows = all.iter().map(|footprint| Row {
        case: "start to ready".to_owned(),
        system: footprint.system.to_owned(),
        promise: footprint.promise.to_owned(),
        count: 1,
        p50_us: Some(footprint.restart_us),
        ..Row::default()
    });
    let note = "From starting the killed processes, all at once, to a leader that answers; files come from the system's \
         cache. One round.";
    (room, Section::of(&format!("Restart with {stored} secrets"), note, By::Median, "etcd", &[rows.collect()])).into()
}

async fn etcd(plan: &Plan, stored: u32, system: &'static str, programs: &Path) -> Footprint {
    let dir = plan.dir();
    let mut etcd = Etcd::start(programs, dir.path(), false).await;
    let client = etcd.client(4);
    let mut filling = tokio::task::JoinSet::new();
    for caller in 0..AT_ONCE {
        let client = client.clone();
        let plan = plan.clone();
        filling.spawn(async move {
            for number in (caller..stored).step_by(AT_ONCE as usize) {
                client.put(caller, key(number), plan.value()).await;
            }
        });
    }
    filling.join_all().await;
    let nodes = etcd.pids().len() as f64;
    let memory = resident_bytes(&etcd.pids()) as f64 / nodes;
    let disk = disk_bytes(dir.path()) as f64 / nodes;
    let clock = RealClock::new();
    let began = clock.monotonic();
    etcd.restart().await;
    let restart_us = (clock.monotonic() - began).as_secs_f64() * 1e6;
    let memory_after = resident_bytes(&etcd.pids()) as f64 / nodes;
    Footprint { system, promise: "three nodes, plain text", memory, disk, restart_us, memory_after }
}

async fn redis(plan: &Plan, stored: u32) -> Footprint {
    let dir = plan.dir();
    let mut redis = Redis::start(&plan.programs, dir.path(), true).await;
    let connection = redis.connection().await;
    let fill = |(caller, mut connection): (u32, Connection)| async move {
        for number in (caller..stored).step_by(AT_ONCE as usize) {
            connection.set(key(number), plan.value()).await;
        }
    };
    futures::future::join_all((0..AT_ONCE).map(|caller| (caller, connection.clone())).map(fill)).await;
    let memory = resident_bytes(&redis.pids()) as f64;
    let disk = disk_bytes(dir.path()) as f64;
    let clock = RealClock::new();
    let began = clock.monotonic();
    redis.restart().await;
    let restart_us = (clock.monotonic() - began).as_secs_f64() * 1e6;
    let memory_after = resident_bytes(&redis.pids()) as f64;
    Footprint {
        system: "Redis",
        promise: "one node, plain text, a log synced once a second",
        memory,
        disk,
        restart_us,
        memory_after,
    }
}

async fn ours(ours: &mut Ours, system: &'static str) -> Footprint {
    let names = ours.fleet.leader_first().await.expect("a leader");
    let nodes = names.len() as f64;
    let disk = names.iter().map(|name| disk_bytes(&ours.fleet.data(name))).sum::<u64>() as f64 / nodes;
    let memory = resident_bytes(&ours.voters().await) as f64 / nodes;
    names.iter().for_each(|name| ours.fleet.kill_node(name).expect("a voter"));
    let clock = RealClock::new();
    let began = clock.monotonic();
    ours.fleet.start_nodes(&names).await.expect("the voters start");
    let restart_us = (clock.monotonic() - began).as_secs_f64() * 1e6;
    let memory_after = resident_bytes(&ours.voters().await) as f64 / nodes;
    Footprint { system, promise: "three nodes, encrypted, with audit log", memory, disk, restart_us, memory_after }
}

fn resident_bytes(pids: &[u32]) -> u64 {
    pids.iter().map(|pid| bench::memory(*pid).0).sum()
}
