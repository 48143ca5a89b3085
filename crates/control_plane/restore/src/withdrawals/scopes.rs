//! Keeps removed scopes removed. A store or secret loses each scope that a later change removed, unless the same
//! history then added it again.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use state::{AuditChange, AuditEntry, AuditField, AuditValue, CommandBody, GrantScope, Keyspace, State, TypedKey};
use types::{Scope, ScopeSet, SecretId, SecretScopes, StoreId};

use super::{Names, Withdrawals};
use crate::{directory::Revoked, later::split_by_generation, review::list_keys};

/// A store, or a secret in it.
type Target = (StoreId, Option<SecretId>);

const INHERITED: &str = "(inherited)";

#[derive(Default)]
pub(super) struct RemovedScopes {
    removed: BTreeMap<Target, ScopeSet>,
    /// Where a secret takes its scopes from. Any other secret counts as it is in the restored state.
    sources: BTreeMap<SecretId, Source>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Store,
    /// The secret keeps what only its store has lost.
    Own,
    /// The secret loses what its store loses, and regains nothing with it.
    Unknown,
}

impl Source {
    fn parse(scopes: &str) -> Self {
        if scopes.ends_with(INHERITED) { Self::Store } else { Self::Own }
    }

    fn find(state: &State, store: StoreId, secret: SecretId) -> Result<Option<Self>> {
        let record = state.secret(store, secret)?;
        Ok(record.map(|record| if record.scopes == SecretScopes::OfStore { Self::Store } else { Self::Own }))
    }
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
        self.sources.insert(secret, Source::Own);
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
                found.extend(Source::find(later, store, secret)?.map(|source| ((store, secret), source)));
            }
        }
        for entry in entries.iter().rev() {
            for Edit { target: (store, secret), before, .. } in list_edits(state, entry)? {
                found.extend(secret.map(|secret| ((store, secret), Source::parse(before))));
            }
        }

        let unknown = self.sources.keys().map(|secret| (*secret, Source::Unknown)).collect();
        let earlier = std::mem::replace(&mut self.sources, unknown);
        for ((store, secret), source) in found {
            // A secret stays exempt from its store's edits only if it was so before.
            let is_followed = match source {
                Source::Own => earlier.get(&secret) == Some(&Source::Own),
                _ => earlier.contains_key(&secret) || Source::find(state, store, secret)? == Some(Source::Own),
            };
            if is_followed {
                self.sources.insert(secret, source);
                self.removed.entry((store, Some(secret))).or_default();
            } else {
                self.sources.remove(&secret);
            }
        }
        Ok(())
    }

    /// Follows the next entry of a history. After a fork, its additions may belong to another one, and do not count.
    pub(super) fn add_entry(&mut self, state: &State, entry: &AuditEntry, is_forked: bool) -> Result<()> {
        for Edit { target, before, after } in list_edits(state, entry)? {
            let (store, secret) = target;
            // Each target has whether it regains the scopes that the edit adds.
            let mut changed = vec![(target, !is_forked)];
            if let Some(secret) = secret {
                let earlier = self.sources.insert(secret, Source::parse(after));
                let earlier = if earlier.is_some() { earlier } else { Source::find(state, store, secret)? };
                if earlier != Some(Source::Own) || Source::parse(before) == Source::Store {
                    self.remove(target, self.removed_from((store, None)));
                }
            } else {
                for (&other, _) in self.removed.range(target..).take_while(|(other, _)| other.0 == store) {
                    match other.1.and_then(|secret| self.sources.get(&secret)) {
                        Some(Source::Store) => changed.push((other, !is_forked)),
                        Some(Source::Unknown) => changed.push((other, false)),
                        Some(Source::Own) | None => {}
                    }
                }
            }

            let (before, after) = (parse_scopes(before), parse_scopes(after));
            for (target, regains) in changed {
                let earlier = self.removed_from(target);
                let earlier = if regains { earlier.without(after) } else { earlier };
                self.removed.insert(target, earlier.with(before.without(after)));
            }
        }
        Ok(())
    }

    /// Leaves out the targets that the restored history has given a scope since.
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
            let adds_scope = |edit: &Edit<'_>| !parse_scopes(edit.after).without(parse_scopes(edit.before)).is_empty();
            let targets = list_edits(state, entry)?.into_iter().filter(adds_scope).map(|edit| edit.target);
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
                let inherited = if self.scopes.sources.get(&secret) == Some(&Source::Own) { saved } else { narrowed };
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

pub(crate) fn edits_scopes(entry: &AuditEntry) -> bool {
    entry.changes().iter().any(is_scope_edit)
}

fn is_scope_edit(change: &AuditChange) -> bool {
    change.before.is_some() && (change.is_of(AuditField::STORE_SCOPES) || change.is_of(AuditField::SCOPES))
}

fn list_edits<'a>(state: &State, entry: &'a AuditEntry) -> Result<Vec<Edit<'a>>> {
    let mut edits = Vec::new();
    for change in entry.changes().iter().filter(|change| is_scope_edit(change)) {
        let (GrantScope::Store(_, store), Some(AuditValue::Text(before)), Some(AuditValue::Text(after))) =
            (change.scope.clone(), &change.before, &change.after)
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
