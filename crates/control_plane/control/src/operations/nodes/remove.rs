//! Removes edges and relays that are no longer needed: one by name, or all edges that have vanished.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use state::{CommandBody, CommandKind, GrantScope, ReplyBody, State};
use types::{NodeId, UnixMillis};
use wire::{
    ErrorKind,
    parse::{FieldError, IdOrName},
    v1,
};

use super::{revoke::find_node, show_node};
use crate::{
    cluster::{holders::HolderSurvey, vanished::measure_absence},
    core::Core,
    error::{ApiError, broken, wrong_reply},
    keys::rotate,
    operations::{
        operation::{Need, Operation},
        write,
    },
    request::{call::Call, caller::Caller},
};

/// The minimum absence after which an edge may be removed as vanished. Until then, receipts still wait for the edge.
const UNSEEN_MIN: Duration = Duration::from_secs(10 * 60);
/// The maximum number of nodes that one call removes. Each removal is a separate command, so that the audit log names
/// each node.
const REMOVALS_PER_CALL_MAX: usize = 100;

pub(crate) static REMOVE: Operation<v1::RemoveNodeRequest, v1::RemoveNodeReply> =
    Operation::change("nodes.remove", Need::Everywhere(CommandKind::RemoveNode.right()), &remove);

async fn remove(core: Arc<Core>, call: Call, message: v1::RemoveNodeRequest) -> Result<v1::RemoveNodeReply, ApiError> {
    let target = IdOrName::parse("node", message.node)?;
    // Wait for the newest state. In a stale one, the name may still refer to a node that has since been replaced.
    let (_, state) = core.require_everywhere(&call).await?;
    if let Ok((node, _)) = find_node(&state, &target) {
        warn_about_holders(&core, &call, &state, &[node])?;
    }
    drop(state);

    let plan = |state: &State, caller: &Caller| {
        caller.require(GrantScope::Cluster)?;
        Ok(CommandBody::RemoveNode { node: find_node(state, &target)?.0 })
    };
    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    let ReplyBody::NodeRemoved { node } = reply.body else { return Err(wrong_reply()) };

    let state = core.consensus.local_state();
    let record = state.node_even_former(node)?.ok_or_else(|| broken("a node's record is missing"))?;
    let new_keys_ms = find_new_keys_ms(&state, node)?;
    Ok(v1::RemoveNodeReply {
        node: Some(show_node(&state, node, record)?),
        receipt: Some(reply.position.into()),
        new_keys_ms,
        ..Default::default()
    })
}

fn warn_about_holders(core: &Core, call: &Call, state: &State, removed: &[NodeId]) -> Result<(), ApiError> {
    if let Some(warning) = HolderSurvey::take(core, state)?.describe_removal(removed) {
        call.warn(wire::reason::HOLDERS_FORGOTTEN, warning);
    }
    Ok(())
}

/// Returns the time by which the leader will have started rotating every key epoch that a departed node held. Returns 0
/// if none of those epochs is still in use.
pub(super) fn find_new_keys_ms(state: &State, node: NodeId) -> Result<u64, ApiError> {
    let mut latest = None;
    if state.has_left(node)? {
        for domain in state.domains_still_held(node)? {
            latest = latest.max(rotate::find_departures_due(state, &domain)?);
        }
    }
    Ok(latest.map_or(0, UnixMillis::get))
}

pub(crate) static REMOVE_UNSEEN: Operation<v1::RemoveUnseenNodesRequest, v1::RemoveUnseenNodesReply> =
    Operation::repeatable_change(
        "nodes.remove_unseen",
        Need::Everywhere(CommandKind::RemoveNode.right()),
        &remove_unseen,
    );

async fn remove_unseen(
    core: Arc<Core>,
    call: Call,
    message: v1::RemoveUnseenNodesRequest,
) -> Result<v1::RemoveUnseenNodesReply, ApiError> {
    let unseen_for = Duration::from_millis(message.unseen_for_ms);
    if unseen_for < UNSEEN_MIN {
        return Err(FieldError::new("unseen_for_ms", "must be at least ten minutes").into());
    }

    let (caller, state) = core.require_everywhere(&call).await?;
    if !core.connected_elsewhere().is_empty() {
        let message = "this control node cannot reach all its peers to check which edges are connected: try again";
        return Err(ApiError::new(ErrorKind::Unavailable, message));
    }

    let mut unseen = list_unseen(&core, &state, unseen_for)?;
    let remaining = unseen.len().saturating_sub(REMOVALS_PER_CALL_MAX) as u64;
    unseen.truncate(REMOVALS_PER_CALL_MAX);
    if !message.dry_run {
        warn_about_holders(&core, &call, &state, &unseen)?;
    }
    drop(state);

    if !message.dry_run {
        let removals =
            unseen.iter().map(|node| core.propose(&call, caller.principal(), CommandBody::RemoveNode { node: *node }));
        for result in join_all(removals).await {
            result?;
        }
    }

    let state = core.consensus.local_state();
    let show = |node| {
        show_node(&state, node, state.node_even_former(node)?.ok_or_else(|| broken("a node's record is missing"))?)
    };
    Ok(v1::RemoveUnseenNodesReply {
        nodes: unseen.into_iter().map(show).collect::<Result<_, _>>()?,
        remaining,
        ..Default::default()
    })
}

fn list_unseen(core: &Core, state: &State, at_least: Duration) -> Result<Vec<NodeId>, ApiError> {
    let mut unseen = Vec::new();
    let now = core.now();
    let running_for = core.clock.monotonic();

    for node in state.each_node() {
        let (node, record) = node?;
        let row = core.publisher.acks().row(node);
        if row.as_ref().is_none_or(|row| !row.active) {
            let absence = measure_absence(&record, row.and_then(|row| row.unseen_for), now, running_for);
            if absence.is_some_and(|absence| absence >= at_least) {
                unseen.push(node);
            }
        }
    }
    Ok(unseen)
}
