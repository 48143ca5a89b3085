//! Tracks which nodes' keys may have changed, so that streams need not inspect every change set and tick.

use std::{collections::VecDeque, sync::Arc};

use state::{ChangeSet, Keyspace, TypedKey};
use types::NodeId;

/// How many per-node changes the event log keeps. A stream that has missed more rechecks the keys of all its nodes.
const NODES_KEPT: usize = 4096;

/// Counters of the events, other than new change sets, that a stream must handle. A stream detects new events by
/// comparing the counters with the values that it saw last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EventCounters {
    /// Incremented when the record or the keys of a node may have changed.
    pub(crate) keys: u64,
    pub(crate) ticks: u64,
    /// Incremented when the list of nodes between the control plane and this relay changes.
    pub(crate) path: u64,
}

/// Which nodes, key epochs and signers some change sets have modified. Streams must react to these changes.
#[derive(Default)]
pub(crate) struct Touched {
    nodes: Vec<NodeId>,
    epochs: bool,
    /// Whether the settings or a signer set changed, or the cluster's time was reset.
    signers: bool,
}

impl Touched {
    pub(crate) const fn everything() -> Self {
        Self { nodes: Vec::new(), epochs: true, signers: true }
    }

    pub(crate) fn by(sets: &[Arc<ChangeSet>]) -> Self {
        let mut touched = Self::default();
        for change in sets.iter().flat_map(|set| &set.changes) {
            let is_in = |keyspace: Keyspace| change.key.as_bytes().first() == Some(&keyspace.number());
            touched.epochs |= is_in(Keyspace::KekEpoch);
            touched.signers |= is_in(Keyspace::Settings) || is_in(Keyspace::SignerSet) || is_in(Keyspace::TimeReset);

            if (is_in(Keyspace::Node) || is_in(Keyspace::NodeDomains))
                && let Ok(TypedKey::Node { node } | TypedKey::NodeDomains { node }) = change.key.decode()
            {
                touched.nodes.push(node);
            }
        }
        touched
    }

    /// Whether the set of nodes that may sign or subscribe may have changed.
    pub(crate) const fn has_registry(&self) -> bool {
        self.signers || !self.nodes.is_empty()
    }

    pub(crate) const fn has_epochs(&self) -> bool {
        self.epochs
    }
}

#[derive(Default)]
pub(super) struct EventLog {
    pub(super) counters: EventCounters,
    /// The node that caused each recent increment of `counters.keys`. An increment that affects all nodes clears the
    /// list.
    nodes: VecDeque<NodeId>,
}

impl EventLog {
    pub(super) fn record(&mut self, touched: &Touched) {
        if touched.epochs || touched.signers {
            self.counters.keys += 1;
            self.nodes.clear();
        } else {
            self.record_nodes(touched.nodes.iter().copied());
        }
    }

    pub(super) fn record_nodes(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            if self.nodes.len() >= NODES_KEPT {
                self.nodes.pop_front();
            }
            self.nodes.push_back(node);
            self.counters.keys += 1;
        }
    }

    pub(super) fn nodes_since(&self, seen: EventCounters) -> Option<Vec<NodeId>> {
        let missed = usize::try_from(self.counters.keys - seen.keys).ok()?;
        let first = self.nodes.len().checked_sub(missed)?;
        Some(self.nodes.range(first..).copied().collect())
    }
}
