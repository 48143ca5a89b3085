//! All voters of a run, including those that were added later or removed permanently.

use std::sync::{Arc, Mutex};

use types::NodeId;

use super::{runtime::lock, voter::Voter};

/// Clones share the list of voters.
#[derive(Clone, Default)]
pub(super) struct Fleet(Arc<Mutex<Vec<Arc<Voter>>>>);

impl Fleet {
    pub(super) fn add(&self, voter: Arc<Voter>) {
        lock(&self.0).push(voter);
    }

    /// Returns the voters that were not removed, running or not, in the order in which they were added.
    pub(super) fn alive(&self) -> Vec<Arc<Voter>> {
        lock(&self.0).iter().filter(|voter| !voter.is_removed()).cloned().collect()
    }

    pub(super) fn running(&self) -> Vec<Arc<Voter>> {
        self.alive().into_iter().filter(|voter| voter.is_running()).collect()
    }

    pub(super) fn get(&self, node: NodeId) -> Option<Arc<Voter>> {
        lock(&self.0).iter().find(|voter| voter.node == node).cloned()
    }

    /// Picks a running voter by the random number `draw`.
    pub(super) fn pick_running(&self, draw: u64) -> Option<Arc<Voter>> {
        let running = self.running();
        running.get((draw % running.len().max(1) as u64) as usize).cloned()
    }

    /// Returns the highest term in which a voter considers itself leader, and that voter.
    pub(super) fn leader(&self) -> Option<(u64, Arc<Voter>)> {
        let leading = self.running().into_iter().filter_map(|voter| {
            let status = voter.status()?;
            (status.leader == Some(voter.node)).then_some((status.term, voter))
        });
        leading.max_by_key(|(term, _)| *term)
    }

    pub(super) fn note_acknowledgements(&self) {
        for voter in &self.alive() {
            voter.note_acknowledgements();
        }
    }

    pub(super) fn forget(&self, edge: NodeId) {
        for voter in &self.alive() {
            voter.forget(edge);
        }
    }
}
