//! Finds out whether a candidate is to blame when an `on_change` command fails under `--watch`.
//!
//! The files get their old values back, and the command runs again. If it succeeds, the candidate has failed. If not,
//! something else is broken, and the candidate is tried again once the command works.

use std::cell::{Cell, RefCell};

use cli_core::Failure;
use wire::v1;

use crate::{
    candidate::{Candidate, Standing},
    edge_reader::EdgeReader,
};

#[derive(Default)]
pub(super) struct Suspects {
    all: RefCell<Vec<Suspect>>,
    /// The files must be made again.
    pub(super) have_changed: Cell<bool>,
}

#[derive(Clone)]
struct Suspect {
    candidate: Candidate,
    /// The number of the command that has failed.
    command: usize,
    reason: String,
    does_old_value_work: Option<bool>,
}

impl Suspects {
    /// Takes the result of a command that ran while its set of files had these candidates.
    pub(super) fn note_result(&self, command: usize, candidates: &[Candidate], result: &Result<(), String>) {
        let mut all = self.all.borrow_mut();
        let count = all.len();
        let is_in_files = |suspect: &Suspect| candidates.iter().any(|candidate| candidate.tag == suspect.candidate.tag);
        all.retain_mut(|suspect| {
            suspect.command != command
                || !is_in_files(suspect)
                    && (*suspect.does_old_value_work.get_or_insert(result.is_ok()) || result.is_err())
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

    /// Asks for the old value if the request would get a suspect.
    pub(super) fn avoid(&self, wanted: v1::Wanted) -> v1::Wanted {
        self.all.borrow().iter().find_map(|suspect| suspect.candidate.avoid(&wanted)).unwrap_or(wanted)
    }

    /// Reports all suspects, and forgets those whose rollout is over.
    pub(super) async fn report(&self, edge: &EdgeReader) -> Result<(), Failure> {
        let all = self.all.borrow().clone();
        for Suspect { candidate, reason, does_old_value_work, .. } in all {
            if candidate.report_suspicion(edge, &reason, does_old_value_work == Some(true)).await?
                != Standing::RollingOut
            {
                self.all.borrow_mut().retain(|other| other.candidate.tag != candidate.tag);
                self.have_changed.set(true);
            }
        }
        Ok(())
    }
}
