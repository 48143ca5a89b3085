//! Maintains this node's keepers, and summarises how each node protects its private keys, based on its last report.
//!
//! An edge sends its report on its feed stream, and control nodes forward it with the edge's acknowledgements. A
//! control node includes its report in its status. Reports are kept only in memory, so an offline node's report is lost
//! once all control nodes have restarted.

use std::{path::PathBuf, sync::Arc, time::Duration};

use enrol::{KeyUpkeep, UpkeepParts};
use feed::AckRow;
use runtime::health::Readiness;
use state::{
    RecordError, State,
    record::{NodeRecord, NodeRole, TrustRecord},
};
use types::NodeId;
use wire::{internal::KeeperReport, v1};

use crate::{audit, core::Core, error::ApiError, keys::run_blocking};

/// An overview lists this many edges for each kind of problem.
const TROUBLED_SHOWN_MAX: u32 = 10;
/// If the cluster has at most this many nodes, the keeper overview lists every node.
const FEW_NODES: usize = 20;
/// Caps the list of all nodes, so that it fits into one reply.
const NODES_SHOWN_MAX: usize = 10_000;
/// An edge that was seen this recently may just be reconnecting, as it does after adopting its first keeper.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the task that tests this node's keepers, applies root rotations, and reports on both.
pub(crate) fn start_upkeep(core: &Arc<Core>, readiness: Readiness, root_key: PathBuf) {
    if core.node_keys.report().opened_by_recovery_key {
        audit::note_start_by_recovery_key(core);
    }

    let reading = core.clone();
    let peer_reports = core.peer_reports.clone();
    let node = core.node;
    let upkeep = KeyUpkeep::new(UpkeepParts {
        keys: core.node_keys.clone(),
        name: core.name.clone(),
        readiness,
        clock: core.clock.clone(),
        entropy: core.entropy.clone(),
        root_key: Some(root_key),
        read_rotation: Box::new(move || reading.consensus.local_state().root_rotation().ok().flatten()),
        publish: Box::new(move |report| peer_reports.record_keepers(node, Some(report))),
    });

    core.spawn("look after keepers", upkeep.run(core.tasks.token().child_token()));
}

/// Lists the nodes that are not revoked, in ascending id order. This reads the whole registry.
pub(crate) fn list_nodes(core: &Core, state: &State) -> Result<Vec<v1::NodeKeepers>, ApiError> {
    describe_nodes(core, state, state.each_node())
}

pub(crate) fn list_control_nodes(core: &Core, state: &State) -> Result<Vec<v1::NodeKeepers>, ApiError> {
    describe_nodes(core, state, state.control_nodes()?.into_iter().map(Ok))
}

fn describe_nodes(
    core: &Core,
    state: &State,
    records: impl Iterator<Item = Result<(NodeId, NodeRecord), RecordError>>,
) -> Result<Vec<v1::NodeKeepers>, ApiError> {
    let rotation = state.root_rotation()?.map_or(0, |rotation| rotation.began.get());
    let acks = core.publisher.acks();
    let mut nodes = Vec::new();
    let is_connected = |node| acks.row(node).is_some_and(|AckRow { connected, .. }| connected);

    for node in records {
        let (node, record) = node?;
        let (role, connected, report) = match record.role {
            _ if record.revoked.is_some() => continue,
            NodeRole::Control => (
                v1::NodeRole::Control,
                node == core.node || core.peer_reports.is_connected(node),
                core.peer_reports.keepers(node),
            ),
            NodeRole::Edge => (v1::NodeRole::Edge, is_connected(node), acks.keepers(node)),
            NodeRole::Relay => (v1::NodeRole::Relay, is_connected(node), acks.keepers(node)),
        };

        let replacement = find_replacement_step(state, node, &record, report.as_deref())?.into();
        let base = v1::NodeKeepers {
            replacement,
            node_id: node.get(),
            node_name: record.name.to_string(),
            role: role.into(),
            connected,
            ..Default::default()
        };
        nodes.push(match report {
            None => v1::NodeKeepers { lags: rotation > 0, ..base },
            Some(report) => v1::NodeKeepers {
                reported: true,
                keepers: report.keepers.clone(),
                problem: report.problem.clone(),
                lags: is_lagging(
                    &report,
                    rotation,
                    if connected { Some(Duration::ZERO) } else { acks.row(node).and_then(|row| row.unseen_for) },
                ),
                locked_ms: report.locked_ms,
                has_root_key: report.has_root_key,
                ..base
            },
        });
    }
    Ok(nodes)
}

/// Whether a node has yet to apply the latest root rotation. A node without keepers has no root, so it counts only if
/// it was seen recently and may be adopting its first keeper.
fn is_lagging(report: &KeeperReport, rotation_ms: u64, unseen_for: Option<Duration>) -> bool {
    report.rotation_ms < rotation_ms
        && (!report.keepers.is_empty() || unseen_for.is_some_and(|time| time < RECONNECT_TIMEOUT))
}

