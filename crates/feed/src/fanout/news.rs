//! Tells streams whose keys may have changed, so that none of them has to look at every change or tick.

use std::{collections::VecDeque, sync::Arc};

use state::{ChangeSet, Keyspace, TypedKey};
use types::NodeId;

/// A stream that has missed more changes of single nodes than this looks at all its nodes.
const NODES_KEPT: usize = 4096;

/// Counts the events that a stream must handle besides the chain. A stream compares it with the last round that it has
/// seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Round {
    /// Rises when the record or the keys of a node may have changed.
    pub(crate) keys: u64,
    pub(crate) ticks: u64,
    /// Rises when the path above a relay changes.
    pub(crate) path: u64,
}

/// The records in some change sets that concern streams.
#[derive(Default)]
pub(crate) struct Touched {
    nodes: Vec<NodeId>,
    epochs: bool,
    /// The settings or a signer set.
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

    /// Tells if the nodes that may sign or subscribe can be others now.
    pub(crate) const fn has_registry(&self) -> bool {
        self.signers || !self.nodes.is_empty()
    }

    pub(crate) const fn has_epochs(&self) -> bool {
        self.epochs
    }
}

#[derive(Default)]
pub(super) struct News {
    pub(super) round: Round,
    /// The node of each of the last steps of `round.keys`. A step that concerns all nodes empties the list.
    nodes: VecDeque<NodeId>,
}

impl News {
    pub(super) fn record(&mut self, touched: &Touched) {
        if touched.epochs || touched.signers {
            self.round.keys += 1;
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
            self.round.keys += 1;
        }
    }

    pub(super) fn nodes_since(&self, seen: Round) -> Option<Vec<NodeId>> {
        let first = self.nodes.len().checked_sub(usize::try_from(self.round.keys - seen.keys).ok()?)?;
        Some(self.nodes.range(first..).copied().collect())
    }
}
