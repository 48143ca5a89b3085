//! A candidate is a new value that a rollout tries at this edge. `exec` and `render` tell the edge when one makes their
//! command fail.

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
pub(crate) enum Standing {
    RollingOut,
    Promoted,
    /// The edge serves this consumer another value now, or none.
    Withdrawn,
}

impl Candidate {
    /// Returns none for an ordinary value.
    pub(crate) fn recognise(wanted: &v1::Wanted, found: &v1::Found) -> Option<Self> {
        let v1::Found { version, fallback_version, rollout, tag, .. } = *found;
        (fallback_version != 0).then(|| Self { wanted: wanted.clone(), version, fallback_version, rollout, tag })
    }

    /// If `wanted` would give this candidate, returns a request for the version that the candidate is to replace.
    pub(crate) fn avoid(&self, wanted: &v1::Wanted) -> Option<v1::Wanted> {
        (self.wanted == *wanted).then(|| self.select_version(self.fallback_version))
    }

    /// This reads the value again, so an edge that has restarted learns that the consumer has it.
    pub(crate) async fn ask_standing(&self, edge: &EdgeReader) -> Result<Standing, Failure> {
        let outcome = edge.get_many(vec![self.wanted.clone()]).await?.pop().transpose();
        if outcome.as_ref().is_err_and(|error| matches!(error.kind, ErrorKind::Absent | ErrorKind::NotBound)) {
            return Ok(Standing::Withdrawn);
        }
        let mut found = outcome.map_err(|error| Failure::for_value(&self.wanted.binding, &error))?.unwrap_or_default();
        found.value.zeroize();
        Ok(match found.fallback_version {
            _ if found.tag != self.tag => Standing::Withdrawn,
            0 => Standing::Promoted,
            // A retry must try the value afresh.
            _ if self.rollout.is_some() && found.rollout != self.rollout => Standing::Withdrawn,
            _ => Standing::RollingOut,
        })
    }

    /// Reports the failure if the candidate is still being rolled out. A repeated report counts once.
    pub(crate) async fn report_failure(&self, edge: &EdgeReader, reason: &str) -> Result<Standing, Failure> {
        self.report(edge, v1::UseResult::Unspecified, Some(reason)).await
    }

    /// Reports a failure that counts only once the old value is known to work.
    pub(crate) async fn report_suspicion(
        &self,
        edge: &EdgeReader,
        reason: &str,
        does_old_value_work: bool,
    ) -> Result<Standing, Failure> {
        self.report(
            edge,
            if does_old_value_work { v1::UseResult::Unspecified } else { v1::UseResult::Suspect },
            Some(reason),
        )
        .await
    }

    pub(crate) async fn report(
        &self,
        edge: &EdgeReader,
        result: v1::UseResult,
        reason: Option<&str>,
    ) -> Result<Standing, Failure> {
        let standing = self.ask_standing(edge).await?;
        if standing == Standing::RollingOut {
            edge.report_result(self.select_version(self.version), result, reason).await?;
        }
        Ok(standing)
    }

    fn select_version(&self, version: u64) -> v1::Wanted {
        v1::Wanted { which: Some(v1::wanted::Which::Version(version)), ..self.wanted.clone() }
    }
}
