//! The fleet: all nodes and their replication progress.

use std::sync::Arc;

use feed::Via;
use state::{
    GrantScope, Right, State,
    record::{NodeRecord, NodeRole},
};
use types::{NodeId, Position, UnixMillis, to_millis};
use wire::v1;

use super::{nodes::show_role, page_token, parse_page, show, status::last_seen_ms};
use crate::{
    core::Core,
    error::ApiError,
    operations::operation::{Need, Operation},
    request::call::Call,
};

/// Shown as the leader's upstream, instead of a node name.
const LEADER: &str = "leader";

pub(crate) static LIST: Operation<v1::ListFleetRequest, v1::ListFleetReply> =
    Operation::read("fleet.list", Need::Everywhere(Right::ReadMetadata), &list).polled();

async fn list(core: Arc<Core>, call: Call, message: v1::ListFleetRequest) -> Result<v1::ListFleetReply, ApiError> {
    let (after, size) = parse_page(message.page)?;
    // Do not require a quorum, because operators need `status` most when there is none.
    let (caller, state) = core.identify_here(&call).await?;
    caller.require(GrantScope::Cluster)?;

    core.refresh_receipts(state.position()).await;
    let leader = core.leader().await;

    let found = state.nodes(after.as_ref(), size)?;
    let active = found.items.iter().filter(|(_, record)| record.revoked.is_none());
    let nodes = active
        .map(|(node, record)| show_node(&core, &state, leader, *node, record))
        .collect::<Result<_, ApiError>>()?;
    let unregistered =
        if after.is_none() { core.unregistered.list_unknown_to(&state, core.clock.wall()) } else { Vec::new() };

    Ok(v1::ListFleetReply {
        nodes,
        next_page: page_token(found.next),
        position: Some(state.position().into()),
        unregistered,
    })
}

fn show_node(
    core: &Core,
    state: &State,
    leader: Option<NodeId>,
    node: NodeId,
    record: &NodeRecord,
) -> Result<v1::FleetNode, ApiError> {
    let condition = core.find_condition(node, record.role).unwrap_or_default();
    let held = show::domains(state, state.domains_of_node(node)?)?;
    let mut shown = v1::FleetNode {
        node_id: node.get(),
        node_name: record.name.to_string(),
        role: show_role(record.role).into(),
        certificate_ends_ms: core
            .peer_reports
            .certificate_ends(node)
            .map_or(0, UnixMillis::get)
            .max(condition.certificate_ends_ms),
        version: condition.version,
        domains: held.domains,
        environments: held.environments,
        ..Default::default()
    };

    let durable = match record.role {
        NodeRole::Control => {
            shown.connected_to = if leader == Some(node) { LEADER.to_owned() } else { String::new() };
            describe_control(core, state, node, &mut shown)
        }
        NodeRole::Edge | NodeRole::Relay => describe_subscriber(core, state, node, &mut shown)?,
    };
    shown.durable = durable.map(Into::into);
    shown.lag_revisions = durable.and_then(|durable| lag(state.position(), durable));
    Ok(shown)
}

/// Returns how many revisions `held` is behind `head`. Returns `None` if their generations differ, because revision
/// numbers jump far ahead in a new generation.
pub(super) fn lag(head: Position, held: Position) -> Option<u64> {
    (head.generation == held.generation).then(|| head.revision.get().saturating_sub(held.revision.get()))
}

/// Describes a control node: this node from its own state, and any other from its last report.
fn describe_control(core: &Core, state: &State, node: NodeId, shown: &mut v1::FleetNode) -> Option<Position> {
    let now = core.clock.wall();
    if node == core.node {
        shown.seen_ms = now.get();
        shown.feature_level = core.level_max.get();
        return Some(state.position());
    }

    let report = core.peer_reports.last_report(node)?;
    let silent_for =
        if report.is_connected { std::time::Duration::ZERO } else { core.clock.monotonic().saturating_sub(report.at) };
    shown.seen_ms = now.get().saturating_sub(to_millis(silent_for)).max(1);
    shown.feature_level = report.status.level.get();
    Some(report.status.applied)
}

/// Describes an edge or relay by what it last reported to any control node.
fn describe_subscriber(
    core: &Core,
    state: &State,
    node: NodeId,
    shown: &mut v1::FleetNode,
) -> Result<Option<Position>, ApiError> {
    let Some(row) = core.publisher.acks().row(node) else { return Ok(None) };
    shown.seen_ms = last_seen_ms(core, &row);
    shown.feature_level = row.level.get();
    shown.cloned = row.is_cloned;

    let upstream = row.relay.or(match row.via {
        Via::Here => Some(core.node),
        Via::Node(at) => Some(at),
        Via::Nowhere => None,
    });
    shown.upstream_id = upstream.map_or(0, NodeId::get);
    if row.connected
        && let Some(upstream) = upstream
    {
        shown.connected_to =
            state.node(upstream)?.map_or_else(|| upstream.to_string(), |record| record.name.to_string());
    }

    Ok(row.durable)
}

#[cfg(test)]
mod tests {
    use types::{Generation, Revision};

    use super::*;

    #[test]
    fn lag_across_generations_is_unknown() {
        let at = |generation, revision| Position {
            generation: Generation::new(generation),
            revision: Revision::new(revision),
        };

        assert_eq!(lag(at(1, 20), at(1, 17)), Some(3));
        assert_eq!(lag(at(1, 17), at(1, 20)), Some(0));
        assert_eq!(lag(at(2, 4_294_967_316), at(1, 20)), None);
    }
}
