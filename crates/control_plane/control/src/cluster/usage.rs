//! Keeps each node's last reports about its holders and about the readers of rollouts.
//!
//! An edge sends a report to one control node, which forwards it to the others. Reports stay in memory, so a control
//! node that has just started knows nothing. A missing or expired report always means "unknown", and never "no
//! readers".

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use runtime::jobs::{Job, step};
use state::{EdgeEvidence, Evidence, ReaderState, RecordError, RolloutEvaluation, State, record::RolloutRecord};
use types::{NodeId, Position, SecretId, UnixMillis};
use wire::{
    ErrorKind,
    internal::{EvidenceReport, HoldersReport, UsageReport, usage_client::UsageClient},
    parse::{self, FieldError},
};

use super::{
    holders::NodeHolders,
    usage_reports::{EXPIRY_MARGIN, EvidenceStreak},
};
use crate::{core::Core, error::ApiError};

/// The memory budget for holder reports, divided among the nodes.
const HOLDER_BYTES_MAX: usize = 64 << 20;

/// Evaluates a running rollout against the unexpired reports. Returns `None` for a rollout from feature level 8.
pub(crate) fn evaluate_rollout(
    core: &Core,
    state: &State,
    id: Position,
    record: &RolloutRecord,
    now: UnixMillis,
) -> Result<Option<RolloutEvaluation>, RecordError> {
    let reports = core.usage.evidence.list();
    let uptime = core.clock.monotonic();
    let current = reports.iter().filter(|(_, report)| uptime < report.expires);
    let edges: BTreeMap<_, _> = current.filter_map(|(node, report)| Some((*node, report.content.get(&id)?))).collect();

    // After a restart or an outage, give all edges time to report, so that the rollout is not judged on the first
    // report alone.
    let streak = core.usage.streak.lock().map_or(Duration::ZERO, |streak| uptime.saturating_sub(streak.since));
    let missed_stage_start = streak + EXPIRY_MARGIN / 4 < now.since(record.stage_began);
    let is_recovering = missed_stage_start && streak < state.report_interval() + EXPIRY_MARGIN && !edges.is_empty();

    state.evaluate_rollout(id, record, &Evidence { is_recovering, edges }, now)
}

/// Stores a node's report and forwards it to the other control nodes. A report about a rollout must reach the leader,
/// which advances rollouts. If it does not, this returns an error.
pub(crate) async fn publish(core: &Core, node: NodeId, report: UsageReport) -> Result<(), ApiError> {
    let report = UsageReport { node: node.get(), ..report };
    store_locally(core, report.clone())?;

    let missed =
        core.forward_report(|channel| async { UsageClient::new(channel).report(report.clone()).await.is_ok() }).await;
    if report.evidence.is_some() && core.leader().await.is_none_or(|leader| missed.contains(&leader)) {
        return Err(ApiError::new(ErrorKind::Unavailable, "this control node cannot reach the leader"));
    }
    Ok(())
}

/// Stores a report on this node only.
pub(crate) fn store_locally(core: &Core, mut report: UsageReport) -> Result<(), ApiError> {
    let usage = &core.usage;
    let now = core.clock.monotonic();

    if let Some(evidence) = report.evidence.take() {
        usage.evidence.insert(&report, parse_evidence(evidence)?, now);

        // Track the start of the current streak of rollout reports. A long gap between reports starts a new streak.
        let mut streak = usage.streak.lock();
        let since = match *streak {
            Some(current) if now < current.last + EXPIRY_MARGIN => current.since,
            _ => now,
        };
        *streak = Some(EvidenceStreak { since, last: now });
    }

    if let Some(holders) = report.holders.take() {
        let budget = HOLDER_BYTES_MAX / (usage.holders.0.lock().len() + 1);
        usage.holders.insert(&report, NodeHolders::parse(holders, budget)?, now);
    }
    Ok(())
}

fn parse_evidence(report: EvidenceReport) -> Result<BTreeMap<Position, EdgeEvidence>, FieldError> {
    let mut all = BTreeMap::new();
    for rollout in report.rollouts {
        let mut evidence = EdgeEvidence {
            stage: rollout.stage,
            has_soaked: rollout.soaked,
            is_partial: rollout.partial,
            readers: BTreeMap::new(),
            short_lived: rollout.short_lived.into_iter().collect(),
        };

        for reader in rollout.readers {
            let state = ReaderState::ALL
                .get(reader.state as usize)
                .ok_or_else(|| FieldError::new("state", "has an unknown value"))?;
            let secret = SecretId::from_bytes(parse::fixed("secret_id", &reader.secret_id)?);
            evidence.readers.entry(secret).or_default().insert(reader.consumer, *state);
        }

        all.insert(parse::required("rollout", rollout.rollout)?.into(), evidence);
    }
    Ok(all)
}

pub(crate) fn start_job(core: &Arc<Core>) {
    core.jobs.start(Job::new("maintain_usage", Duration::from_secs(3)), core.clone(), |core| step(maintain(core)));
}

/// Drops expired rollout reports, and the expired holder reports of nodes that are no longer registered.
async fn maintain(core: &Core) -> Result<(), ApiError> {
    core.usage.evidence.0.lock().retain(|_, report| core.clock.monotonic() < report.expires);
    for (node, report) in core.usage.holders.list() {
        if report.expires < core.clock.monotonic() && matches!(core.consensus.local_state().node(node), Ok(None)) {
            core.usage.holders.0.lock().remove(&node);
        }
    }

    // A control node without lookups publishes an empty report, or its peers would list it as silent.
    if core.lookups.is_some() {
        return Ok(());
    }
    publish(core, core.node, UsageReport { holders: Some(HoldersReport::default()), ..Default::default() }).await
}
