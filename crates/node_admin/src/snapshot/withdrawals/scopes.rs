//! Keeps removed scopes removed. A store or secret loses each scope that a later change removed, unless the same
//! history then added it again.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use state::{AuditChange, AuditEntry, AuditField, AuditValue, CommandBody, GrantScope, Keyspace, State, TypedKey};
use types::{Scope, ScopeSet, SecretId, SecretScopes, StoreId};

use super::{Names, Withdrawals};
use crate::snapshot::{directory::Revoked, later::split_by_generation, review::list_keys};

/// A store, or a secret in it.
type Target = (StoreId, Option<SecretId>);

const INHERITED: &str = "(inherited)";

#[derive(Default)]
pub(super) struct RemovedScopes {
    removed: BTreeMap<Target, ScopeSet>,
    /// Whether a secret inherits its scopes after its last edit. One that does not keeps what only its store has lost.
    inherits: BTreeMap<SecretId, bool>,
}

/// The texts of an audit entry, such as `workers,containers (inherited)` or `none`.
struct Edit<'a> {
    target: Target,
    before: &'a str,
    after: &'a str,
}

impl RemovedScopes {
    pub(super) fn remove(&mut self, target: Target, scopes: ScopeSet) {
        self.removed.insert(target, self.removed_from(target).with(scopes));
    }

    pub(super) fn stop_inheriting(&mut self, secret: SecretId) {
        self.inherits.insert(secret, false);
    }

    fn removed_from(&self, target: Target) -> ScopeSet {
        self.removed.get(&target).copied().unwrap_or_default()
    }

    /// Follows an earlier restore. Its backup decided which secrets inherit, and no audit entry records that. So this
    /// takes it from each secret's first edit in `entries`, or else from `later`, a state of the same generation.
    pub(super) fn begin_generation(
        &mut self,
        state: &State,
        entries: &[&AuditEntry],
        later: Option<&State>,
    ) -> Result<()> {
        let mut found = BTreeMap::new();
        if let Some(later) = later {
            for key in list_keys(state, Keyspace::Secret) {
                let TypedKey::Secret { store, secret } = key else { continue };
                found.extend(is_inheriting(later, store, secret)?.map(|inherits| ((store, secret), inherits)));
            }
        }
        for entry in entries.iter().rev() {
            for Edit { target: (store, secret), before, .. } in list_edits(state, entry)? {
                found.extend(secret.map(|secret| ((store, secret), before.ends_with(INHERITED))));
            }
        }

        // A secret stays exempt from its store's edits only if it was so before.
        let earlier = std::mem::take(&mut self.inherits);
        for ((store, secret), inherits) in found {
            if inherits && (earlier.contains_key(&secret) || is_inheriting(state, store, secret)? == Some(false)) {
                self.inherits.insert(secret, true);
                self.removed.entry((store, Some(secret))).or_default();
            } else if earlier.get(&secret) == Some(&false) {
                self.stop_inheriting(secret);
            }
        }
        Ok(())
    }

    /// Follows the next entry of a history. After a fork, its additions may belong to another one, and do not count.
    pub(super) fn add_entry(&mut self, state: &State, entry: &AuditEntry, is_forked: bool) -> Result<()> {
        for Edit { target, before, after } in list_edits(state, entry)? {
            let (store, secret) = target;
            let mut changed = vec![target];
            if let Some(secret) = secret {
                let followed_store =
                    !self.inherits.contains_key(&secret) && is_inheriting(state, store, secret)? == Some(true);
                if followed_store || before.ends_with(INHERITED) {
                    self.remove(target, self.removed_from((store, None)));
                }
                self.inherits.insert(secret, after.ends_with(INHERITED));
            } else {
                let of_store =
                    self.removed.range(target..).map(|(other, _)| *other).take_while(|other| other.0 == store);
                changed
                    .extend(of_store.filter(|other| other.1.is_some_and(|id| self.inherits.get(&id) == Some(&true))));
            }

            let (before, after) = (parse_scopes(before), parse_scopes(after));
            for target in changed {
                let earlier = self.removed_from(target);
                let earlier = if is_forked { earlier } else { earlier.without(after) };
                self.removed.insert(target, earlier.with(before.without(after)));
            }
        }
        Ok(())
    }

