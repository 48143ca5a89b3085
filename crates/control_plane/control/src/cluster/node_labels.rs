//! Copies the labels in `key_source.node_labels` from Kubernetes Nodes to their edges. A label that an operator sets on
//! an edge is lost when its machine is replaced, but a node pool gives its labels to every new Node.
//!
//! A kubelet can label its own Node, so only the listed labels are copied. Labels select the stages of a rollout, and
//! nothing else: an edge's key domains come from its issuer rule.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use runtime::{
    config::KeySource,
    jobs::{Job, step},
};
use state::{CommandBody, record::AutoRemoval};
use types::NodeId;

use super::issuers::kubernetes::KubernetesCluster;
use crate::{core::Core, error::ApiError};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Listing Nodes is expensive, so it happens only this often unless an edge has joined.
const LIST_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) fn start_jobs(core: &Arc<Core>) {
    let sources = core.key_sources.iter().filter(|source| !source.node_labels.is_empty());
    let clusters: Vec<_> = sources.map(|source| LabelSource { source: source.clone(), last_copy: None }).collect();
    if clusters.is_empty() {
        return;
    }

    let job = Job::new("copy_node_labels", CHECK_INTERVAL);
    core.leader_jobs().start(job, (core.clone(), clusters), |(core, clusters)| step(copy_all(core, clusters)));
}

/// One unreachable Kubernetes cluster must not keep the others from being read.
async fn copy_all(core: &Core, clusters: &mut [LabelSource]) -> Result<(), ApiError> {
    let mut result = Ok(());
    for cluster in clusters {
        result = result.and(cluster.copy_if_due(core).await);
    }
    result
}

struct LabelSource {
    source: KeySource,
    last_copy: Option<LastCopy>,
}

struct LastCopy {
    at: Duration,
    edges: BTreeSet<NodeId>,
}

impl LabelSource {
    async fn copy_if_due(&mut self, core: &Core) -> Result<(), ApiError> {
        let mut machines = BTreeMap::new();
        let mut found_issuer = None;
        for (node, removal) in core.consensus.local_state().list_auto_removals()? {
            if let AutoRemoval::NodeDeleted { issuer, name } = removal
                && issuer.as_str() == self.source.issuer
            {
                machines.insert(node, name);
                found_issuer = Some(issuer);
            }
        }

        let now = core.clock.monotonic();
        let is_recent =
            |last: &LastCopy| now < last.at + LIST_INTERVAL && machines.keys().all(|node| last.edges.contains(node));
        let Some(issuer) = found_issuer else { return Ok(()) };
        if self.last_copy.as_ref().is_some_and(is_recent) {
            return Ok(());
        }
        let Some(cluster) = KubernetesCluster::find(core, &issuer)? else { return Ok(()) };
        let labels: BTreeMap<_, _> =
            cluster.list_nodes().await?.into_iter().map(|node| (node.name, node.labels)).collect();

        // The edge of a deleted Node keeps its labels until it is removed.
        let mut result = Ok(());
        for (node, machine) in &machines {
            if let Some(labels) = labels.get(machine) {
                result = result.and(self.copy_labels(core, *node, labels).await);
            }
        }
        result?;
        self.last_copy = Some(LastCopy { at: now, edges: machines.into_keys().collect() });
        Ok(())
    }

    async fn copy_labels(&self, core: &Core, node: NodeId, labels: &BTreeMap<String, String>) -> Result<(), ApiError> {
        let record = core.consensus.local_state().node(node)?;
        let Some(record) = record.filter(|record| record.revoked.is_none()) else { return Ok(()) };

        let mut set = BTreeMap::new();
        let mut remove = Vec::new();
        for key in self.source.node_labels.iter().filter(|key| labels.get(*key) != record.labels.get(*key)) {
            match labels.get(key) {
                Some(value) => _ = set.insert(key.clone(), value.clone()),
                None => remove.push(key.clone()),
            }
        }

        if !set.is_empty() || !remove.is_empty() {
            core.propose_own(CommandBody::LabelNode { node, set, remove }).await?;
        }
        Ok(())
    }
}
