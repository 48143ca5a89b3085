//! Tracks which of the command's values are rollout candidates.
//!
//! If the command fails while it holds candidates, all of them are reported, because any could be the cause. The
//! command then uses their fallback versions for the rest of the rollout. This needs only the edge, so it works without
//! the control plane.
//!
//! The failure counts only once the command has run longer with the old values than it did with the candidates. If the
//! real cause is elsewhere, such as a database outage, the command fails with the old values too.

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
    /// How long the command must run with the old values before its earlier failure is blamed on the candidates.
    comparison: Duration,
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

        self.comparison = Duration::ZERO;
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

        self.comparison =
            self.started.take().map_or(Duration::ZERO, |at| at.elapsed() * 2).clamp(COMPARISON_MIN, COMPARISON_MAX);
        self.failed.append(&mut self.running);
        Some(&self.reason)
    }

    /// Reports the failed candidates, and stops tracking each candidate whose rollout is over. Reports are repeated,
    /// because an edge loses them when it restarts. This is safe to cancel.
    pub(super) async fn sync_with_edge(&mut self, edge: &EdgeReader) -> Result<(), Failure> {
        let do_old_values_work = self.started.is_some_and(|at| at.elapsed() >= self.comparison);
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
