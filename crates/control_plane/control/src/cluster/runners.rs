//! Tracks the reports of Worker runners: which versions are running, and which fail to start.
//!
//! A runner (`cinnabar worker run`) reports to its edge every few seconds. The edge sends that to one control node,
//! which passes it on to the others. Reports stay in memory only. Users see them beside a worker's versions, and the
//! leader retires the replaced versions that no runner needs.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use runtime::jobs::{Job, step};

use state::{
    CommandBody, State,
    limits::WORKER_DRAIN,
    record::{ReplacedVersion, WorkerRecord},
};
use types::{AccountId, NodeId, UnixMillis, WorkerName, WorkerVersionId};
use wire::{
    internal::{RunnerReport, RunnerReported, RunnerVersion, runners_client::RunnersClient},
    parse::FieldError,
    v1::{self, WorkerRunState},
};

use crate::{core::Core, error::ApiError};

/// A runner's last report is discarded after this long.
const REPORT_TTL: Duration = Duration::from_secs(16);

const RETIRE_INTERVAL: Duration = Duration::from_secs(2);
const RUNNERS_PER_EDGE_MAX: usize = 16;
const VERSIONS_MAX: usize = 20_000;
const REASON_BYTES_MAX: usize = 1000;

/// The last report of each runner, keyed by the edge's id and the runner's Unix user id.
#[derive(Default)]
pub(crate) struct Runners(Mutex<BTreeMap<(NodeId, u32), Arc<Report>>>);

struct Report {
    edge: NodeId,
    /// The monotonic time of arrival.
    received: Duration,
    accounts: Vec<AccountId>,
    /// The status of each version. The key omits the Worker, because version ids are unique across all Workers.
    versions: BTreeMap<WorkerVersionId, (WorkerRunState, String)>,
}

/// The current reports of the runners of one account.
pub(crate) struct AccountRunners(Vec<Arc<Report>>);

impl Runners {
    fn insert(&self, user: u32, report: Report) -> Result<(), FieldError> {
        let mut all = self.0.lock();
        let key = (report.edge, user);
        let edge_range = (report.edge, 0)..=(report.edge, u32::MAX);
        if !all.contains_key(&key) && all.range(edge_range).count() >= RUNNERS_PER_EDGE_MAX {
            return Err(FieldError::too_large(
                "user",
                format!("exceeds the limit of {RUNNERS_PER_EDGE_MAX} runners on one edge"),
            ));
        }
        all.insert(key, Arc::new(report));
        Ok(())
    }

    pub(crate) fn is_running(&self, version: WorkerVersionId) -> bool {
        self.0.lock().values().any(|report| report.runs(version))
    }

    pub(crate) fn of_account(&self, account: AccountId) -> AccountRunners {
        AccountRunners(self.0.lock().values().filter(|report| report.accounts.contains(&account)).cloned().collect())
    }
}

impl AccountRunners {
    pub(crate) fn count(&self) -> u32 {
        self.0.len() as u32
    }

    /// Finds a runner that still serves an older version of the Worker because the deployed version fails to start.
    /// Returns that runner's edge.
    pub(crate) fn find_stand_in(
        &self,
        state: &State,
        account: AccountId,
        worker: &WorkerName,
    ) -> Result<Option<NodeId>, state::RecordError> {
        let Some(record) = state.worker(account, worker)? else { return Ok(None) };
        let replaced = state.worker_serving(account, worker, &record)?.replaced;

        let fails = |report: &Report| {
            record.deployed().any(|new| matches!(report.versions.get(&new), Some((WorkerRunState::Failed, _))))
        };
        Ok(self
            .0
            .iter()
            .find(|report| fails(report) && replaced.iter().any(|old| report.runs(old.version)))
            .map(|report| report.edge))
    }

