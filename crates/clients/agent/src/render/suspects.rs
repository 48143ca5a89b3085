//! Finds out whether a candidate is to blame when an `on_change` command fails under `--watch`.
//!
//! The files are rolled back to their old values, and the command runs again. If it succeeds, the candidate has failed.
//! Otherwise something else is broken, and the candidate is retried once the command works.

use std::cell::{Cell, RefCell};

use cli_core::Failure;
use wire::v1;

use crate::{
    candidate::{Candidate, CandidateStatus},
    edge_reader::EdgeReader,
};

#[derive(Default)]
pub(super) struct Suspects {
    all: RefCell<Vec<Suspect>>,
    /// Set when the files must be rendered again.
    pub(super) have_changed: Cell<bool>,
}

#[derive(Clone)]
struct Suspect {
    candidate: Candidate,
    /// The index of the failed command.
    command: usize,
    reason: String,
    does_old_value_work: Option<bool>,
}

impl Suspects {
    /// Records the result of a command that ran while its set of files held `candidates`.
    pub(super) fn record_result(&self, command: usize, candidates: &[Candidate], result: &Result<(), String>) {
        let mut all = self.all.borrow_mut();
        let count = all.len();

        let is_in_files = |suspect: &Suspect| candidates.iter().any(|candidate| candidate.tag == suspect.candidate.tag);
        all.retain_mut(|suspect| {
            if suspect.command != command {
                return true;
            }
            if is_in_files(suspect) {
                return false;
            }

            // The command's first run with the old value decides whether the candidate is to blame. If that run failed
            // too, stop suspecting the candidate once the command works again.
            let does_old_value_work = *suspect.does_old_value_work.get_or_insert(result.is_ok());
            does_old_value_work || result.is_err()
        });

        if let Err(reason) = result {
            all.extend(candidates.iter().cloned().map(|candidate| Suspect {
                candidate,
                command,
                reason: reason.clone(),
                does_old_value_work: None,
            }));
        }

        self.have_changed.update(|changed| changed || all.len() != count);
    }

    pub(super) fn has_any_for(&self, command: usize) -> bool {
        self.all.borrow().iter().any(|suspect| suspect.command == command)
    }

    /// Redirects `wanted` to the fallback version if it would return a candidate that is suspected of causing a
    /// failure.
    pub(super) fn avoid(&self, wanted: v1::Wanted) -> v1::Wanted {
        self.all.borrow().iter().find_map(|suspect| suspect.candidate.avoid(&wanted)).unwrap_or(wanted)
    }

    /// Reports all suspected candidates to the edge, and removes from the list each candidate whose rollout is over.
    pub(super) async fn report(&self, edge: &EdgeReader) -> Result<(), Failure> {
        let all = self.all.borrow().clone();
        for Suspect { candidate, reason, does_old_value_work, .. } in all {
            let status = candidate.report_suspicion(edge, &reason, does_old_value_work == Some(true)).await?;
            if status != CandidateStatus::RollingOut {
                self.all.borrow_mut().retain(|other| other.candidate.tag != candidate.tag);
                self.have_changed.set(true);
            }
        }
        Ok(())
    }
}
