//! Remembers which of the command's values are candidates of a rollout.
//!
//! If the command fails while it has candidates, all of them are reported, because nobody knows which one is to blame.
//! The command then gets the versions before them for as long as their rollout runs. That needs only the edge, so it
//! also works without a control plane.
//!
//! The failure counts only once the command has outlived it with the old values. If the database is down, it fails with
//! those too.

use std::time::Duration;

use cli_core::{Failure, Output};
use rustix::process::WaitStatus;
use tokio::time::Instant;

use crate::{
    candidate::{Candidate, Standing},
    edge_reader::EdgeReader,
};

/// The command must run with the old values for twice as long as it did with the candidates, within these bounds.
const COMPARISON_MIN: Duration = Duration::from_millis(1500);
const COMPARISON_MAX: Duration = Duration::from_secs(120);

#[derive(Clone, Default)]
pub(super) struct RolloutHealth {
    /// The running command has these candidates.
    running: Vec<Candidate>,
    pub(super) failed: Vec<Candidate>,
    reason: String,
    /// None while no command runs.
    started: Option<Instant>,
    comparison: Duration,
}

impl RolloutHealth {
    pub(super) fn note_start(&mut self, candidates: Vec<Candidate>) {
        (self.running, self.started) = (candidates, Some(Instant::now()));
    }

    /// Settles the comparison when the command has exited with the old values.
    pub(super) async fn conclude(&mut self, edge: &EdgeReader, status: WaitStatus, out: Output) {
        if self.failed.is_empty() {
            return;
        }
        if status.exit_status() != Some(0) {
            return out.warn("the command also fails with the old value, so this says nothing about the new one");
        }
        self.comparison = Duration::ZERO;
        if let Err(failure) = self.exchange_news(edge).await {
            out.warn(&format!("cannot report the failure of the new value: {failure}"));
        }
    }

    /// Blames the candidates of a command that has ended by itself. Returns how it failed, or none if they are not to
    /// blame.
    pub(super) fn blame(&mut self, status: WaitStatus) -> Option<&str> {
        self.reason = match (status.exit_status(), status.terminating_signal()) {
            _ if self.running.is_empty() => return None,
            (Some(0), _) | (None, None) => return None,
            (Some(code), _) => format!("the command exited with code {code}"),
            (None, Some(signal)) => format!("the command was killed by signal {signal}"),
        };
        self.comparison =
            self.started.take().map_or(Duration::ZERO, |at| at.elapsed() * 2).clamp(COMPARISON_MIN, COMPARISON_MAX);
        self.failed.append(&mut self.running);
        Some(&self.reason)
    }

    /// Reports the failed candidates, and forgets those whose rollout is over. Reports are repeated, because an edge
    /// loses them when it restarts. This is safe to cancel.
    pub(super) async fn exchange_news(&mut self, edge: &EdgeReader) -> Result<(), Failure> {
        let do_old_values_work = self.started.is_some_and(|at| at.elapsed() >= self.comparison);
        for candidate in self.failed.clone() {
            if candidate.report_suspicion(edge, &self.reason, do_old_values_work).await? != Standing::RollingOut {
                self.failed.retain(|other| other.tag != candidate.tag);
            }
        }
        for candidate in self.running.clone() {
            // A withdrawn candidate stays, because the command may still die of it before its restart.
            if candidate.ask_standing(edge).await? == Standing::Promoted {
                self.running.retain(|other| other.tag != candidate.tag);
            }
        }
        Ok(())
    }
}
