//! Edges report the health of rollout candidates. Any control node accepts a report and records new information in the
//! Raft log, so that a failure survives a change of leader.

use state::{CommandBody, HealthReport, limits::HEALTH_REPORTS_MAX, record::HealthOutcome};
use types::{AccountId, ConsumerKind, ConsumerRef, NodeId};
use wire::{
    internal::{TrialFailure, TrialReport},
    parse::{self, FieldError},
};

use crate::{core::Core, error::ApiError};

/// The maximum size of a reported failure reason. Edges truncate their reasons to a much smaller size.
const REASON_BYTES_MAX: usize = 4096;

/// Proposes the entries of an edge's health report that the state has not recorded yet.
pub(crate) async fn record_report(core: &Core, node: NodeId, entries: Vec<TrialReport>) -> Result<(), ApiError> {
    if entries.len() > HEALTH_REPORTS_MAX {
        return Err(FieldError::new("trials", format!("has more than {HEALTH_REPORTS_MAX} entries")).into());
    }

    let mut new_reports = Vec::new();
    for entry in entries {
        let health = parse_report(entry)?;
        if core.consensus.local_state().is_new_health_report(node, &health)? {
            new_reports.push(health);
        }
    }

    if !new_reports.is_empty() {
        core.propose_own(CommandBody::RecordRolloutHealth { node, reports: new_reports }).await?;
    }
    Ok(())
}

fn parse_report(report: TrialReport) -> Result<HealthReport, FieldError> {
    let account = AccountId::from_bytes(parse::fixed("account_id", &report.account_id)?);
    let outcome = match report.failure {
        Some(failure) => parse_failure(account, failure)?,
        None if report.healthy => HealthOutcome::Healthy,
        None => HealthOutcome::Unread,
    };

    Ok(HealthReport {
        account,
        rollout: parse::required("rollout", report.rollout)?.into(),
        stage: report.stage,
        outcome,
    })
}

fn parse_failure(account: AccountId, failure: TrialFailure) -> Result<HealthOutcome, FieldError> {
    if failure.reason.len() > REASON_BYTES_MAX {
        return Err(FieldError::too_large("reason", format!("has more than {REASON_BYTES_MAX} bytes")));
    }

    let kind = u8::try_from(failure.consumer_kind).ok().and_then(|kind| ConsumerKind::try_from(kind).ok());
    let kind = kind.ok_or_else(|| FieldError::new("consumer_kind", "has an unknown value"))?;
    let consumer = ConsumerRef { account, kind, name: parse::name("consumer_name", failure.consumer_name)? };
    Ok(HealthOutcome::Failed { consumer, reason: failure.reason })
}
