//! Runs the health check of `exec --check`, for a service that hangs or returns errors instead of exiting.
//!
//! After each start, the check runs until it first passes, which shows how long the service takes to become ready. If
//! the service has rollout candidates, the check continues until their rollouts end. The candidates are reported as
//! pending whenever it fails, so the soak time starts over.
//!
//! Without candidates, nothing is rolled back. A check that does not pass in time is then reported as the service's
//! problem, until it passes. Until then, the service also holds the values with which it last passed.

use std::{ffi::OsString, os::unix::process::CommandExt, process::Stdio, time::Duration};

use cli_core::Output;
use runtime::child::{self, Role};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::time::{Instant, sleep_until, timeout};
use wire::v1::ReaderProblem;

use super::{handover::PIPE_VARIABLE, systemd::NOTIFY_SOCKET, tree::HelperExits};
use crate::{
    candidate::{Candidate, CandidateStatus},
    edge_reader::EdgeReader,
    in_use::InUse,
    launch::Launch,
};

const INTERVAL: Duration = Duration::from_secs(1);
const RUN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the check may keep failing with a candidate. After a start, twice the last startup time applies if that is
/// longer.
const FAILING_MAX: Duration = Duration::from_secs(10);
/// The startup time that is assumed until one has been measured.
const STARTUP_ASSUMED: Duration = Duration::from_secs(30);

pub(super) enum CheckEvent {
    /// The check has passed for the first time, this long after the start.
    Ready(Duration),
    /// The check has failed for too long with candidates. They are to blame if it passes with the old values within
    /// `startup_allowed`.
    Failed { startup_allowed: Duration },
}

pub(super) struct HealthCheck<'a> {
    script: Option<&'a str>,
    exits: HelperExits,
    /// How long the service last took to become ready.
    startup: Duration,
    /// `None` while nothing needs to be checked.
    service: Option<CheckedService>,
    /// The tags of the values with which the check last passed.
    last_working: Vec<u64>,
    /// The check has been reported as failing, and has not passed since.
    is_failing: bool,
    /// The last run has failed, and the service had candidates.
    has_failed_in_rollout: bool,
    out: Output,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CheckResult {
    Passed,
    Failed,
    /// The shell could not find or run the command, which waiting will not fix.
    NotRunnable,
}

struct CheckedService {
    environment: Vec<(OsString, OsString)>,
    tags: Vec<u64>,
    candidates: Vec<Candidate>,
    started: Instant,
    last_pass: Option<Instant>,
}

impl<'a> HealthCheck<'a> {
    pub(super) fn new(script: Option<&'a str>, exits: HelperExits, out: Output) -> Self {
        Self {
            script,
            exits,
            startup: STARTUP_ASSUMED,
            service: None,
            last_working: Vec::new(),
            is_failing: false,
            has_failed_in_rollout: false,
            out,
        }
    }

    /// Call this after `in_use` has been set for the same launch.
    pub(super) fn record_start(&mut self, launch: &Launch, in_use: &InUse) {
        if self.script.is_none() {
            return;
        }

        self.has_failed_in_rollout = false;
        let environment = launch.environment().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let service = CheckedService {
            environment,
            tags: launch.variables().iter().map(|variable| variable.tag).collect(),
            candidates: launch.list_candidates(),
            started: Instant::now(),
            last_pass: None,
        };
        service.report(in_use, false);
        // A rollout keeps the old values by itself.
        if self.is_failing || service.candidates.is_empty() {
            in_use.keep_values(&service.list_replaced(&self.last_working));
        }
        if self.is_failing {
            in_use.note_problem(ReaderProblem::CheckFailing);
        }
        self.service = Some(service);
    }

    /// Whether the service fails its check, so that it may never respond to a signal.
    pub(super) fn may_be_hung(&self) -> bool {
        let has_worked_before = !self.last_working.is_empty();
        self.has_failed_in_rollout || (has_worked_before && self.has_yet_to_pass())
    }

    /// Whether there is a check, and it has not passed since the last start.
    pub(super) fn has_yet_to_pass(&self) -> bool {
        self.service.as_ref().is_some_and(|service| service.last_pass.is_none())
    }

