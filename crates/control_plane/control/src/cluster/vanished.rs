//! Removes edges whose machines are gone, as after an autoscaler's scale-down.
//!
//! An edge that is cut off looks just like one whose machine is gone, and must keep serving. So the leader removes only
//! edges with an [`AutoRemoval`] record: when Kubernetes confirms that their Node was deleted, or after the absence that
//! their join token allows.
//!
//! **Invariants**
//! 1. A connected edge is never removed.
//! 2. Only the Kubernetes cluster that has had an edge's Node can confirm its deletion. An error confirms nothing.
//! 3. Time in which an edge's relay was down does not count as absence (`relayed.rs`).

mod relayed;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use runtime::jobs::{Job, step};
use state::{
    CommandBody, State,
    limits::ITEMS_MAX,
    record::{AutoRemoval, NodeRecord, NodeRole},
};
use types::{IssuerName, NodeId, UnixMillis};

use self::relayed::RelayedAbsences;
use super::{
    enrol::terms::{derive_edge_name, hash_text},
    issuers::kubernetes::KubernetesCluster,
};
use crate::{core::Core, error::ApiError};

/// The shortest absence that a join token can ask for. It leaves an edge time to restart or reconnect.
pub(crate) const ABSENCE_MIN: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// A Node that still existed is checked again after this long.
const RECHECK_AFTER: Duration = Duration::from_secs(10);
/// Limits the load on an API server when many edges are cut off.
const CHECKS_PER_RUN_MAX: usize = 100;
const TRACK_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) fn start_jobs(core: &Arc<Core>) {
    let leader = core.leader_jobs();

    let expirer = Expirer { core: core.clone(), watching_since: None, relayed: RelayedAbsences::new(core) };
    core.jobs.start(Job::new("remove_expired_edges", CHECK_INTERVAL), expirer, |expirer| step(expirer.run()));

    if !core.key_sources.is_empty() {
        let checker = NodeChecker { core: core.clone(), checked_at: BTreeMap::new() };
        leader.start(Job::new("check_kubernetes_nodes", CHECK_INTERVAL), checker, |checker| step(checker.run()));

        let tracker = NodeTracker { core: core.clone(), searched: BTreeMap::new() };
        leader.start(Job::new("find_kubernetes_nodes", TRACK_INTERVAL), tracker, |tracker| step(tracker.run()));
    }
}

fn is_connected(core: &Core, node: NodeId) -> bool {
    core.publisher.acks().row(node).is_some_and(|row| row.connected)
}

async fn remove_edge(core: &Core, node: NodeId, reason: &str) -> Result<(), ApiError> {
    // The edge may have returned while others were checked or removed.
    if !is_connected(core, node) {
        core.propose_own(CommandBody::RemoveNode { node }).await?;
        tracing::info!(%node, reason, "removed an edge");
    }
    Ok(())
}

/// Removes the edges that have been absent for longer than their join token allows.
struct Expirer {
    core: Arc<Core>,
    /// Since when this node has been the leader, with reports from all control nodes that may have edges.
    watching_since: Option<Duration>,
    relayed: RelayedAbsences,
}

impl Expirer {
    async fn run(&mut self) -> Result<(), ApiError> {
        let core = &self.core;
        // Followers measure too, so that an election does not restart the count.
        self.relayed.update(core)?;
        if !core.is_leader() || !core.connected_elsewhere().is_empty() {
            self.watching_since = None;
            return Ok(());
        }

        // After an outage of the control plane, every edge looks absent until it has reconnected.
        let now = core.clock.monotonic();
        if now < *self.watching_since.get_or_insert(now) + ABSENCE_MIN {
            return Ok(());
        }

        let expired = list_expired_edges(core, &core.consensus.local_state(), &self.relayed)?;
        for node in expired {
            remove_edge(core, node, "it was unreachable for longer than its join token allows").await?;
        }
        Ok(())
    }
}

fn list_expired_edges(core: &Core, state: &State, relayed: &RelayedAbsences) -> Result<Vec<NodeId>, ApiError> {
    let mut expired = Vec::new();
    for (node, removal) in state.list_auto_removals()? {
        let AutoRemoval::Unseen { after_ms } = removal else { continue };
        let Some(record) = state.node(node)? else { continue };

        let unseen_for = core.publisher.acks().row(node).and_then(|row| row.unseen_for);
        let absence = measure_absence(&record, unseen_for, core.now(), core.clock.monotonic());
        if absence.is_some_and(|absence| relayed.limit_absence(node, absence) >= Duration::from_millis(after_ms)) {
            expired.push(node);
        }
    }
    Ok(expired)
}

/// Returns a lower bound on how long an unrevoked edge has been unseen. If no control node
/// remembers the edge, the time counts from this node's start or the edge's join, whichever was later.
pub(crate) fn measure_absence(
    record: &NodeRecord,
    unseen_for: Option<Duration>,
    now: UnixMillis,
    running_for: Duration,
) -> Option<Duration> {
    if record.role != NodeRole::Edge || record.revoked.is_some() {
        return None;
    }
    Some(unseen_for.unwrap_or_else(|| running_for.min(now.since(record.created))))
}

/// Asks Kubernetes about the Nodes of disconnected edges.
struct NodeChecker {
    core: Arc<Core>,
    /// When each disconnected edge's Node was last found to exist.
    checked_at: BTreeMap<NodeId, Duration>,
}

struct MissingEdge {
    node: NodeId,
    /// The name of its Kubernetes Node.
    machine: String,
}

impl NodeChecker {
    async fn run(&mut self) -> Result<(), ApiError> {
        // One unreachable Kubernetes cluster must not keep the others from being checked.
        let mut result = Ok(());
        for (issuer, edges) in self.list_due_edges()? {
            result = result.and(self.check_cluster(&issuer, edges).await);
        }
        result
    }

