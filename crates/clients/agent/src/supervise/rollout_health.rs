//! Tracks which of the command's values are rollout candidates.
//!
//! If the command fails while it holds candidates, all of them are reported, because any could be the cause. The
//! command then uses their fallback versions for the rest of the rollout. This needs only the edge, so it works without
//! the control plane.
//!
//! The failure counts only once the command has run longer with the old values than it did with the candidates. If the
//! real cause is elsewhere, such as a database outage, the command fails with the old values too. After a failed
//! health check, it counts once the check has passed with the old values in the time that the candidates were given.

use std::time::Duration;

use cli_core::{Failure, Output};
use rustix::process::WaitStatus;
use tokio::time::Instant;

use crate::{
    candidate::{Candidate, CandidateStatus},
    edge_reader::EdgeReader,
};

/// A candidate is blamed once the command has run twice as long with the old values as it did with the candidate. These
/// constants are the minimum and maximum of that time.
const COMPARISON_MIN: Duration = Duration::from_millis(1500);
const COMPARISON_MAX: Duration = Duration::from_secs(120);

#[derive(Clone, Default)]
pub(super) struct RolloutHealth {
    /// The candidates that the running command holds.
    running: Vec<Candidate>,
    pub(super) failed: Vec<Candidate>,
    reason: String,
    /// When the running command was started, or `None` while no command runs.
    started: Option<Instant>,
    comparison: Comparison,
}

/// What the command must do with the old values before its earlier failure is blamed on the candidates.
#[derive(Clone, Copy, Default)]
enum Comparison {
    #[default]
    Done,
    RunFor(Duration),
    PassCheckWithin(Duration),
}

impl RolloutHealth {
    pub(super) fn record_start(&mut self, candidates: Vec<Candidate>) {
        self.running = candidates;
        self.started = Some(Instant::now());
    }

    /// Handles the exit of a command that was restarted with the old values. If it succeeded, reports the candidates as
    /// failed.
    pub(super) async fn conclude(&mut self, edge: &EdgeReader, status: WaitStatus, out: Output) {
        if self.failed.is_empty() {
            return;
        }
        if status.exit_status() != Some(0) {
            return out.warn("the command also fails with the old value, so this says nothing about the new one");
        }

        self.comparison = Comparison::Done;
        if let Err(failure) = self.sync_with_edge(edge).await {
            out.warn(&format!("cannot report the failure of the new value: {failure}"));
        }
    }

    /// Marks the candidates as failed after the command exited on its own. Returns the reason, or `None` if the command
    /// succeeded or held no candidates.
    pub(super) fn blame(&mut self, status: WaitStatus) -> Option<&str> {
        if self.running.is_empty() {
            return None;
        }
        self.reason = match (status.exit_status(), status.terminating_signal()) {
            (Some(0), _) | (None, None) => return None,
            (Some(code), _) => format!("the command exited with code {code}"),
            (None, Some(signal)) => format!("the command was killed by signal {signal}"),
        };

        let ran_for = self.started.take().map_or(Duration::ZERO, |at| at.elapsed());
        self.comparison = Comparison::RunFor((ran_for * 2).clamp(COMPARISON_MIN, COMPARISON_MAX));
        self.failed.append(&mut self.running);
        Some(&self.reason)
    }

    /// Marks the candidates as failed after the health check has kept failing. Returns false if there are none.
    pub(super) fn blame_for_check(&mut self, startup_allowed: Duration) -> bool {
        if self.running.is_empty() {
            return false;
        }

        "the health check keeps failing".clone_into(&mut self.reason);
        self.comparison = Comparison::PassCheckWithin(startup_allowed);
        self.failed.append(&mut self.running);
        true
    }

    /// Records that the health check has first passed, `startup` after the start. If the old values needed longer than
    /// the candidates were given, the candidates are tried again.
    pub(super) fn record_ready(&mut self, startup: Duration) {
        let Comparison::PassCheckWithin(allowed) = self.comparison else { return };
        if startup > allowed {
            self.failed.clear();
        }
        self.comparison = Comparison::Done;
    }

    /// Reports the failed candidates, and stops tracking each candidate whose rollout is over. Reports are repeated,
    /// because an edge loses them when it restarts. This is safe to cancel.
    pub(super) async fn sync_with_edge(&mut self, edge: &EdgeReader) -> Result<(), Failure> {
        let do_old_values_work = match self.comparison {
            Comparison::Done => true,
            Comparison::RunFor(time) => self.started.is_some_and(|at| at.elapsed() >= time),
            Comparison::PassCheckWithin(_) => false,
        };
        for candidate in self.failed.clone() {
            if candidate.report_suspicion(edge, &self.reason, do_old_values_work).await? != CandidateStatus::RollingOut
            {
                self.failed.retain(|other| other.tag != candidate.tag);
            }
        }

        for candidate in self.running.clone() {
            // Keep a withdrawn candidate, because it may still crash the command before the restart.
            if candidate.fetch_status(edge).await? == CandidateStatus::Promoted {
                self.running.retain(|other| other.tag != candidate.tag);
            }
        }
        Ok(())
    }
}
