//! Edges report how the candidates of rollouts fare with them. Any control node takes a report, and puts what is new
//! into the log. So a failure outlives the leader that heard of it.

use state::{CommandBody, HealthReport, limits::HEALTH_REPORTS_MAX, record::HealthOutcome};
use types::{AccountId, ConsumerKind, ConsumerRef, NodeId};
use wire::{
    PublicError,
    internal::{TrialFailure, TrialReport, TrialsReport},
    parse::{self, FieldError},
};

use crate::{core::Core, error::corrupt};

/// An edge cuts a reason far shorter than this.
const REASON_BYTES_MAX: usize = 4096;

pub(crate) async fn note(core: &Core, node: NodeId, report: TrialsReport) -> Result<(), PublicError> {
    if report.trials.len() > HEALTH_REPORTS_MAX {
        return Err(FieldError::new("trials", format!("has more than {HEALTH_REPORTS_MAX} entries")).into());
    }
    let mut trials = Vec::new();
    for trial in report.trials {
        let trial = read_trial(trial)?;
        if core.consensus.local_state().is_new_health_report(node, &trial).map_err(corrupt)? {
            trials.push(trial);
        }
    }
    if !trials.is_empty() {
        core.propose_own(CommandBody::RecordRolloutHealth { node, trials }).await?;
    }
    Ok(())
}

fn read_trial(report: TrialReport) -> Result<HealthReport, FieldError> {
    let account = AccountId::from_bytes(parse::fixed("account_id", &report.account_id)?);
    let outcome = match report.failure {
        Some(failure) => read_failure(account, failure)?,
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

fn read_failure(account: AccountId, failure: TrialFailure) -> Result<HealthOutcome, FieldError> {
    if failure.reason.len() > REASON_BYTES_MAX {
        return Err(FieldError::too_large("reason", format!("has more than {REASON_BYTES_MAX} bytes")));
    }
    let kind = u8::try_from(failure.consumer_kind).ok().and_then(|kind| ConsumerKind::try_from(kind).ok());
    let kind = kind.ok_or_else(|| FieldError::new("consumer_kind", "has an unknown value"))?;
    let consumer = ConsumerRef { account, kind, name: parse::name("consumer_name", failure.consumer_name)? };
    Ok(HealthOutcome::Failed { consumer, reason: failure.reason })
}
