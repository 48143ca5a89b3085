//! Decides what is measured and in which order. Each round measures every system in turn, so that other work on the
//! machine affects all.

use std::time::Duration;

use bench::file_system;
use runtime::RealClock;
use seams::Clock;

use crate::{
    edge_memory, failover, footprint, https,
    plan::{OTHER_CINNABAR, OTHER_ETCD, Plan},
    process::version,
    propagation, reads,
    report::Report,
    writes,
};

/// Runs the benchmark. `said` gets a line about each step. It panics if a system cannot be started or rejects a
/// request.
pub(crate) async fn run(plan: &Plan, said: impl Fn(&str)) -> Report {
    let mut report = Report::default();
    setup(plan, &mut report);
    let end = RealClock::new().monotonic() + plan.at_most;
    let mut late = Vec::new();
    if plan.wants("failover") && plan.has_own_network {
        report.sections.extend(in_time(end, failover::measure(plan, &said), "failover", &mut late).await);
    }
    if let Some(vault) = plan.vault.as_ref().filter(|_| plan.wants("https")) {
        report
            .sections
            .extend(in_time(end, https::measure(plan, vault, &said), "https", &mut late).await.into_iter().flatten());
    }
    if plan.wants("writes") {
        report.sections.extend(in_time(end, writes::measure(plan, &said), "writes", &mut late).await);
    }
    if plan.wants("reads") {
        report
            .sections
            .extend(in_time(end, reads::measure(plan, &said), "reads", &mut late).await.into_iter().flatten());
    }
    if plan.wants("propagation") {
        report.sections.extend(in_time(end, propagation::measure(plan, &said), "propagation", &mut late).await);
    }
    if plan.wants("edge") {
        report.sections.extend(in_time(end, edge_memory::measure(plan, &said), "edge", &mut late).await);
    }
    if plan.wants("footprint") {
        report
            .sections
            .extend(in_time(end, footprint::measure(plan, &said), "footprint", &mut late).await.into_iter().flatten());
    }
    if !late.is_empty() {
        report
            .fact("left out", format!("{}: not done within {} minutes", late.join(", "), plan.at_most.as_secs() / 60));
    }
    report
}

/// Adds the facts about the machine and the systems that a reader needs.
fn setup(plan: &Plan, report: &mut Report) {
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = load.split(' ').take(2).collect::<Vec<_>>().join(" and ");
    report.fact("machine", format!("{cores} cores, shared by callers and servers; loopback and UNIX sockets"));
    report.fact("load at the start", format!("{load} in the last minute and five"));
    let build =
        if cfg!(debug_assertions) { "; the callers are a DEBUG build, so these figures say nothing" } else { "" };
    report.fact("cinnabar", format!("{}, from {}{build}", version(&plan.cinnabar), plan.cinnabar.display()));
    if let Some(beside) = &plan.beside {
        report.fact(OTHER_CINNABAR, format!("{}, from {}", version(beside), beside.display()));
    }
    report.fact("Vault", plan.vault.as_deref().map_or_else(|| "not measured".to_owned(), version));
    report.fact("etcd", format!("{}, as Debian builds it", version(&plan.programs.join("etcd"))));
    if let Some(other) = &plan.other_etcd {
        report.fact(OTHER_ETCD, version(&other.join("etcd")));
    }
    report.fact("Redis", format!("{}, as Debian builds it", version(&plan.programs.join("redis-server"))));
    report
        .fact("nodes", "etcd and cinnabar: three that vote; reads of cinnabar: one edge that follows them. Redis: one");
    report.fact("values", format!("{} random bytes", plan.value_bytes));
    let rounds = format!(
        "{} of {:?} each, every system in turn; figures are medians over the rounds",
        plan.rounds, plan.duration
    );
    report.fact("rounds", rounds);
    report.fact("disk", format!("{}, one under every node of all systems", file_system(&plan.data)));
    report.fact("callers", "all in one process; each asks again when it was answered");
}

/// Runs a section until `end`. If it is not done by then, its name is added to `late`, and its servers end when it is
/// dropped.
async fn in_time<T>(
    end: Duration,
    section: impl Future<Output = T>,
    name: &'static str,
    late: &mut Vec<&'static str>,
) -> Option<T> {
    let left = end.saturating_sub(RealClock::new().monotonic());
    let section = Box::pin(tokio::time::timeout(left, section)).await.ok();
    if section.is_none() {
        late.push(name);
    }
    section
}
