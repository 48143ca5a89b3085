//! Finds out whether and where a consumer runs.

use std::{collections::BTreeSet, time::Duration};

use state::{
    BoundSecret, RecordError, State,
    limits::READERS_MAX,
    record::{ReaderRecord, RuleResult},
};
use types::{ConsumerRef, NodeId, UnixMillis, to_millis, variables::Variable};

use super::outcome::{Outcome, list_rules};
use crate::{
    cluster::holders::{HolderSurvey, Use},
    error::ApiError,
};

/// Long enough for a monthly job.
const RECENT_DAYS: u64 = 35;

/// A consumer without secrets counts as unused, because pruning it takes nothing away.
pub(super) fn judge_use(outcome: &Outcome<'_>, consumer: &ConsumerRef) -> Result<Use, ApiError> {
    let Outcome { core, before: state, now, .. } = *outcome;
    let variables = state.variables(consumer)?;
    if variables.is_empty() {
        return Ok(Use::Unused);
    }

    if state.consumer_tokens(consumer)?.iter().any(|token| token.expires.is_none_or(|expires| now < expires)) {
        return Ok(Use::Used("it has a token".to_owned()));
    }
    if !list_rules(state, |result| matches!(result, RuleResult::Consumer(given) if given == consumer))?.is_empty() {
        return Ok(Use::Used("an issuer rule leads to it".to_owned()));
    }

    let recent = Duration::from_hours(24 * RECENT_DAYS);
    let survey = HolderSurvey::take(core, state)?.since(UnixMillis::new(now.get().saturating_sub(to_millis(recent))));
    if let Some(node) = survey.list_nodes_of(consumer).first() {
        return Ok(Use::Used(format!("it has read its values on {node}")));
    }
    let reads = RecentReads::collect(state, consumer, &variables, now)?;
    if !reads.nodes.is_empty() {
        return Ok(Use::Used(format!("it has read its values in the last {RECENT_DAYS} days")));
    }

    if !reads.is_complete {
        return Ok(Use::Unknown("its secrets have too many readers to tell whether it is one".to_owned()));
    }
    Ok(match survey.list_unreported(&variables).first() {
        Some(node) => Use::Unknown(format!("{node} has not reported whether it runs there")),
        None => Use::Unused,
    })
}

/// The nodes on which a consumer is known to read.
pub(super) struct KnownNodes {
    pub(super) nodes: BTreeSet<NodeId>,
    /// The record of its reads had no room for more nodes.
    pub(super) is_cut: bool,
}

pub(super) fn list_nodes(
    outcome: &Outcome<'_>,
    consumer: &ConsumerRef,
    variables: &[Variable<BoundSecret>],
) -> Result<KnownNodes, RecordError> {
    let Outcome { core, before: state, now, .. } = *outcome;
    let names = HolderSurvey::take(core, state)?.list_nodes_of(consumer);
    let reads = RecentReads::collect(state, consumer, variables, now)?;

    let mut nodes = BTreeSet::new();
    for node in state.each_node() {
        let (id, record) = node?;
        if record.revoked.is_none() && (reads.nodes.contains(&id) || names.contains(record.name.as_str())) {
            nodes.insert(id);
        }
    }
    Ok(KnownNodes { nodes, is_cut: reads.has_more_nodes })
}

struct RecentReads {
    nodes: BTreeSet<NodeId>,
    has_more_nodes: bool,
    /// Whether every secret has had room for all its recent readers.
    is_complete: bool,
}

impl RecentReads {
    fn collect(
        state: &State,
        consumer: &ConsumerRef,
        variables: &[Variable<BoundSecret>],
        now: UnixMillis,
    ) -> Result<Self, RecordError> {
        // A read is recorded at the start of its day.
        let is_recent =
            |reader: &ReaderRecord| now.since(reader.last_read()) < Duration::from_hours(24 * (RECENT_DAYS + 1));

        let mut reads = Self { nodes: BTreeSet::new(), has_more_nodes: false, is_complete: true };
        for source in variables.iter().flat_map(|variable| variable.contenders().chain(&variable.hidden)) {
            let mut readers = state.readers(source.secret.record.store, source.secret.id)?;
            readers.retain(is_recent);
            reads.is_complete &= readers.len() < READERS_MAX;

            if let Some(own) =
                readers.iter().find(|reader| reader.kind == consumer.kind && reader.name == consumer.name)
            {
                reads.has_more_nodes |= own.may_have_more_nodes();
                reads.nodes.extend(&own.nodes);
            }
        }
        Ok(reads)
    }
}
