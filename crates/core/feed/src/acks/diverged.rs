//! Keeps nodes that may be on a fork from confirming a write. On a fork, the same position stands for different
//! changes.
//!
//! Such a node has no durable position until a control node has checked its chain hash and found that it matches.

use std::collections::BTreeSet;

use types::NodeId;

use super::Acks;

impl Acks {
    /// Sets the control nodes whose state differs from ours. The positions that they have reported, or will report, are
    /// discarded.
    pub fn distrust_reporters(&self, reporters: BTreeSet<NodeId>) {
        let mut inner = self.lock();
        if inner.distrusted == reporters {
            return;
        }

        for row in inner.rows.values_mut() {
            for reporter in &reporters {
                row.discard_position_from(*reporter);
            }
        }
        inner.distrusted = reporters;
        drop(inner);
        self.wake_waiters();
    }

    /// Discards the position of a node whose chain hash contradicts ours.
    pub(crate) fn record_fork(&self, node: NodeId) {
        let mut inner = self.lock();
        inner.row(node, self.options.nodes_max).mark_diverged();
        inner.touch(node);
        drop(inner);
        self.wake_reporters();
    }
}
