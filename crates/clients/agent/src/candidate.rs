//! A candidate is a new value that a rollout is testing on this edge. `exec` and `render` report to the edge when a
//! candidate makes their command fail.

use cli_core::Failure;
use wire::{ErrorKind, v1};
use zeroize::Zeroize;

use crate::edge_reader::EdgeReader;

#[derive(Clone)]
pub(crate) struct Candidate {
    wanted: v1::Wanted,
    version: u64,
    fallback_version: u64,
    rollout: Option<v1::Position>,
    pub(crate) tag: u64,
}

#[derive(PartialEq, Eq)]
pub(crate) enum CandidateStatus {
    RollingOut,
    Promoted,
    /// The edge now serves this consumer a different value, or no value.
    Withdrawn,
}

impl Candidate {
    /// Returns `None` if `found` is not part of a rollout.
    pub(crate) fn recognise(wanted: &v1::Wanted, found: &v1::Found) -> Option<Self> {
        let v1::Found { version, fallback_version, rollout, tag, .. } = *found;
        if fallback_version == 0 {
            return None;
        }
        Some(Self { wanted: wanted.clone(), version, fallback_version, rollout, tag })
    }

    /// If `wanted` would return this candidate, returns a request for the fallback version instead.
    pub(crate) fn avoid(&self, wanted: &v1::Wanted) -> Option<v1::Wanted> {
        if self.wanted != *wanted {
            return None;
        }
        if self.is_new_secret() {
            return Some(v1::Wanted {
                which: Some(v1::wanted::Which::Pointer(v1::Pointer::Previous.into())),
                ..self.wanted.clone()
            });
        }
        Some(self.select_version(self.fallback_version))
    }

    /// Whether the secret exists only for its rollout. Its fallback is what the variable was without it.
    pub(crate) const fn is_new_secret(&self) -> bool {
        self.fallback_version == self.version
    }

    /// Removes a new secret from a list of names, which then gives the variables from before the rollout.
    pub(crate) fn hide_in(&self, listed: &mut v1::ListBoundReply) {
        if self.is_new_secret() {
            listed.bound.retain(|entry| entry.tag != self.tag);
        }
    }

    /// Reads the secret again to learn the candidate's status. An edge loses its list of holders when it restarts, so
    /// the read also registers the consumer as a holder again.
    pub(crate) async fn fetch_status(&self, edge: &EdgeReader) -> Result<CandidateStatus, Failure> {
        let outcome = edge.get_many(vec![self.wanted.clone()]).await?.pop().transpose();
        if outcome.as_ref().is_err_and(|error| matches!(error.kind, ErrorKind::Absent | ErrorKind::NotBound)) {
            return Ok(CandidateStatus::Withdrawn);
        }

        let mut found = outcome.map_err(|error| Failure::for_value(&self.wanted.binding, &error))?.unwrap_or_default();
        found.value.zeroize();

        Ok(match found.fallback_version {
            _ if found.tag != self.tag => CandidateStatus::Withdrawn,
            0 => CandidateStatus::Promoted,
            // The rollout was retried, so the value must be tested again.
            _ if self.rollout.is_some() && found.rollout != self.rollout => CandidateStatus::Withdrawn,
            _ => CandidateStatus::RollingOut,
        })
    }

    /// Reports the failure if the candidate is still being rolled out. A repeated report counts once.
    pub(crate) async fn report_failure(&self, edge: &EdgeReader, reason: &str) -> Result<CandidateStatus, Failure> {
        self.report(edge, v1::UseResult::Unspecified, Some(reason)).await
    }

    /// Reports that the candidate may have caused a failure. This counts against the rollout only once the old value is
    /// known to work.
    pub(crate) async fn report_suspicion(
        &self,
        edge: &EdgeReader,
        reason: &str,
        does_old_value_work: bool,
    ) -> Result<CandidateStatus, Failure> {
        let result = if does_old_value_work { v1::UseResult::Unspecified } else { v1::UseResult::Suspect };
        self.report(edge, result, Some(reason)).await
    }

    pub(crate) async fn report(
        &self,
        edge: &EdgeReader,
        result: v1::UseResult,
        reason: Option<&str>,
    ) -> Result<CandidateStatus, Failure> {
        let status = self.fetch_status(edge).await?;
        if status == CandidateStatus::RollingOut {
            edge.report_result(self.select_version(self.version), result, reason).await?;
        }
        Ok(status)
    }

    fn select_version(&self, version: u64) -> v1::Wanted {
        v1::Wanted { which: Some(v1::wanted::Which::Version(version)), ..self.wanted.clone() }
    }
}
