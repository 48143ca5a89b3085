//! Keeps a restore from a directory from giving old values to readers that later changes have excluded.

use anyhow::{Result, ensure};
use state::{Keyspace, State, TypedKey, record::NodeRole};
use types::join_first;

use super::{Names, Withdrawals, review};

impl Withdrawals {
    /// Fails if a store returns to a key domain that has gained edges. They may never have been able to decrypt it.
    pub(crate) fn check_moved_stores(&self, state: &State, newest: &State) -> Result<()> {
        for key in review::list_keys(state, Keyspace::Store) {
            let TypedKey::Store { store } = key else { continue };
            let former = state.domain_of_store(store)?;
            let present = newest.domain_of_store(store)?;
            if former == present || newest.store(store)?.is_none() && newest.deleted_store(store)?.is_none() {
                continue;
            }

            let mut edges = Vec::new();
            for node in self.joined.iter().map(|edge| &edge.node).filter(|node| node.role == NodeRole::Edge) {
                let domains = newest.domains_of_node(node.id)?;
                if domains.contains(&former) && !domains.contains(&present) && !self.nodes.contains(&node.id) {
                    edges.push(node.name.to_string());
                }
            }
            ensure!(
                edges.is_empty(),
                "{} would return to the key domain {former}, where newer edges could decrypt it: {}. Name those with \
                 --revoke, or choose a time after the move",
                Names(state).secret_or_store(store, None)?.unwrap_or_default(),
                join_first(&edges, 20)
            );
        }
        Ok(())
    }

    pub(crate) fn note_exposure(&mut self, state: &State, newest: &State) -> Result<()> {
        for node in &self.revoked {
            let was_revoked = state.node_even_former(*node)?.is_some_and(|record| record.revoked.is_some());
            if let Some(edge) =
                newest.node_even_former(*node)?.filter(|record| record.role == NodeRole::Edge && !was_revoked)
            {
                self.to_check.insert(format!(
                    "{} was revoked later, and may know the restored values: rotate them again",
                    edge.name
                ));
            }
        }
        Ok(())
    }
}