    /// Counts the runners at which a version runs or fails. Returns `None` if no runner has mentioned it.
    pub(crate) fn summarize(&self, state: &State, version: WorkerVersionId) -> Option<v1::WorkerRun> {
        let mut summary = None;
        for (edge, (run_state, reason)) in
            self.0.iter().filter_map(|report| Some((report.edge, report.versions.get(&version)?)))
        {
            let run =
                summary.get_or_insert_with(|| v1::WorkerRun { version_id: version.to_string(), ..Default::default() });
            match run_state {
                WorkerRunState::Running => run.running += 1,
                WorkerRunState::Failed if run.failed > 0 => run.failed += 1,
                WorkerRunState::Failed => {
                    let name =
                        state.node(edge).ok().flatten().map_or_else(|| edge.to_string(), |node| node.name.to_string());
                    run.failed = 1;
                    run.failed_at = name;
                    run.reason = reason.clone();
                }
                WorkerRunState::Starting | WorkerRunState::Unspecified => {}
            }
        }
        summary
    }
}

impl Report {
    fn runs(&self, version: WorkerVersionId) -> bool {
        self.versions.get(&version).is_some_and(|(state, _)| *state == WorkerRunState::Running)
    }
}

/// Stores an edge's report, and forwards it to the other control nodes.
pub(crate) async fn publish_report(
    core: &Core,
    edge: NodeId,
    report: RunnerReport,
) -> Result<RunnerReported, ApiError> {
    let report = RunnerReport { edge: edge.get(), ..report };
    store_report(core, &report)?;
    // Forwarding is best effort, because the runner reports again within seconds.
    core.forward_report(|channel| async { RunnersClient::new(channel).report(report.clone()).await.is_ok() }).await;
    Ok(RunnerReported {})
}

