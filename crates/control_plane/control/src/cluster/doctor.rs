//! Diagnoses the cluster's current health. `cinnabar doctor`, `cinnabar cluster status` and the metrics show the same
//! findings.
//!
//! A finding has a kind, such as `edge_silent`, and a case for each node that it applies to. [`survey`] gathers what
//! this node knows, and [`rules`] turns that into findings.
//!
//! **Invariants**
//! 1. A diagnosis uses the reports that nodes have sent, so it works without a quorum and never waits.
//! 2. Nothing in the cluster acts on a finding.

mod apps;
pub(crate) mod expiry;
mod kinds;
pub(crate) mod memory;
mod rollouts;
mod rules;
mod setup;
mod storage;
mod survey;
mod tree;
mod workers;

use std::{fs, path::Path, sync::Arc, time::Duration};

use consensus::DataFault;
use futures::FutureExt;
use runtime::{
    Sampler,
    config::ControlConfig,
    jobs::{Job, JobResult, Outcome, step},
    listen::ListenerHealth,
    tls::ServerTls,
};
use rustix::time::{ClockId, clock_gettime};
use state::{State, limits::PAGE_MAX};
use types::{LogIndex, NodeId};
use wire::{
    internal::{ControlCondition, NodeCondition},
    v1,
    v1::FindingKind,
};

use self::memory::{Progress, Scan};
use crate::{
    cluster::{
        bootstrap::{FIRST_OPERATOR, LOG_DIR},
        progress::is_disk_stalled,
    },
    core::Core,
    error::{ApiError, IntoApi},
    keys::{exposure, run_blocking},
};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node delays its exit after Raft has stopped, so that its last report reaches its peers.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The shortest interval between exports of findings as metrics. A diagnosis examines every node, so the interval grows
/// with the fleet.
const PUBLISH_INTERVAL_MIN: Duration = Duration::from_secs(3);
const PUBLISH_INTERVAL_MAX: Duration = Duration::from_secs(15);
const PUBLISH_PAUSE_PER_EDGE: Duration = Duration::from_millis(15);
/// The pause after a scan of all secrets, as a multiple of the scan's CPU time. The pause is at least
/// [`SCAN_INTERVAL`].
const SCAN_PAUSE_FACTOR: u32 = 100;
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// A `doctor` request rescans all secrets only if the last scan took no more CPU time than this.
const QUICK_SCAN_MAX: Duration = Duration::from_millis(250);
/// Secret counts are capped at this value, because a higher one would not be more useful.
const COUNTED_MAX: usize = 10_000;

/// The findings that mean a control node is not keeping up with the Raft log. This module writes them to the node's
/// log, because the Raft library does not report these problems.
const LAGGING: [FindingKind; 3] =
    [FindingKind::ControlDiverged, FindingKind::ControlWentBack, FindingKind::ControlBehind];

/// Diagnoses the cluster. Runs on a blocking thread, because it examines every node.
pub(crate) async fn diagnose(
    core: &Arc<Core>,
    state: State,
    leader: Option<NodeId>,
) -> Result<v1::DiagnoseReply, ApiError> {
    let core = core.clone();
    run_blocking(move || build_diagnosis(&core, &state, leader)).await?
}

fn build_diagnosis(core: &Core, state: &State, leader: Option<NodeId>) -> Result<v1::DiagnoseReply, ApiError> {
    let survey = survey::take(core, state, leader)?;
    Ok(v1::DiagnoseReply {
        node: core.name.to_string(),
        summary: Some(rules::summarize(&survey)),
        findings: rules::list_findings(&survey),
        ..Default::default()
    })
}

/// Returns the findings about lagging members and about too few voters.
pub(crate) async fn diagnose_voters(
    core: &Arc<Core>,
    state: State,
    leader: Option<NodeId>,
) -> Result<Vec<v1::Finding>, ApiError> {
    let voters = core.name_nodes(core.consensus.membership().voters.into_iter().map(|(voter, _)| voter));
    let mut findings = diagnose(core, state, leader).await?.findings;

    findings.retain_mut(|finding| match finding.kind() {
        FindingKind::WritesStalled | FindingKind::NoSpareVoter | FindingKind::Removed => true,
        FindingKind::DiskStalled => {
            finding.cases.retain(|case| voters.contains(&case.node));
            finding.count = finding.cases.len() as u32;
            finding.count > 0
        }
        kind => LAGGING.contains(&kind),
    });
    Ok(findings)
}

/// Rescans all tokens and secrets if the last scan was quick, so that an operator sees the effect of a fix immediately.
/// Otherwise returns the age of that scan.
pub(crate) async fn rescan_if_quick(core: &Arc<Core>, state: &State) -> Result<Option<Duration>, ApiError> {
    let last = core.doctor.scan();
    if last.cpu_time > QUICK_SCAN_MAX {
        return Ok(Some(core.clock.monotonic().saturating_sub(last.began)));
    }

    let core = core.clone();
    let state = state.clone();
    run_blocking(move || run_scan(&core, &state)).await?.into_api().map(|()| None)
}