/// Returns true if the node has reported that its keys are stored unencrypted.
pub(crate) fn has_unencrypted_keys(node: &v1::NodeKeepers) -> bool {
    node.reported && node.keepers.is_empty()
}

/// Builds the overview on a blocking thread, because it reads every node's record.
pub(crate) async fn take_overview(core: &Arc<Core>, state: &State, all: bool) -> Result<v1::KeeperOverview, ApiError> {
    let core = core.clone();
    let state = state.clone();
    run_blocking(move || list_nodes(&core, &state).map(|nodes| summarize(nodes, all))).await?
}

/// Counts the nodes by problem. For a large cluster, lists only the control nodes and the first few edges with each
/// problem, unless `all` is set.
fn summarize(nodes: Vec<v1::NodeKeepers>, all: bool) -> v1::KeeperOverview {
    let all = all || nodes.len() <= FEW_NODES;
    let mut overview = v1::KeeperOverview { total: nodes.len() as u32, ..Default::default() };

    for node in nodes {
        let mut is_shown = all || node.role() == v1::NodeRole::Control;
        for (count, applies) in [
            // Do not count relays with unencrypted keys, because a relay's keys decrypt no secret.
            (&mut overview.clear, has_unencrypted_keys(&node) && node.role() != v1::NodeRole::Relay),
            (&mut overview.failing, !node.problem.is_empty()),
            (&mut overview.lagging, node.lags),
            (&mut overview.replacing, node.replacement() != v1::KeyReplacement::Unspecified),
            (&mut overview.unreported, !node.reported),
        ] {
            *count += u32::from(applies);
            is_shown |= applies && *count <= TROUBLED_SHOWN_MAX;
        }

        for keeper in &node.keepers {
            *overview.in_use.entry(keeper.clone()).or_default() += 1;
        }
        if is_shown && overview.nodes.len() < NODES_SHOWN_MAX {
            overview.nodes.push(node);
        }
    }
    overview
}

/// Returns the next pending step in replacing a node's keys. Once all steps are done, an old image of the node's disk
/// cannot decrypt new values.
pub(crate) fn find_replacement_step(
    state: &State,
    node: NodeId,
    record: &NodeRecord,
    report: Option<&KeeperReport>,
) -> Result<v1::KeyReplacement, RecordError> {
    let is_unprotected = |report: &KeeperReport| {
        !report.keepers.is_empty() && report.protected_key != types::abbreviate_key(&record.public_key)
    };
    if report.is_some_and(is_unprotected) || state.key_request(node)?.is_some() {
        return Ok(v1::KeyReplacement::NodeKeys);
    }

    let Some(replaced) = state.replaced_keys(node)? else { return Ok(v1::KeyReplacement::Unspecified) };
    for (domain, epoch) in &replaced.epochs {
        if state.active_kek_epoch(domain)?.is_some_and(|active| active.n <= *epoch) {
            return Ok(v1::KeyReplacement::Keks);
        }
    }

    // Nobody needs to act on a CA that the leader replaces and drops by itself.
    let trust = state.trust()?.unwrap_or_else(|| TrustRecord::first(Vec::new()));
    let is_due = trust.exposed.is_some() || state.recovery_job()?.is_some_and(|job| job.replaces_authority);
    let oldest =
        trust.former.iter().find(|former| former.drop_by.is_none()).map_or(trust.issuing, |former| former.number);
    Ok(if !is_due && replaced.authority >= Some(oldest) {
        v1::KeyReplacement::Authority
    } else {
        v1::KeyReplacement::Unspecified
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_cluster_overview_truncates_the_node_list() {
        let edge = |node_id| v1::NodeKeepers {
            node_id,
            role: v1::NodeRole::Edge.into(),
            reported: node_id != 999,
            keepers: if node_id < 500 { Vec::new() } else { vec!["tpm".to_owned()] },
            problem: if node_id == 700 { "no device".to_owned() } else { String::new() },
            ..Default::default()
        };
        let control = v1::NodeKeepers { role: v1::NodeRole::Control.into(), ..edge(1000) };
        let nodes: Vec<_> = (0..1000).map(edge).chain([control]).collect();

        let overview = summarize(nodes.clone(), false);

        assert_eq!((overview.total, overview.clear, overview.failing, overview.unreported), (1001, 500, 1, 1));
        assert_eq!(overview.in_use, [("tpm".to_owned(), 501)].into());
        let named: Vec<_> = overview.nodes.iter().map(|node| node.node_id).collect();
        assert_eq!(named, (0..10).chain([700, 999, 1000]).collect::<Vec<_>>());
        assert_eq!(summarize(nodes, true).nodes.len(), 1001);
    }

    /// An edge that has no keeper and was seen recently might be adopting its first keeper.
    #[test]
    fn root_rotation_waits_for_recently_seen_edges() {
        let lags = |seconds: Option<u64>| is_lagging(&KeeperReport::default(), 1, seconds.map(Duration::from_secs));
        assert_eq!([Some(0), Some(2), Some(60), None].map(lags), [true, true, false, false]);
    }
}