    /// Repeats the check until something must be done about its results. This is safe to cancel.
    pub(super) async fn next_event(&mut self, edge: &EdgeReader, in_use: &InUse) -> CheckEvent {
        while let (Some(script), Some(service)) = (self.script, &mut self.service) {
            sleep_until(Instant::now() + INTERVAL).await;
            service.forget_promoted(edge, in_use).await;
            if service.candidates.is_empty() && service.last_pass.is_some() {
                self.service = None;
                break;
            }

            // Errors are expected while an ordinary start is in progress, so they are shown only for candidates.
            let stderr = if service.candidates.is_empty() { Stdio::null() } else { Stdio::inherit() };
            let result = service.run_check(script, stderr, &self.exits).await;
            self.has_failed_in_rollout = result != CheckResult::Passed && !service.candidates.is_empty();
            service.report(in_use, result == CheckResult::Passed);
            if result == CheckResult::Passed {
                in_use.release_values(&service.list_replaced(&self.last_working));
                if std::mem::take(&mut self.is_failing) {
                    in_use.note_problem(ReaderProblem::Unspecified);
                    self.out.warn("the health check passes again");
                }
                self.last_working.clone_from(&service.tags);
                if service.last_pass.replace(Instant::now()).is_none() {
                    self.startup = service.started.elapsed();
                    return CheckEvent::Ready(self.startup);
                }
                continue;
            }

            let startup_allowed = FAILING_MAX.max(2 * self.startup);
            let deadline = service.last_pass.map_or(service.started + startup_allowed, |at| at + FAILING_MAX);
            if !service.candidates.is_empty() && Instant::now() >= deadline {
                self.service = None;
                return CheckEvent::Failed { startup_allowed };
            }

            let is_hopeless = result == CheckResult::NotRunnable || Instant::now() >= deadline;
            if service.candidates.is_empty() && is_hopeless && !self.is_failing {
                // Run it once more, to show its error.
                if service.run_check(script, Stdio::inherit(), &self.exits).await == CheckResult::Passed {
                    continue;
                }
                self.is_failing = true;
                in_use.note_problem(ReaderProblem::CheckFailing);
                self.out.warn(if self.last_working.is_empty() {
                    "the health check has never passed: fix `--check`, or the service"
                } else {
                    "the health check passed with the old values, but fails with the new ones"
                });
            }
        }
        std::future::pending().await
    }
}

impl CheckedService {
    /// All values are pending until the check first passes. After that, only candidates become pending again.
    fn report(&self, in_use: &InUse, is_working: bool) {
        if self.last_pass.is_none() {
            in_use.mark(&self.tags, is_working);
        }
        let tags: Vec<_> = self.candidates.iter().map(|candidate| candidate.tag).collect();
        in_use.mark(&tags, is_working);
    }

    /// Lists those of `earlier` that the service has no more.
    fn list_replaced(&self, earlier: &[u64]) -> Vec<u64> {
        earlier.iter().copied().filter(|tag| !self.tags.contains(tag)).collect()
    }

    async fn forget_promoted(&mut self, edge: &EdgeReader, in_use: &InUse) {
        for candidate in self.candidates.clone() {
            if candidate.fetch_status(edge).await.is_ok_and(|status| status == CandidateStatus::Promoted) {
                in_use.mark(&[candidate.tag], true);
                self.candidates.retain(|other| other.tag != candidate.tag);
            }
        }
    }

    async fn run_check(&self, script: &str, stderr: Stdio, exits: &HelperExits) -> CheckResult {
        let variables = self.environment.iter().map(|(name, value)| (name, value));
        let Ok(mut command) = child::prepare("/bin/sh", Role::Service, variables) else {
            return CheckResult::NotRunnable;
        };
        command.args(["-c", script]).env_remove(PIPE_VARIABLE).env_remove(NOTIFY_SOCKET);
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr);
        let Ok(child) = command.spawn().map(|child| Pid::from_child(&child)) else { return CheckResult::Failed };

        let mut group = KillGroupOnDrop(Some(child));
        let Ok(Ok(status)) = timeout(RUN_TIMEOUT, exits.watch(child)).await else { return CheckResult::Failed };
        // The process has been reaped, so its id may be reused.
        group.0 = None;
        match status.exit_status() {
            Some(0) => CheckResult::Passed,
            Some(126 | 127) => CheckResult::NotRunnable,
            _ => CheckResult::Failed,
        }
    }
}

struct KillGroupOnDrop(Option<Pid>);

impl Drop for KillGroupOnDrop {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // An error means that the check has just exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}