fn run_scan(core: &Core, state: &State) -> Result<(), state::RecordError> {
    let began = core.clock.monotonic();
    let started = read_thread_cpu_time();
    let now = core.now();

    let is_first = |operator: &state::Operator| {
        operator.token.name.as_str() == FIRST_OPERATOR && operator.token.expires.is_none_or(|expires| expires > now)
    };
    let is_first_token_valid =
        state::read_all_pages(|after| state.operators(after, PAGE_MAX, is_first)).next().transpose()?.is_some();

    let exposed = exposure::count_exposed(state, &core.runners, COUNTED_MAX)?;
    let cases = [
        workers::list_outdated(state, &core.runners)?,
        rollouts::list_unfinished(state)?,
        rollouts::list_unusable_plans(core, state)?,
        apps::list_findings(core, state)?,
        storage::list_findings(state)?,
        super::issuers::overlaps::list_findings(state)?,
        super::rotators::list_findings(core, state)?,
    ]
    .concat();
    let overdue = state.overdue(now, COUNTED_MAX).iter().map(|(_, count)| count).sum();
    let expiring = expiry::find_expiring_tokens(state, now.max(state.last_time()))?;

    core.doctor.record_scan(Scan {
        is_first_token_valid,
        expiring,
        exposed,
        cases,
        overdue,
        began,
        cpu_time: read_thread_cpu_time().saturating_sub(started),
    });
    Ok(())
}

/// A scan's cost is not its elapsed time: one scan on a busy or paused machine would leave findings stale for minutes.
fn read_thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Starts the jobs that report this node's condition to its peers and export findings as metrics.
pub(crate) fn start(core: &Arc<Core>, config: &ControlConfig, tls: ServerTls, listener_health: ListenerHealth) {
    core.spawn(
        "report this node's condition",
        report_condition(Arc::new(ConditionSource {
            core: core.clone(),
            config: config.clone(),
            tls,
            listener_health,
        })),
    );
    setup::watch(core, Arc::new(config.clone()));

    let job = |name, interval| Job { delay: interval, ..Job::new(name, interval) };
    core.jobs.start(job("scan_secrets", SCAN_INTERVAL), core.clone(), |core| step(refresh_scan(core)));
    core.jobs.start(job("diagnose", PUBLISH_INTERVAL_MIN), (core.clone(), Vec::new()), |(core, lagging)| {
        step(publish_findings(core, lagging))
    });
}

/// The inputs for measuring this node's condition.
struct ConditionSource {
    core: Arc<Core>,
    config: ControlConfig,
    tls: ServerTls,
    listener_health: ListenerHealth,
}

impl ConditionSource {
    /// Measures the fields that require disk access. Blocking.
    fn measure(&self, has_stopped: bool) -> ControlCondition {
        let data_dir = &self.config.node.data_dir;
        let has_write_failed =
            self.core.consensus.status().snapshot_error.is_some() || has_stopped && !is_writable(data_dir);
        let corrupt_files = consensus::list_corrupt_files(&*self.core.enrolment.disk, &data_dir.join(LOG_DIR));

        ControlCondition {
            machine: Some(enrol::measure_condition(
                data_dir,
                &self.config.join,
                &self.tls,
                &self.listener_health,
                has_write_failed,
            )),
            lost_history: super::lost_history::describe(&self.core).unwrap_or_default(),
            former_nodes: self.core.succession.warning.lock().clone(),
            // A directory that cannot be listed counts as one corrupt file.
            corrupt_files: corrupt_files.map_or(1, |files| files.len() as u32),
            ..ControlCondition::default()
        }
    }
}

/// Periodically reports this node's condition to its peers. Reporting does not wait for startup to finish, so peers
/// also learn about a node that is stuck starting, for example after losing log entries.
async fn report_condition(source: Arc<ConditionSource>) {
    let core = &source.core;
    let mut sampler = Sampler::default();
    let mut stop_reason = None;

    loop {
        let has_stopped = stop_reason.is_some();
        let measuring = source.clone();
        let measured = sampler.sample(move || measuring.measure(has_stopped)).await;

        let status = core.consensus.status();
        let health = core.consensus.health();
        let members: Vec<NodeId> = status.voters.iter().chain(&status.learners).map(|(node, _)| *node).collect();
        let machine = NodeCondition {
            failing_jobs: describe_failing_jobs(core, status.scrub_failure.as_deref()),
            disk_stalled: is_disk_stalled(&health),
            ..measured.machine.unwrap_or_default()
        };
        let condition = ControlCondition {
            machine: Some(machine),
            resigned_because: health.resigned_because.unwrap_or_default(),
            stop_reason: stop_reason.clone().unwrap_or_default(),
            applied_index: status.applied.map_or(0, LogIndex::get),
            setup: core.doctor.setup.lock().clone(),
            went_back: matches!(status.data_fault, Some(DataFault::Lost(_))),
            members: members.iter().map(|node| node.get()).collect(),
            ..measured
        };

        core.peer_reports.record_condition(core.node, Some(condition));
        if has_stopped {
            return core.peer_reports.notify_change();
        }

        // Record the cluster's progress, as the baseline for detecting lag.
        let comparable = members.iter().filter(|node| !status.peer_faults.contains_key(node));
        let index = comparable
            .filter_map(|node| core.peer_reports.condition(*node))
            .map(|condition| condition.applied_index)
            .max();
        let position = core.consensus.local_state().position();
        let progress =
            Progress { index: index.unwrap_or(0), position, wanted: core.publisher.acks().wanted().min(position) };
        core.doctor.record_progress(core.clock.monotonic(), progress);

        tokio::select! {
            biased;
            is_running = core.pause(REPORT_INTERVAL) => if !is_running { return },
            reason = core.consensus.stopped() => stop_reason = Some(reason.to_string()),
        }
    }
}

