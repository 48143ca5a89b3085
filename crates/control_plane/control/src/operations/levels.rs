//! Shows the cluster's feature level and the level that each node supports, and raises the level.
//!
//! `apply` rejects a level unless every control node has reported support for it. The state does not record which edges
//! are running, so the node that handles the request checks them by their acknowledgements. If an edge with a lower
//! level connects later, the feed rejects it.

use std::{collections::BTreeMap, sync::Arc};

use state::{CommandBody, CommandKind, GrantScope, ReplyBody, Right, State, record::NodeRole};
use types::{FeatureLevel, NodeId};
use wire::{ErrorKind, v1};

use super::nodes::show_role;
use crate::{
    api::{
        call::Call,
        caller::Caller,
        operation::{Need, Operation},
    },
    core::Core,
    error::{ApiError, wrong_reply},
    operations::write,
};

/// A rejection names at most this many nodes.
const NAMED_MAX: usize = 8;

/// Lists the highest feature level that each node supports. Revoked nodes are left out.
fn list_node_levels(core: &Core, state: &State) -> Result<Vec<v1::NodeFeatureLevel>, ApiError> {
    let rows: BTreeMap<NodeId, feed::AckRow> =
        core.publisher.acks().rows().into_iter().map(|row| (row.node, row)).collect();

    let mut levels = Vec::new();
    for node in state.each_node() {
        let (node, record) = node?;
        if record.revoked.is_some() {
            continue;
        }

        let row = if record.role == NodeRole::Control { None } else { rows.get(&node) };
        // Prefer the feature level that the node reported on its replication stream, because the registry's may be
        // outdated. A default value means that the node has not reported one.
        let reported = row.map(|row| row.level).filter(|level| *level > FeatureLevel::default());
        levels.push(v1::NodeFeatureLevel {
            node_id: node.get(),
            node_name: record.name.to_string(),
            role: show_role(record.role).into(),
            feature_level: reported.unwrap_or(record.feature_level).get(),
            version: core.find_condition(node, record.role).unwrap_or_default().version,
            counts: record.role == NodeRole::Control || row.is_some_and(|row| row.active),
        });
    }
    Ok(levels)
}

/// Lists the reasons why the cluster cannot move to the feature level `to` yet.
fn list_blockers(core: &Core, nodes: &[v1::NodeFeatureLevel], to: FeatureLevel) -> Vec<String> {
    let mut blockers = Vec::new();
    if to > core.level_max {
        let known = core.level_max;
        blockers.push(format!(
            "this control node supports feature levels up to {known}, not {to}: upgrade it, or use an upgraded node"
        ));
    }

    let behind: Vec<_> = nodes.iter().filter(|node| node.counts && node.feature_level < to.get()).collect();
    for node in behind.iter().take(NAMED_MAX) {
        let role = match node.role() {
            v1::NodeRole::Control => "control node",
            v1::NodeRole::Relay => "relay",
            _ => "edge",
        };
        blockers.push(format!(
            "{role} {} supports feature levels up to {}, not {to}: upgrade it first, or remove it if its machine is gone",
            node.node_name, node.feature_level
        ));
    }
    if behind.len() > NAMED_MAX {
        blockers.push(format!("{} more nodes also need upgrading", behind.len() - NAMED_MAX));
    }

    blockers
}

fn next_level(level: FeatureLevel) -> FeatureLevel {
    level.next().unwrap_or(level)
}

pub(crate) static SHOW: Operation<v1::ShowLevelRequest, v1::ShowLevelReply> =
    Operation::read("levels.show", Need::Everywhere(Right::ReadMetadata), &show).polled();

async fn show(core: Arc<Core>, call: Call, _: v1::ShowLevelRequest) -> Result<v1::ShowLevelReply, ApiError> {
    let (_, state) = &core.require_everywhere(&call).await?;
    let in_force = state.feature_level()?;
    let nodes = list_node_levels(&core, state)?;
    let blockers = list_blockers(&core, &nodes, next_level(in_force));
    Ok(v1::ShowLevelReply { in_force: in_force.get(), nodes, blockers })
}

pub(crate) static RAISE: Operation<v1::RaiseLevelRequest, v1::RaiseLevelReply> =
    Operation::change("levels.raise", Need::Everywhere(CommandKind::RaiseFeatureLevel.right()), &raise);

async fn raise(core: Arc<Core>, call: Call, message: v1::RaiseLevelRequest) -> Result<v1::RaiseLevelReply, ApiError> {
    let plan = |state: &State, caller: &Caller| {
        // Authorize the caller first, because the error about outdated nodes reveals node names.
        caller.require(GrantScope::Cluster)?;

        let in_force = state.feature_level()?;
        let to = message.to.map_or(next_level(in_force), FeatureLevel::new);
        if to == next_level(in_force) {
            let blockers = list_blockers(&core, &list_node_levels(&core, state)?, to);
            if !blockers.is_empty() {
                return Err(ApiError::new(ErrorKind::Level, blockers.join("; ")));
            }
        }
        Ok(CommandBody::RaiseFeatureLevel { to })
    };

    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    let ReplyBody::LevelRaised = reply.body else { return Err(wrong_reply()) };

    let in_force = core.consensus.local_state().feature_level()?;
    Ok(v1::RaiseLevelReply { in_force: message.to.unwrap_or(in_force.get()), receipt: Some(reply.position.into()) })
}