    /// Leaves out the targets that the restored history has edited since.
    pub(super) fn add_other_histories(&mut self, state: &State, revoked: &Revoked, is_forked: bool) -> Result<()> {
        let mut other = Self::default();
        let mut edited = BTreeMap::new();
        for entries in split_by_generation(revoked.entries.values()).values() {
            other.begin_generation(state, entries, None)?;
            for entry in entries {
                other.add_entry(state, entry, is_forked)?;
                edited.extend(list_edits(state, entry)?.iter().map(|edit| (edit.target, entry.time)));
            }
        }

        let mut edited_since = BTreeSet::new();
        for entry in &revoked.grants {
            let targets = list_edits(state, entry)?.into_iter().map(|edit| edit.target);
            edited_since.extend(targets.filter(|target| edited.get(target).is_some_and(|time| *time < entry.time)));
        }
        for (target, scopes) in other.removed.into_iter().filter(|(target, _)| !edited_since.contains(target)) {
            self.remove(target, scopes);
        }
        Ok(())
    }
}

impl Withdrawals {
    pub(super) fn add_scope_edits(&mut self, state: &State) -> Result<()> {
        for (&(store, secret), &removed) in &self.scopes.removed {
            let Some(account) = state.store(store)?.map(|record| record.account) else { continue };
            let saved = state.scopes_of_store(store)?;
            let narrowed = saved.without(self.scopes.removed_from((store, None)));

            let (command, to_check) = if let Some(secret) = secret {
                let Some(record) = state.secret(store, secret)? else { continue };
                let inherited = if self.scopes.inherits.get(&secret) == Some(&false) { saved } else { narrowed };
                let wanted = record.scopes.within(inherited).without(removed);
                if wanted == record.scopes.within(narrowed) {
                    continue;
                }
                let scopes = Some(SecretScopes::Own(wanted));
                (CommandBody::EditSecret { account, store, secret, scopes, comment: None }, &mut self.secrets_to_check)
            } else if narrowed != saved {
                (CommandBody::EditStore { account, store, scopes: narrowed }, &mut self.to_check)
            } else {
                continue;
            };

            self.commands.push(command);
            let name = Names(state).secret_or_store(store, secret)?;
            to_check.extend(name.map(|name| format!("{name} keeps only the scopes that were not removed since")));
        }
        Ok(())
    }
}

fn is_inheriting(state: &State, store: StoreId, secret: SecretId) -> Result<Option<bool>> {
    Ok(state.secret(store, secret)?.map(|record| record.scopes == SecretScopes::OfStore))
}

pub(in crate::snapshot) fn edits_scopes(entry: &AuditEntry) -> bool {
    entry.changes().iter().any(is_scope_edit)
}

fn is_scope_edit(change: &AuditChange) -> bool {
    change.before.is_some() && (change.is_of(AuditField::STORE_SCOPES) || change.is_of(AuditField::SCOPES))
}

fn list_edits<'a>(state: &State, entry: &'a AuditEntry) -> Result<Vec<Edit<'a>>> {
    let mut edits = Vec::new();
    for change in entry.changes().iter().filter(|change| is_scope_edit(change)) {
        let (GrantScope::Store(_, store), Some(AuditValue::Text(before)), Some(AuditValue::Text(after))) =
            (change.scope, &change.before, &change.after)
        else {
            continue;
        };

        if change.is_of(AuditField::STORE_SCOPES) {
            edits.push(Edit { target: (store, None), before, after });
        } else if let Some(name) = change.object.split_once('/').and_then(|(_, name)| name.parse().ok())
            && let Some(secret) = state.secret_id(store, &name)?.filter(|id| entry.target.secrets.contains(id))
        {
            edits.push(Edit { target: (store, Some(secret)), before, after });
        }
    }
    Ok(edits)
}

fn parse_scopes(text: &str) -> ScopeSet {
    text.split([',', ' ']).filter_map(|name| name.parse::<Scope>().ok()).collect()
}
