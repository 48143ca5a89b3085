//! Decides what is measured and in which order. Each round measures every system in turn, so that background load on
//! the machine affects all systems equally.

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

/// Runs the benchmark, and reports each step to `progress`. Panics if a system fails to start or rejects a request.
pub(crate) async fn run(plan: &Plan, progress: impl Fn(&str)) -> Report {
    let mut report = Report::default();
    describe_setup(plan, &mut report);
    let deadline = RealClock::new().monotonic() + plan.time_limit;
    let mut timed_out = Vec::new();

    if plan.wants("failover") && plan.has_own_network {
        let section = run_until(deadline, failover::measure(plan, &progress), "failover", &mut timed_out).await;
        report.sections.extend(section);
    }
    if let Some(vault) = &plan.vault
        && plan.wants("https")
    {
        let sections = run_until(deadline, https::measure(plan, vault, &progress), "https", &mut timed_out).await;
        report.sections.extend(sections.into_iter().flatten());
    }
    if plan.wants("writes") {
        let sections = run_until(deadline, writes::measure(plan, &progress), "writes", &mut timed_out).await;
        report.sections.extend(sections.into_iter().flatten());
    }
    if plan.wants("reads") {
        let sections = run_until(deadline, reads::measure(plan, &progress), "reads", &mut timed_out).await;
        report.sections.extend(sections.into_iter().flatten());
    }
    if plan.wants("propagation") {
        let section = run_until(deadline, propagation::measure(plan, &progress), "propagation", &mut timed_out).await;
        report.sections.extend(section);
    }
    if plan.wants("edge") {
        let section = run_until(deadline, edge_memory::measure(plan, &progress), "edge", &mut timed_out).await;
        report.sections.extend(section);
    }
    if plan.wants("footprint") {
        let sections = run_until(deadline, footprint::measure(plan, &progress), "footprint", &mut timed_out).await;
        report.sections.extend(sections.into_iter().flatten());
    }

    if !timed_out.is_empty() {
        report.fact(
            "left out",
            format!("{}: not done within {} minutes", timed_out.join(", "), plan.time_limit.as_secs() / 60),
        );
    }
    report
}

/// Adds the facts about the machine and the systems that a reader needs.
fn describe_setup(plan: &Plan, report: &mut Report) {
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

/// Runs a section until `deadline`. On timeout, adds its name to `timed_out` and drops it, which kills its servers.
async fn run_until<T>(
    deadline: Duration,
    section: impl Future<Output = T>,
    name: &'static str,
    timed_out: &mut Vec<&'static str>,
) -> Option<T> {
    let remaining = deadline.saturating_sub(RealClock::new().monotonic());
    let section = Box::pin(tokio::time::timeout(remaining, section)).await.ok();
    if section.is_none() {
        timed_out.push(name);
    }
    section
}