fn describe_failing_jobs(core: &Core, scrub_failure: Option<&str>) -> String {
    let jobs = core.jobs.describe_failing();
    match scrub_failure {
        None => jobs,
        Some(reason) if jobs.is_empty() => format!("scrub: {reason}"),
        Some(_) => format!("scrub, {jobs}"),
    }
}

/// Attempts a write, because a file system that rejects writes after an error is not always flagged read-only.
fn is_writable(dir: &Path) -> bool {
    let probe = dir.join("probe");
    let written = fs::write(&probe, [1]);
    fs::remove_file(&probe).and(written).is_ok()
}

/// If Raft has stopped by itself, waits briefly so that a report with the reason reaches the peers. Otherwise they
/// would see only a timeout.
pub(crate) async fn wait_for_last_report(core: &Core) {
    if core.consensus.stopped().now_or_never().is_some() && !core.peer_reports.connected_peers().is_empty() {
        core.pause(LAST_REPORT_TIMEOUT).await;
    }
}

async fn refresh_scan(core: &Arc<Core>) -> JobResult {
    let counting = core.clone();
    run_blocking(move || run_scan(&counting, &counting.consensus.local_state())).await?.into_api()?;
    Ok(Outcome::RunAgainIn(SCAN_INTERVAL.max(core.doctor.scan().cpu_time * SCAN_PAUSE_FACTOR)))
}

async fn publish_findings(core: &Arc<Core>, lagging: &mut Vec<(String, FindingKind)>) -> JobResult {
    // Skip the diagnosis until the node is serving, because its information is still incomplete.
    if !core.is_open() {
        return Ok(Outcome::Skipped);
    }

    let leader = core.leader().await;
    let diagnosis = diagnose(core, core.consensus.local_state(), leader).await?;

    let is_leader = leader == Some(core.node);
    set_gauges(&diagnosis, is_leader);
    *lagging = if is_leader { log_lagging(&diagnosis.findings, lagging) } else { Vec::new() };

    let edges = diagnosis.summary.map_or(0, |summary| summary.edges);
    Ok(Outcome::RunAgainIn((PUBLISH_PAUSE_PER_EDGE * edges).clamp(PUBLISH_INTERVAL_MIN, PUBLISH_INTERVAL_MAX)))
}

fn set_gauges(diagnosis: &v1::DiagnoseReply, is_leader: bool) {
    for kind in kinds::KINDS {
        let count =
            diagnosis.findings.iter().find(|finding| finding.kind() == kind.kind).map_or(0, |finding| finding.count);
        let grade = if kind.is_fault { "fault" } else { "warning" };
        metrics::gauge!("cinnabar_control_findings", "kind" => kind.name(), "grade" => grade).set(count);
    }

    metrics::gauge!("cinnabar_control_leads").set(u8::from(is_leader));
    if let Some(summary) = &diagnosis.summary {
        metrics::gauge!("cinnabar_control_voters").set(summary.voters);
        metrics::gauge!("cinnabar_control_voters_up_to_date").set(summary.voters_up_to_date);
    }
}

/// Logs the members that have started or stopped lagging, or whose reason has changed. Returns the lagging members.
fn log_lagging(findings: &[v1::Finding], before: &[(String, FindingKind)]) -> Vec<(String, FindingKind)> {
    let mut lagging = Vec::new();
    for finding in findings.iter().filter(|finding| LAGGING.contains(&finding.kind())) {
        for case in &finding.cases {
            let member = (case.node.clone(), finding.kind());
            if !before.contains(&member) {
                tracing::warn!(
                    node = case.node,
                    seen = case.seen,
                    causes = finding.causes,
                    "a member is not keeping up with the Raft log"
                );
            }
            lagging.push(member);
        }
    }

    for (node, _) in before.iter().filter(|(node, _)| lagging.iter().all(|(other, _)| other != node)) {
        tracing::info!(node, "a lagging member has caught up or is gone");
    }
    lagging
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_that_waits_for_a_core_still_counts_as_quick() {
        let started = read_thread_cpu_time();
        std::thread::sleep(QUICK_SCAN_MAX);

        let cost = read_thread_cpu_time().saturating_sub(started);
        assert!(!cost.is_zero() && cost < QUICK_SCAN_MAX, "{cost:?}");
    }
}
