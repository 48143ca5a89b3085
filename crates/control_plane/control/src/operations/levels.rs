//! Shows the cluster's feature level and the level that each node supports, and raises the level.
//!
//! `apply` rejects a level unless every control node has reported support for it. The state does not record which edges
//! are running, so the node that handles the request checks them by their acknowledgements. If an edge with a lower
//! level connects later, the feed rejects it, and `doctor` names it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use feed::AckRow;
use state::{CommandBody, CommandKind, ReplyBody, Right, State, record::NodeRole};
use types::{FeatureLevel, NodeId, join_first};
use wire::{ErrorKind, v1};

use super::nodes::show_role;
use crate::{
    cluster::level::{self, NAMED_MAX},
    core::Core,
    error::{ApiError, wrong_reply},
    operations::{
        operation::{Need, Operation},
        write,
    },
    request::call::Call,
};

/// An edge without a stream counts as running for this long, because it may be switching to another control node.
const RECONNECT_TIME: Duration = Duration::from_secs(5);

/// Whether an edge is running, or has had no way to show that it is.
fn may_be_running(row: &AckRow, rows: &BTreeMap<NodeId, AckRow>) -> bool {
    let is_relay_down = row.relay.is_some_and(|relay| rows.get(&relay).is_none_or(|relay| !relay.connected));
    let may_reconnect = is_relay_down || row.unseen_for.is_none_or(|time| time < RECONNECT_TIME);
    row.connected || (row.active && may_reconnect)
}

/// Lists the highest feature level that each node supports. Revoked nodes are left out.
fn list_node_levels(core: &Core, state: &State) -> Result<Vec<v1::NodeFeatureLevel>, ApiError> {
    let rows: BTreeMap<NodeId, AckRow> = core.publisher.acks().rows().into_iter().map(|row| (row.node, row)).collect();
    let members = core.consensus.membership();

    let mut levels = Vec::new();
    for node in state.each_node() {
        let (node, record) = node?;
        if record.revoked.is_some() {
            continue;
        }

        let is_control = record.role == NodeRole::Control;
        let row = if is_control { None } else { rows.get(&node) };
        levels.push(v1::NodeFeatureLevel {
            node_id: node.get(),
            node_name: record.name.to_string(),
            role: show_role(record.role).into(),
            feature_level: level::find_reported(row.copied(), record.feature_level).get(),
            version: core.find_condition(node, record.role).unwrap_or_default().version,
            counts: if is_control {
                members.is_member(node)
            } else {
                row.is_some_and(|row| may_be_running(row, &rows))
            },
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

/// The default target of a raise: the highest level that any member supports.
fn choose_target(core: &Core, nodes: &[v1::NodeFeatureLevel]) -> FeatureLevel {
    let members = nodes.iter().filter(|node| node.counts && node.role() == v1::NodeRole::Control);
    members.map(|node| FeatureLevel::new(node.feature_level)).fold(core.level_max, FeatureLevel::max)
}

pub(crate) static SHOW: Operation<v1::ShowLevelRequest, v1::ShowLevelReply> =
    Operation::read("levels.show", Need::Everywhere(Right::ReadMetadata), &show).polled();

async fn show(core: Arc<Core>, call: Call, _: v1::ShowLevelRequest) -> Result<v1::ShowLevelReply, ApiError> {
    let (_, state) = &core.require_everywhere(&call).await?;
    let in_force = state.feature_level()?;
    let nodes = list_node_levels(&core, state)?;
    // At the highest level, the blockers say why there is no next one.
    let to = choose_target(&core, &nodes).max(in_force.next().unwrap_or(in_force));
    let blockers = list_blockers(&core, &nodes, to);
    Ok(v1::ShowLevelReply { in_force: in_force.get(), nodes, blockers })
}

pub(crate) static RAISE: Operation<v1::RaiseLevelRequest, v1::RaiseLevelReply> =
    Operation::change("levels.raise", Need::Everywhere(CommandKind::RaiseFeatureLevel.right()), &raise);

async fn raise(core: Arc<Core>, call: Call, message: v1::RaiseLevelRequest) -> Result<v1::RaiseLevelReply, ApiError> {
    // Authorize the caller first, because the error about outdated nodes reveals node names.
    let (_, state) = core.require_everywhere(&call).await?;
    let in_force = state.feature_level()?;
    let highest = choose_target(&core, &list_node_levels(&core, &state)?);
    let position = state.position();
    drop(state);

    // The retry of a raise gets its first response.
    let to = message.to.map_or(highest, FeatureLevel::new);
    if core.first_response(&call).await?.is_none() {
        if to == in_force {
            return Ok(v1::RaiseLevelReply {
                in_force: in_force.get(),
                receipt: Some(position.into()),
                ..Default::default()
            });
        }
        if to < in_force {
            let message = format!("the cluster is at feature level {in_force}, and a level cannot be lowered");
            return Err(ApiError::new(ErrorKind::Precondition, message));
        }

        let left_behind = require_support(&core, to).await?;
        if let Some(warning) = warn_about_stopped_nodes(&left_behind, to) {
            call.warn(wire::reason::NODES_LEFT_BEHIND, warning);
        }
        level::prepare_raise(&core, to).await?;
    }

    let (_, reply) = write::commit_command(&core, &call, |_, _| Ok(CommandBody::RaiseFeatureLevel { to })).await?;
    let ReplyBody::LevelRaised = reply.body else { return Err(wrong_reply()) };

    let in_force = core.consensus.local_state().feature_level()?;
    Ok(v1::RaiseLevelReply {
        in_force: message.to.unwrap_or(in_force.get()),
        receipt: Some(reply.position.into()),
        ..Default::default()
    })
}

fn warn_about_stopped_nodes(names: &[String], to: FeatureLevel) -> Option<String> {
    if names.is_empty() {
        return None;
    }
    let names = join_first(names, NAMED_MAX);
    Some(format!("these nodes are offline and lack level {to}, so they get no changes until you upgrade them: {names}"))
}

/// Fails unless every member and every running edge supports `to`. Returns the other edges and relays that lack it.
async fn require_support(core: &Core, to: FeatureLevel) -> Result<Vec<String>, ApiError> {
    // Wait to see whether an outdated edge that has just lost its stream has stopped.
    let rows = core.publisher.acks().rows();
    let undecided = rows.iter().filter(|row| row.level < to && !row.connected).filter_map(|row| row.unseen_for);
    if let Some(unseen_for) = undecided.min() {
        core.pause(RECONNECT_TIME.saturating_sub(unseen_for)).await;
    }

    let nodes = list_node_levels(core, &core.consensus.local_state())?;
    let blockers = list_blockers(core, &nodes, to);
    if !blockers.is_empty() {
        return Err(ApiError::new(ErrorKind::Level, blockers.join("; ")));
    }

    let outdated =
        nodes.into_iter().filter(|node| node.role() != v1::NodeRole::Control && node.feature_level < to.get());
    Ok(outdated.map(|node| node.node_name).collect())
}
