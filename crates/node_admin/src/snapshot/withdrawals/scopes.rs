//! Keeps removed scopes removed. Each source of later changes sets limits, and a store or secret keeps only the scopes
//! that all of them allow.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use state::{AuditChange, AuditEntry, AuditField, AuditValue, CommandBody, GrantScope, State};
use types::{Scope, ScopeSet, SecretId, SecretScopes, StoreId, UnixMillis};

use crate::snapshot::{directory::Revoked, later::LaterHistory};

/// A store, or a secret in it.
type Target = (StoreId, Option<SecretId>);

const INHERITED: &str = "(inherited)";

#[derive(Default)]
pub(in crate::snapshot) struct ScopeLimits {
    limits: BTreeMap<Target, ScopeSet>,
    /// The secrets that have their own scopes later in the restored history. They keep what only their store has lost.
    pub(super) with_own_scopes: BTreeSet<SecretId>,
}

/// The last edit of a target.
struct Edit<'a> {
    scopes: &'a str,
    time: UnixMillis,
}

impl ScopeLimits {
    pub(super) fn limit(&mut self, target: Target, allowed: ScopeSet) {
        self.limits.entry(target).and_modify(|limit| *limit = intersect(*limit, allowed)).or_insert(allowed);
    }

    /// Unlike a later backup, the audit log also knows the scopes of deleted secrets.
    pub(in crate::snapshot) fn add_history(&mut self, state: &State, later: &LaterHistory) -> Result<()> {
        let edits = find_last_edits(state, later.done.values())?;
        let own = edits.iter().filter(|(_, edit)| !edit.scopes.ends_with(INHERITED));
        self.with_own_scopes.extend(own.filter_map(|((_, secret), _)| *secret));
        self.add_edits(&edits);
        Ok(())
    }

    /// Leaves out the targets that the restored history has edited since.
    pub(super) fn add_other_histories(&mut self, state: &State, revoked: &Revoked) -> Result<()> {
        let own = find_last_edits(state, revoked.grants.iter())?;
        let mut edits = find_last_edits(state, revoked.entries.values())?;
        edits.retain(|target, edit| own.get(target).is_none_or(|own| own.time <= edit.time));
        self.add_edits(&edits);
        Ok(())
    }

    fn add_edits(&mut self, edits: &BTreeMap<Target, Edit<'_>>) {
        for (&(store, secret), edit) in edits {
            let of_store = if edit.scopes.ends_with(INHERITED) { edits.get(&(store, None)) } else { None };
            self.limit((store, secret), parse_scopes(of_store.unwrap_or(edit).scopes));
        }
    }

    pub(super) fn make_commands(&self, state: &State) -> Result<Vec<CommandBody>> {
        let mut commands = Vec::new();
        for (&(store, secret), &allowed) in &self.limits {
            let Some(account) = state.store(store)?.map(|record| record.account) else { continue };
            let saved = state.scopes_of_store(store)?;
            let narrowed = self.limits.get(&(store, None)).map_or(saved, |limit| intersect(saved, *limit));

            let Some(secret) = secret else {
                if narrowed != saved {
                    commands.push(CommandBody::EditStore { account, store, scopes: narrowed });
                }
                continue;
            };
            let Some(record) = state.secret(store, secret)? else { continue };

            let inherited = if self.with_own_scopes.contains(&secret) { saved } else { narrowed };
            let wanted = intersect(record.scopes.within(inherited), allowed);
            if wanted != record.scopes.within(narrowed) {
                let scopes = Some(SecretScopes::Own(wanted));
                commands.push(CommandBody::EditSecret { account, store, secret, scopes, comment: None });
            }
        }
        Ok(commands)
    }
}

pub(in crate::snapshot) fn edits_scopes(entry: &AuditEntry) -> bool {
    entry.changes().iter().any(is_scope_edit)
}

fn is_scope_edit(change: &AuditChange) -> bool {
    change.before.is_some() && (change.is_of(AuditField::STORE_SCOPES) || change.is_of(AuditField::SCOPES))
}

fn find_last_edits<'a>(
    state: &State,
    entries: impl Iterator<Item = &'a AuditEntry>,
) -> Result<BTreeMap<Target, Edit<'a>>> {
    let mut edits = BTreeMap::new();
    for entry in entries {
        for change in entry.changes().iter().filter(|change| is_scope_edit(change)) {
            let (GrantScope::Store(_, store), Some(AuditValue::Text(scopes))) = (change.scope, &change.after) else {
                continue;
            };

            let edit = Edit { scopes, time: entry.time };
            if change.is_of(AuditField::STORE_SCOPES) {
                edits.insert((store, None), edit);
            } else if let Some(name) = change.object.split_once('/').and_then(|(_, name)| name.parse().ok())
                && let Some(secret) = state.secret_id(store, &name)?.filter(|id| entry.target.secrets.contains(id))
            {
                edits.insert((store, Some(secret)), edit);
            }
        }
    }
    Ok(edits)
}

/// Parses an audit entry's text, such as `workers,containers (inherited)` or `none`.
fn parse_scopes(text: &str) -> ScopeSet {
    text.split([',', ' ']).filter_map(|name| name.parse::<Scope>().ok()).collect()
}

const fn intersect(one: ScopeSet, other: ScopeSet) -> ScopeSet {
    one.without(one.without(other))
}
