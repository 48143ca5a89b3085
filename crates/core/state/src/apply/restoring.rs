//! Brings a restored state up to date with an edge's replica.
//!
//! The replica's records replace those for edges. Each record that only control nodes hold is then kept, derived again
//! or dropped, so that the result is a state that `apply` could have produced. None of this makes a change set: the
//! caller begins a new generation, which edges download as a whole.

mod access;
mod reach;
mod secrets;

use std::collections::BTreeMap;

use types::{FeatureLevel, IssuerName, SecretId, StoreId, UnixMillis};

use super::{
    Halt, Verdict, View,
    access::{files, ownership},
    nodes, split_rejection,
};
use crate::{ChainHead, Key, Keyspace, Prefix, Propagated, RecordError, State};

/// A state with an edge's later changes, and what its operator must look at.
pub struct FilledGap {
    pub state: State,
    /// The stores that may have moved to another key domain.
    pub unplaced_stores: Vec<StoreId>,
    /// The rotation groups with new values, which belong to unknown database users.
    pub paused_rotators: Vec<(StoreId, SecretId)>,
    /// The issuers whose client secret was under a KEK that is destroyed by now.
    pub lost_client_secrets: Vec<IssuerName>,
}

impl State {
    /// `replica` must continue this state, and hold its records in memory. `time` is the replica's log time.
    pub fn fill_gap(&self, replica: &Propagated, time: UnixMillis) -> Result<FilledGap, Halt> {
        let mut state = self.clone();
        state.time = self.time.max(time);

        state.rewrite(|view| {
            access::release_departed_nodes(view, replica)?;
            replace_propagated(view, replica)?;
            files::forget_deleted_objects(view);
            Ok(())
        })?;
        state.propagated.set_head(ChainHead { time: state.time, ..replica.head() });
        for level in self.feature_level()?.get() + 1..=state.feature_level()?.get() {
            state.rewrite(|view| nodes::migrate(view, FeatureLevel::new(level)))?;
        }

        // Each step reads what the ones before it have written.
        state.rewrite(secrets::finish_deletions)?;
        state.rewrite(|view| secrets::prune_trash(view, self))?;
        state.rewrite(|view| secrets::follow_changes(view, self))?;
        let unplaced_stores = state.rewrite(|view| reach::place_stores(view, self))?;
        state.rewrite(secrets::pause_rollouts)?;
        let paused_rotators = state.rewrite(|view| secrets::pause_rotators(view, self))?;
        state.rewrite(|view| access::index_consumers(view, self))?;
        state.rewrite(access::index_rules)?;
        state.rewrite(|view| access::index_nodes(view, self))?;
        let lost_client_secrets = state.rewrite(|view| reach::index_keys(view, self))?;
        state.rewrite(|view| reach::restart_reseal(view, self))?;
        state.rewrite(secrets::count_usage)?;

        Ok(FilledGap { state, unplaced_stores, paused_rotators, lost_client_secrets })
    }

    /// Commits what `edit` writes, without a command or a change set.
    fn rewrite<T>(&mut self, edit: impl FnOnce(&mut View<'_>) -> Verdict<T>) -> Result<T, Halt> {
        let mut view = View::new(self, self.applied, self.time);
        let result = split_rejection(edit(&mut view))?;
        let result = result.map_err(|_| Halt::Broken { what: "the replica does not fit the restored state" })?;
        ownership::remove_orphans(&mut view);

        for (key, content) in view.into_writes() {
            match content {
                content if key.is_propagated() => self.propagated.change(&key, content),
                Some(content) => self.control.insert(content),
                None => drop(self.control.remove(&key)),
            }
        }
        Ok(result)
    }
}

/// The recovery key and its links stay. Otherwise a stolen signing key could name another one.
fn replace_propagated(view: &mut View<'_>, replica: &Propagated) -> Verdict<()> {
    let state = view.state;
    let is_replaced = |key: &Key| !matches!(key.keyspace(), Some(Keyspace::Recovery | Keyspace::RecoveryLinks));
    let mut old: BTreeMap<_, _> = state.propagated.records().filter(|(key, _)| is_replaced(key)).collect();

    for record in replica.read_all() {
        let (key, bytes) = record.map_err(RecordError::from)?;
        if is_replaced(&key) && old.remove(&key).is_none_or(|content| content.as_bytes() != &bytes[..]) {
            view.put_stored(&key, Some(&bytes));
        }
    }
    old.into_keys().for_each(|key| view.put_stored(key, None));
    Ok(())
}

fn clear(view: &mut View<'_>, keyspaces: &[Keyspace]) {
    for keyspace in keyspaces {
        for key in view.state.keys(&Prefix::keyspace(*keyspace)) {
            view.delete(key);
        }
    }
}

fn list_keys<K: crate::key::RecordKey>(state: &State, keyspace: Keyspace) -> Vec<K> {
    state.keys_of(&Prefix::keyspace(keyspace)).collect()
}
