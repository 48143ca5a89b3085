//! Accepts a consumer's report on whether a rollout's candidate works. `rollout_health.rs` evaluates the reports.

use std::sync::Arc;

use types::{ConsumerRef, Position, SecretId};
use wire::parse::{FreshnessTarget, LookupTarget};

use crate::{
    Caller, CandidateResult, Lookup, LookupError, Query,
    prepare::{check_permission, choose_version, require_view},
};

struct ServedCandidate {
    rollout: Position,
    secret: SecretId,
    reader: ConsumerRef,
    has_selection: bool,
}

impl Lookup {
    /// Records the result of using the candidate that `wanted` selects. The edge forwards it to the control plane.
    ///
    /// # Errors
    /// Returns the errors of a lookup, or [`LookupError::NoCandidateServed`].
    pub async fn report(
        self: &Arc<Self>,
        caller: &Caller,
        wanted: &LookupTarget,
        result: CandidateResult<'_>,
    ) -> Result<(), LookupError> {
        let caller = caller.clone();
        let wanted = wanted.clone();
        let candidate = self.read(move |lookup| lookup.find_candidate(&caller, &wanted)).await?;
        self.record_result(&candidate, result)
    }

    /// Like [`Lookup::report`], but may block on the disk.
    pub fn report_result(
        &self,
        caller: &Caller,
        wanted: &LookupTarget,
        result: CandidateResult<'_>,
    ) -> Result<(), LookupError> {
        self.record_result(&self.find_candidate(caller, wanted)?, result)
    }

    fn record_result(&self, candidate: &ServedCandidate, result: CandidateResult<'_>) -> Result<(), LookupError> {
        let result = match (result, candidate.has_selection) {
            // Rollouts started at feature level 8 have no selection record and use the older rules: a `Suspect` result
            // fails the rollout, and an `Error` result is ignored.
            (CandidateResult::Suspect(reason), false) => CandidateResult::Failure(reason),
            (CandidateResult::Error, false) => return Ok(()),
            _ => result,
        };

        let now = self.serving().clock().monotonic();
        self.serving()
            .health
            .record_result(candidate.rollout, candidate.secret, &candidate.reader, result, now)
            .ok_or(LookupError::NoCandidateServed)
    }

    fn find_candidate(&self, caller: &Caller, wanted: &LookupTarget) -> Result<ServedCandidate, LookupError> {
        let view = self.serving().view();
        let query = Query { caller, wanted, freshness: FreshnessTarget::default() };
        let view = require_view(self.serving(), view.as_deref(), &query)?;
        let permitted = check_permission(self.serving(), view, &query)?;

        let rollout = match choose_version(&permitted, wanted) {
            // The rollout may have just ended and removed its candidate version.
            Err(LookupError::NoSuchVersion { .. }) => None,
            chosen => chosen?.rollout,
        };
        let rollout = rollout.ok_or(LookupError::NoCandidateServed)?;
        let has_selection = view.state.selection(rollout)?.is_some();
        Ok(ServedCandidate { rollout, secret: permitted.id, reader: permitted.reader, has_selection })
    }
}
