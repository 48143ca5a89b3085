//! Keeps a restore from a directory from giving old values to readers that later changes have excluded.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use state::{AuditField, AuditValue, CommandBody, GrantScope, Keyspace, State, TypedKey, record::NodeRole};
use types::{Scope, ScopeSet, SecretScopes, join_first};

use super::{LaterHistory, Names, Withdrawals, review};

impl Withdrawals {
    /// Removes the scopes that the audit log has removed. Unlike a later backup, it also knows those of deleted secrets.
    pub(in crate::snapshot) fn add_removed_scopes(&mut self, state: &State, later: &LaterHistory) -> Result<()> {
        let mut last = BTreeMap::new();
        for entry in later.done.values() {
            for change in entry.changes().iter().filter(|change| change.before.is_some()) {
                let (GrantScope::Store(_, store), Some(AuditValue::Text(text))) = (change.scope, &change.after) else {
                    continue;
                };
                if change.is_of(AuditField::STORE_SCOPES) {
                    last.insert((store, None), parse_scopes(text));
                } else if change.is_of(AuditField::SCOPES)
                    && let Some(name) = change.object.split_once('/').and_then(|(_, name)| name.parse().ok())
                    && let Some(secret) = state.secret_id(store, &name)?.filter(|id| entry.target.secrets.contains(id))
                {
                    last.insert((store, Some(secret)), parse_scopes(text));
                }
            }
        }

        for ((store, secret), allowed) in last {
            let Some(account) = state.store(store)?.map(|record| record.account) else { continue };
            let own = match secret.map(|secret| state.secret(store, secret)).transpose()?.flatten() {
                Some(record) => state.scopes_of(&record)?,
                None => state.scopes_of_store(store)?,
            };
            let scopes = own.without(own.without(allowed));
            if scopes != own {
                self.commands.push(match secret {
                    Some(secret) => CommandBody::EditSecret {
                        account,
                        store,
                        secret,
                        scopes: Some(SecretScopes::Own(scopes)),
                        comment: None,
                    },
                    None => CommandBody::EditStore { account, store, scopes },
                });
            }
        }
        Ok(())
    }

    /// Fails if a store returns to a key domain that has gained edges. They may never have been able to decrypt it.
    pub(in crate::snapshot) fn check_moved_stores(&self, state: &State, newest: &State) -> Result<()> {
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

    pub(in crate::snapshot) fn note_exposure(&mut self, state: &State, newest: &State) -> Result<()> {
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

/// Parses an audit entry's text, such as `workers,containers (inherited)` or `none`.
fn parse_scopes(text: &str) -> ScopeSet {
    text.split([',', ' ']).filter_map(|name| name.parse::<Scope>().ok()).collect()
}
