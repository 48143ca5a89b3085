//! Finds out whether and where a consumer runs. Missing evidence counts as use.

use std::{collections::BTreeSet, time::Duration};

use state::{
    BoundSecret, RecordError, State,
    limits::READERS_MAX,
    record::{ReaderRecord, RuleResult},
};
use types::{ConsumerRef, NodeId, UnixMillis, variables::Variable};

use super::outcome::{Outcome, list_rules};
use crate::{cluster::holders::collect_consumer_holders, error::ApiError};

/// Long enough for a monthly job.
const RECENT_DAYS: u64 = 35;

/// Says why a consumer must not be pruned, if it has secrets and is or may be in use.
pub(super) fn explain_use(outcome: &Outcome<'_>, consumer: &ConsumerRef) -> Result<Option<String>, ApiError> {
    let Outcome { core, before: state, now, .. } = *outcome;
    let variables = state.variables(consumer)?;
    if variables.is_empty() {
        return Ok(None);
    }

    if state.consumer_tokens(consumer)?.iter().any(|token| token.expires.is_none_or(|expires| now < expires)) {
        return Ok(Some("it has a token".to_owned()));
    }
    if !list_rules(state, |result| matches!(result, RuleResult::Consumer(given) if given == consumer))?.is_empty() {
        return Ok(Some("an issuer rule leads to it".to_owned()));
    }

    let holders = collect_consumer_holders(core, state, consumer)?;
    if let Some((_, holder)) = holders.held.first() {
        return Ok(Some(format!("it has read its values on {}", holder.node)));
    }
    let reads = RecentReads::collect(state, consumer, &variables, now)?;
    if !reads.nodes.is_empty() {
        return Ok(Some(format!("it has read its values in the last {RECENT_DAYS} days")));
    }

    if !reads.is_complete {
        return Ok(Some("its secrets have too many readers to tell whether it is one".to_owned()));
    }
    Ok(holders.unreported.first().map(|node| format!("{node} has not reported whether it runs there")))
}

/// Lists the nodes on which a consumer is known to read.
pub(super) fn list_nodes(
    outcome: &Outcome<'_>,
    consumer: &ConsumerRef,
    variables: &[Variable<BoundSecret>],
) -> Result<BTreeSet<NodeId>, RecordError> {
    let Outcome { core, before: state, now, .. } = *outcome;
    let holders = collect_consumer_holders(core, state, consumer)?;
    let names: BTreeSet<&str> = holders.held.iter().map(|(_, holder)| holder.node.as_str()).collect();
    let readers = RecentReads::collect(state, consumer, variables, now)?.nodes;

    let mut nodes = BTreeSet::new();
    for node in state.each_node() {
        let (id, record) = node?;
        if record.revoked.is_none() && (readers.contains(&id) || names.contains(record.name.as_str())) {
            nodes.insert(id);
        }
    }
    Ok(nodes)
}

struct RecentReads {
    nodes: BTreeSet<NodeId>,
    /// Whether at least one secret has had room for all its recent readers.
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

        let mut reads = Self { nodes: BTreeSet::new(), is_complete: false };
        for source in variables.iter().flat_map(|variable| variable.contenders().chain(&variable.hidden)) {
            let mut readers = state.readers(source.secret.record.store, source.secret.id)?;
            readers.retain(is_recent);
            reads.is_complete |= readers.len() < READERS_MAX;

            let own = readers.into_iter().filter(|reader| reader.kind == consumer.kind && reader.name == consumer.name);
            reads.nodes.extend(own.flat_map(|reader| reader.nodes));
        }
        Ok(reads)
    }
}
