//! Accepts a consumer's report on whether a rollout's candidate works. `rollout_health.rs` evaluates the reports.

use wire::parse::{FreshnessTarget, LookupTarget};

use crate::{
    Caller, CandidateResult, Lookup, LookupError, Query,
    prepare::{check_permission, choose_version, require_view},
};

impl Lookup {
    /// Records the result of using the candidate that `wanted` selects. The edge forwards it to the control plane.
    ///
    /// # Errors
    /// Returns the errors of a lookup, or [`LookupError::NoCandidateServed`].
    pub fn report_result(
        &self,
        caller: &Caller,
        wanted: &LookupTarget,
        result: CandidateResult<'_>,
    ) -> Result<(), LookupError> {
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

        let result = match (result, permitted.view.state.selection(rollout)?) {
            // Rollouts started at feature level 8 have no selection record and use the older rules: a `Suspect` result
            // fails the rollout, and an `Error` result is ignored.
            (CandidateResult::Suspect(reason), None) => CandidateResult::Failure(reason),
            (CandidateResult::Error, None) => return Ok(()),
            _ => result,
        };

        let now = self.serving().clock().monotonic();
        self.serving()
            .health
            .record_result(rollout, permitted.id, &permitted.reader, result, now)
            .ok_or(LookupError::NoCandidateServed)
    }
}