    fn list_due_edges(&mut self) -> Result<BTreeMap<IssuerName, Vec<MissingEdge>>, ApiError> {
        let now = self.core.clock.monotonic();
        let earlier = std::mem::take(&mut self.checked_at);

        let mut due = BTreeMap::<_, Vec<_>>::new();
        for (node, removal) in self.core.consensus.local_state().list_auto_removals()? {
            let AutoRemoval::NodeDeleted { issuer, name } = removal else { continue };
            if is_connected(&self.core, node) {
                continue;
            }

            let checked_at = earlier.get(&node).copied();
            self.checked_at.extend(checked_at.map(|at| (node, at)));
            if checked_at.is_none_or(|at| at + RECHECK_AFTER <= now) {
                due.entry(issuer).or_default().push(MissingEdge { node, machine: name });
            }
        }
        Ok(due)
    }

    async fn check_cluster(&mut self, issuer: &IssuerName, mut edges: Vec<MissingEdge>) -> Result<(), ApiError> {
        let Some(cluster) = KubernetesCluster::find(&self.core, issuer)? else { return Ok(()) };

        edges.sort_by_key(|edge| self.checked_at.get(&edge.node).copied());
        for edge in edges.iter().take(CHECKS_PER_RUN_MAX) {
            if cluster.is_node_deleted(&edge.machine).await? {
                remove_edge(&self.core, edge.node, "its Kubernetes Node was deleted").await?;
            } else {
                self.checked_at.insert(edge.node, self.core.clock.monotonic());
            }
        }
        Ok(())
    }
}

/// Finds the Nodes of edges that joined below feature level 10 or before a restore.
struct NodeTracker {
    core: Arc<Core>,
    /// The edges that were searched for in each issuer's cluster. Listing Nodes is expensive, and an edge that was not
    /// found will not appear later.
    searched: BTreeMap<IssuerName, BTreeSet<UntrackedEdge>>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct UntrackedEdge {
    node: NodeId,
    /// The hash of the uid that its Node had when the edge joined.
    machine: [u8; 32],
    /// Set while the edge is connected. A Node that has registered again has a new uid, and is found by this name.
    live_name: Option<String>,
}

impl NodeTracker {
    async fn run(&mut self) -> Result<(), ApiError> {
        let state = self.core.consensus.local_state();
        let untracked = list_untracked_edges(&self.core, &state)?;
        let issuers = state.issuers()?;
        drop(state);

        let mut result = Ok(());
        for (issuer, _) in issuers {
            if !untracked.is_subset(self.searched.entry(issuer.clone()).or_default()) {
                result = result.and(self.search_cluster(issuer, &untracked).await);
            }
        }
        result
    }

    async fn search_cluster(
        &mut self,
        issuer: IssuerName,
        untracked: &BTreeSet<UntrackedEdge>,
    ) -> Result<(), ApiError> {
        let Some(cluster) = KubernetesCluster::find(&self.core, &issuer)? else { return Ok(()) };
        let nodes = cluster.list_nodes().await?;
        let by_uid: BTreeMap<_, _> = nodes.iter().map(|node| (hash_text(&node.uid), &node.name)).collect();
        let by_edge_name: BTreeMap<_, _> =
            nodes.iter().map(|node| (derive_edge_name(&node.name), &node.name)).collect();

        let find_node = |edge: &UntrackedEdge| {
            let name = by_uid.get(&edge.machine).or_else(|| by_edge_name.get(edge.live_name.as_ref()?))?;
            Some((edge.node, (*name).clone()))
        };
        let found: Vec<_> = untracked.iter().filter_map(find_node).collect();
        for part in found.chunks(ITEMS_MAX) {
            let edges = part.iter().cloned().collect();
            self.core.propose_own(CommandBody::NoteKubernetesNodes { issuer: issuer.clone(), edges }).await?;
        }

        self.searched.entry(issuer).or_default().extend(untracked.iter().cloned());
        Ok(())
    }
}

fn list_untracked_edges(core: &Core, state: &State) -> Result<BTreeSet<UntrackedEdge>, ApiError> {
    let mut untracked = BTreeSet::new();
    for node in state.each_node() {
        let (node, record) = node?;
        if record.revoked.is_none()
            && let Some(machine) = state.find_untracked_machine(node)?
        {
            let live_name = is_connected(core, node).then(|| record.name.to_string());
            untracked.insert(UntrackedEdge { node, machine, live_name });
        }
    }
    Ok(untracked)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If the edge joined after this node started, its absence counts from the join instead.
    #[test]
    fn unseen_edge_counts_as_absent_since_startup() {
        let hours = |count: u64| Duration::from_secs(count * 3600);
        let edge = NodeRecord {
            name: "edge-1".parse().unwrap(),
            role: NodeRole::Edge,
            public_key: Vec::new(),
            envelope_key: Vec::new(),
            labels: Default::default(),
            address: None,
            feature_level: state::FEATURE_LEVEL_MAX,
            created: UnixMillis::new(0),
            revoked: None,
        };
        let now = edge.created.plus(hours(5));

        assert_eq!(measure_absence(&edge, Some(hours(3)), now, hours(1)), Some(hours(3)));
        assert_eq!(measure_absence(&edge, None, now, hours(1)), Some(hours(1)));
        assert_eq!(measure_absence(&edge, None, now, hours(9)), Some(hours(5)));
        assert_eq!(measure_absence(&NodeRecord { role: NodeRole::Control, ..edge }, None, now, hours(9)), None);
    }
}
