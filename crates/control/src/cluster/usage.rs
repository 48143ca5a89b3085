//! Keeps each node's last reports about its holders and about the readers of rollouts.
//!
//! An edge sends a report to one control node, which forwards it to the others. Reports stay in memory, so a control
//! node that has just started knows nothing. A missing or expired report always means "unknown", and never "no
//! readers".

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use prost::Message;
use runtime::jobs::{Job, step};
use state::{EdgeEvidence, Evidence, Judgement, ReaderState, RecordError, State, record::RolloutRecord};
use types::{NodeId, Position, SecretId, UnixMillis};
use wire::{
    ErrorKind, PublicError,
    internal::{EvidenceReport, HoldersReport, UsageReport, usage_client::UsageClient},
    parse::{self, FieldError},
};

use super::usage_reports::EXPIRY_MARGIN;
use crate::core::Core;

/// The nodes share this much memory for their holders.
const HOLDER_BYTES_MAX: usize = 64 << 20;

/// Judges a running rollout by the current reports. Returns `None` for one of feature level 8.
pub(crate) fn judge_rollout(
    core: &Core,
    state: &State,
    id: Position,
    record: &RolloutRecord,
    now: UnixMillis,
) -> Result<Option<Judgement>, RecordError> {
    let reports = core.usage.evidence.list();
    let uptime = core.clock.monotonic();
    let current = reports.iter().filter(|(_, report)| uptime < report.expires);
    let edges: BTreeMap<_, _> = current.filter_map(|(node, report)| Some((*node, report.content.get(&id)?))).collect();
    // After a restart or an outage, the first edge that reports must not decide for all.
    let heard_for = core.usage.heard.lock().map_or(Duration::ZERO, |(since, _)| uptime.saturating_sub(since));
    let is_recovering = heard_for + EXPIRY_MARGIN / 4 < now.since(record.stage_began)
        && heard_for < state.report_interval() + EXPIRY_MARGIN;
    state.judge_rollout(id, record, &Evidence { is_recovering: is_recovering && !edges.is_empty(), edges }, now)
}

/// Keeps a node's own report, and forwards it. Evidence counts as delivered only if the leader has it.
pub(crate) async fn publish(core: &Core, node: NodeId, report: UsageReport) -> Result<(), PublicError> {
    let report = UsageReport { node: node.get(), ..report };
    keep(core, report.clone())?;
    let missed =
        core.forward_report(|channel| async { UsageClient::new(channel).report(report.clone()).await.is_ok() }).await;
    if report.evidence.is_some() && core.leader().await.is_none_or(|leader| missed.contains(&leader)) {
        return Err(PublicError::new(ErrorKind::Unavailable, "this control node cannot reach the leader"));
    }
    Ok(())
}

pub(crate) fn keep(core: &Core, mut report: UsageReport) -> Result<(), PublicError> {
    let usage = &core.usage;
    let now = core.clock.monotonic();
    if let Some(evidence) = report.evidence.take() {
        usage.evidence.insert(&report, parse_evidence(evidence)?, now);
        let mut heard = usage.heard.lock();
        *heard = Some((heard.filter(|(_, last)| now < *last + EXPIRY_MARGIN).map_or(now, |(since, _)| since), now));
    }
    if let Some(mut holders) = report.holders.take() {
        let mut room = HOLDER_BYTES_MAX / (usage.holders.0.lock().len() + 1);
        holders.holders.retain_mut(|entry| {
            // The id would otherwise keep the whole request in memory.
            entry.secret_id = entry.secret_id.to_vec().into();
            room = room.saturating_sub(entry.encoded_len() + size_of_val(entry));
            room > 0
        });
        holders.holders.shrink_to_fit();
        holders.truncated |= room == 0;
        usage.holders.insert(&report, holders, now);
    }
    Ok(())
}

fn parse_evidence(report: EvidenceReport) -> Result<BTreeMap<Position, EdgeEvidence>, FieldError> {
    let mut all = BTreeMap::new();
    for sent in report.rollouts {
        let mut evidence = EdgeEvidence {
            stage: sent.stage,
            has_soaked: sent.soaked,
            is_partial: sent.partial,
            readers: BTreeMap::new(),
        };
        for reader in sent.readers {
            let state = ReaderState::ALL
                .get(reader.state as usize)
                .ok_or_else(|| FieldError::new("state", "has an unknown value"))?;
            let secret = SecretId::from_bytes(parse::fixed("secret_id", &reader.secret_id)?);
            evidence.readers.entry(secret).or_default().insert(reader.consumer, *state);
        }
        all.insert(parse::required("rollout", sent.rollout)?.into(), evidence);
    }
    Ok(all)
}

pub(crate) fn start_job(core: &Arc<Core>) {
    core.jobs.start(Job::new("maintain_usage", Duration::from_secs(3)), core.clone(), |core| step(maintain(core)));
}

/// Forgets useless reports. A control node without lookups says so, or the others would list it as silent.
async fn maintain(core: &Core) -> Result<(), PublicError> {
    core.usage.evidence.0.lock().retain(|_, report| core.clock.monotonic() < report.expires);
    for (node, _) in core.usage.holders.list().into_iter().filter(|(_, report)| report.expires < core.clock.monotonic())
    {
        if matches!(core.consensus.local_state().node(node), Ok(None)) {
            core.usage.holders.0.lock().remove(&node);
        }
    }
    if core.lookups.is_some() {
        return Ok(());
    }
    publish(core, core.node, UsageReport { holders: Some(HoldersReport::default()), ..Default::default() }).await
}
