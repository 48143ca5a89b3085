//! Measures the memory of an edge that has followed every write, and of one that started empty afterwards.

use std::path::Path;

use futures::{StreamExt, stream};
use indicatif::ProgressBar;

use crate::{
    cinnabar::Cinnabar,
    footprint::wait_until_idle,
    plan::{OTHER_CINNABAR, Plan},
    report::{RatioBasis, Row, Section},
};

const WRITERS: usize = 64;
/// The value size for secrets with many versions: about that of a long password.
const HISTORY_VALUE_BYTES: u32 = 64;

pub(crate) async fn measure(plan: &Plan, progress: &impl Fn(&str)) -> Section {
    let history = Plan { value_bytes: HISTORY_VALUE_BYTES, ..plan.clone() };
    let mut rows = Vec::new();
    for (system, program) in plan.builds() {
        progress(&format!("edge memory: {system}"));
        rows.extend(measure_edges(&history, system, program, plan.keys, plan.versions).await);
        rows.extend(measure_edges(plan, system, program, plan.stored[0], 1).await);
    }

    let note = "Resident memory, which includes the program's code, once the edge is idle. One edge has followed every \
         write. The other started empty afterwards, and got a snapshot. One round.";
    Section::from_rounds("Memory of an edge", note, RatioBasis::Bytes, OTHER_CINNABAR, &[rows])
}

async fn measure_edges(plan: &Plan, system: &str, program: &Path, secrets: u32, versions: u32) -> Vec<Row> {
    let mut cinnabar = Cinnabar::start_empty(plan, program, secrets).await;
    let bar = ProgressBar::hidden();
    cinnabar.fleet.grow_edges(1, &bar).await.expect("an edge");
    cinnabar.records.fill(secrets, &bar).await.expect("secrets");

    let records = &cinnabar.records;
    let write = async |number| _ = records.set(number % secrets).await.expect("a write");
    stream::iter(secrets..secrets * versions).for_each_concurrent(WRITERS, write).await;

    // Restart the voters to clear their cache of recent changes, so that they must send a snapshot.
    let voters = cinnabar.fleet.leader_first().await.expect("a leader");
    records.wait_live(records.set(0).await.expect("a write")).await.expect("a receipt");
    for name in &voters {
        cinnabar.fleet.kill_node(name).expect("a voter");
    }
    cinnabar.fleet.start_nodes(&voters).await.expect("the voters start");

    cinnabar.fleet.grow_edges(2, &bar).await.expect("an edge");
    let pids = cinnabar.fleet.pids(&["edge-1".to_owned(), "edge-2".to_owned()]).expect("the edges run");
    wait_until_idle(2 * plan.duration, &pids).await;

    let mut rows = Vec::new();
    for (pid, how) in pids.into_iter().zip(["followed", "started empty"]) {
        let (idle, peak) = bench::memory(pid);
        rows.extend([("idle", idle), ("peak", peak)].map(|(when, bytes)| Row {
            case: format!("{secrets} secrets x {versions} of {} bytes, {how}, {when}", plan.value_bytes),
            system: system.to_owned(),
            count: 1,
            bytes: Some(bytes as f64),
            ..Row::default()
        }));
    }
    rows
}