pub(crate) fn store_report(core: &Core, report: &RunnerReport) -> Result<RunnerReported, ApiError> {
    if report.versions.len().max(report.accounts.len()) > VERSIONS_MAX {
        return Err(FieldError::too_large("versions", format_args!("has more than {VERSIONS_MAX} entries")).into());
    }

    let parse_version = |row: &RunnerVersion| {
        let reason = row.reason[..row.reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned();
        Ok((row.version_id.parse().map_err(|error| FieldError::malformed("versions", error))?, (row.state(), reason)))
    };
    let parse_account = |id: &String| id.parse().map_err(|error| FieldError::malformed("accounts", error));
    let parsed = Report {
        edge: NodeId::new(report.edge),
        received: core.clock.monotonic(),
        accounts: report.accounts.iter().map(parse_account).collect::<Result<_, _>>()?,
        versions: report.versions.iter().map(parse_version).collect::<Result<_, FieldError>>()?,
    };

    core.runners.insert(report.user, parsed)?;
    Ok(RunnerReported {})
}

/// Starts the jobs that discard expired runner reports and, on the leader, retire replaced Worker versions.
pub(crate) fn start_jobs(core: &Arc<Core>) {
    // The job is delayed, because a node that has just started lacks reports from some runners.
    let core = core.clone();
    let job = Job { delay: REPORT_TTL, ..Job::new("retire_worker_versions", RETIRE_INTERVAL) };
    core.leader_jobs().start(job, core.clone(), |core| step(retire_versions(core)));

    core.jobs.clone().watch(Job::new("forget_runners", RETIRE_INTERVAL), move || {
        core.runners.0.lock().retain(|_, report| core.clock.monotonic() < report.received + REPORT_TTL);
    });
}

async fn retire_versions(core: &Core) -> Result<(), ApiError> {
    for body in plan_retirements(core)? {
        core.propose_own(body).await?;
    }
    Ok(())
}

fn plan_retirements(core: &Core) -> Result<Vec<CommandBody>, state::RecordError> {
    let state = core.consensus.local_state();
    let mut commands = Vec::new();

    for account in state.accounts_with_workers() {
        let runners = core.runners.of_account(account);
        for (worker, record) in state.workers(account)? {
            let replaced = state.worker_serving(account, &worker, &record)?.replaced;
            commands.extend(plan_retirement(account, worker, &record, &replaced, &runners, core.clock.wall()));
        }
    }
    Ok(commands)
}

/// Builds the command that retires a Worker's replaced versions and records which are still served. Returns `None` if
/// nothing would change.
fn plan_retirement(
    account: AccountId,
    worker: WorkerName,
    record: &WorkerRecord,
    replaced: &[ReplacedVersion],
    AccountRunners(reports): &AccountRunners,
    now: UnixMillis,
) -> Option<CommandBody> {
    let successor_starts = reports.iter().any(|report| record.deployed().all(|version| report.runs(version)));
    let mut retired = Vec::new();
    let mut still_served = Vec::new();
    let mut has_changed = false;

    for (index, old) in replaced.iter().enumerate() {
        // After every deploy, runners briefly keep serving the old version. That is normal, so record the version as
        // still served only once half of `WORKER_DRAIN` has passed.
        let is_late = old.since.plus(WORKER_DRAIN / 2) <= now;
        let is_still_served = if reports.is_empty() {
            old.is_still_served
        } else {
            is_late && reports.iter().any(|report| report.runs(old.version))
        };

        // Until a newer version is known to start, keep two fallbacks for runners that start later: the most recently
        // replaced version, and the last one known to be good.
        let is_fallback = !successor_starts && (index == 0 || index + 1 == replaced.len());
        if is_still_served {
            still_served.push(old.version);
        } else if !is_fallback && old.since.plus(WORKER_DRAIN) <= now {
            retired.push(old.version);
        }
        has_changed |= is_still_served != old.is_still_served;
    }

    if !has_changed && retired.is_empty() {
        return None;
    }
    Some(CommandBody::RetireWorkerVersions { account, worker, retired, still_served })
}

#[cfg(test)]
mod tests {
    use state::record::{Deployment, VersionShare};
    use types::DeploymentId;

    use super::*;

    fn version(number: u8) -> WorkerVersionId {
        WorkerVersionId::from_bytes([number; 16])
    }

    /// Plans a retirement `seconds` after version 4 replaced versions 3, 2 and 1. `runners` has the version that each
    /// runner runs. Returns the retired versions, and the replaced versions that are still served.
    fn plan(runners: &[u8], seconds: u64) -> Option<(Vec<u8>, Vec<u8>)> {
        let since = UnixMillis::new(0);
        let shares = vec![VersionShare { version: version(4), basis_points: 10_000 }];
        let id = DeploymentId::from_bytes([0; 16]);
        let author = "ci".parse().unwrap();
        let deployments = vec![Deployment { id, created: since, author, message: String::new(), shares }];
        let record = WorkerRecord { created: since, newest: 4, tags: Vec::new(), routes: Vec::new(), deployments };
        let replaced =
            [3, 2, 1].map(|number| ReplacedVersion { version: version(number), since, is_still_served: false });

        let report = |number: &u8| {
            let versions = [(version(*number), (WorkerRunState::Running, String::new()))].into();
            Arc::new(Report { edge: NodeId::new(1), received: Duration::ZERO, accounts: Vec::new(), versions })
        };
        let account = AccountId::from_bytes([0; 16]);
        let worker = "shop".parse().unwrap();
        let runners = AccountRunners(runners.iter().map(report).collect());

        let numbers = |versions: Vec<WorkerVersionId>| versions.iter().map(|version| version.as_bytes()[0]).collect();
        match plan_retirement(account, worker, &record, &replaced, &runners, UnixMillis::new(seconds * 1000))? {
            CommandBody::RetireWorkerVersions { retired, still_served, .. } => {
                Some((numbers(retired), numbers(still_served)))
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn unused_worker_version_is_retired_after_drain_period() {
        assert_eq!(plan(&[4], 29), None);
        assert_eq!(plan(&[4], 30), Some((vec![3, 2, 1], vec![])));
        assert_eq!(plan(&[4, 2], 1), None);
        assert_eq!(plan(&[4, 2], 15), Some((vec![], vec![2])));
        assert_eq!(plan(&[4, 2], 30), Some((vec![3, 1], vec![2])));
        assert_eq!(plan(&[], 30), Some((vec![2], vec![])), "without a runner, the last and the oldest stay");
    }
}
