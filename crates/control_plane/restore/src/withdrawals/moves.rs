//! Repeats the moves of stores, so that the next value reaches only the edges of the later environment.
//!
//! A store may have lost production's values before it left production. The restored store loses them too before it
//! moves, because the new environment never had them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use state::{
    AuditChange, AuditEntry, AuditField, AuditValue, CommandBody, CommandKind, Propagated, Rejection, State, StoreEdit,
    limits::PAGE_MAX,
    read_all_pages,
    record::{Place, SecretRecord},
};
use types::{AccountId, ConsumerRef, EnvironmentName, SecretId, StoreId, Version};

use super::Withdrawals;
use crate::review::Names;

#[derive(Default)]
pub(super) struct Moves {
    /// What the audit entries so far have done to the secrets of each store.
    histories: BTreeMap<StoreId, History>,
    /// The last environment of each store that has moved, and what it had lost by then.
    last: BTreeMap<(AccountId, StoreId), (EnvironmentName, Vec<Loss>)>,
}

#[derive(Default)]
struct History {
    /// The lowest version limit that was set.
    limit: Option<u64>,
    writes: BTreeMap<SecretId, u64>,
    deleted: BTreeSet<SecretId>,
    /// `None` stands for all versions.
    destroyed: BTreeSet<(SecretId, Option<Version>)>,
}

enum Loss {
    Deleted(SecretId),
    Destroyed(SecretId),
    Version(SecretId, Version),
}

impl Moves {
    pub(super) fn add_entry(&mut self, entry: &AuditEntry) {
        let Some(store) = entry.target.store else { return };
        let history = self.histories.entry(store).or_default();
        for change in entry.changes().iter().filter(|change| change.is_of(AuditField::STORE_VERSIONS)) {
            history.limit =
                read_text(change).and_then(|limit| limit.parse().ok()).into_iter().chain(history.limit).min();
        }

        let deletes = |change: &AuditChange| change.is_of(AuditField::VERSION) && change.after.is_none();
        let is_deletion = entry.action == CommandKind::DeleteSecrets || entry.changes().iter().any(deletes);
        for &secret in &entry.target.secrets {
            *history.writes.entry(secret).or_default() += u64::from(entry.target.value_modified);
            if entry.action == CommandKind::Destroy {
                history.destroyed.insert((secret, entry.detail.as_ref().and_then(|detail| detail.version)));
            } else if entry.action == CommandKind::Undelete {
                history.deleted.remove(&secret);
            } else if is_deletion {
                history.deleted.insert(secret);
            }
        }
    }
}

impl History {
    fn list_losses(&self, state: &State, store: StoreId) -> Result<Vec<Loss>> {
        let limit = state.version_limit(store)?.min(self.limit.unwrap_or(u64::MAX));
        let destroyed = self.destroyed.iter().filter(|(_, version)| version.is_none());
        let mut losses = Vec::from_iter(destroyed.map(|(secret, _)| Loss::Destroyed(*secret)));

        for (secret, record) in list_secrets(state, store)? {
            let total = record.versions.len() as u64 + self.writes.get(&secret).copied().unwrap_or_default();
            let is_lost = |(position, version): &(u64, Version)| {
                position + limit < total || self.destroyed.contains(&(secret, Some(*version)))
            };
            let versions = (0..).zip(record.versions.iter().map(|entry| entry.version));
            let lost = Vec::from_iter(versions.filter(is_lost).map(|(_, version)| version));

            if lost.iter().any(|version| is_in_use(&record, *version)) {
                losses.push(Loss::Destroyed(secret));
            } else {
                losses.extend(lost.into_iter().map(|version| Loss::Version(secret, version)));
                losses.extend(self.deleted.contains(&secret).then_some(Loss::Deleted(secret)));
            }
        }
        Ok(losses)
    }
}

/// A later state does not tell whether a value was lost before the move. So one that is in use stays recoverable.
fn compare_secrets(state: &State, later: &Propagated, store: StoreId) -> Result<Vec<Loss>> {
    let mut losses = Vec::new();
    for (secret, own) in list_secrets(state, store)? {
        let Some(kept) = later.secret(store, secret)? else {
            losses.push(Loss::Deleted(secret));
            continue;
        };
        let lost = own.versions.iter().map(|entry| entry.version).filter(|version| kept.version(*version).is_none());
        let (in_use, old): (Vec<_>, Vec<_>) = lost.partition(|version| is_in_use(&own, *version));
        losses.extend(old.into_iter().map(|version| Loss::Version(secret, version)));
        losses.extend(in_use.first().map(|_| Loss::Deleted(secret)));
    }
    Ok(losses)
}

impl Withdrawals {
    pub(super) fn add_move(&mut self, state: &State, at: (AccountId, StoreId), change: &AuditChange) -> Result<()> {
        let (account, store) = at;
        if change.is_of(AuditField::STORE_PROJECT) {
            let edits = vec![StoreEdit::SetProject(read_text(change).map(str::parse).transpose()?)];
            self.commands.push(CommandBody::ChangeStore { account, store, edits });
        } else if let Some(name) = read_text(change).filter(|_| change.is_of(AuditField::STORE_ENVIRONMENT)) {
            let losses = self.moves.histories.entry(store).or_default().list_losses(state, store)?;
            self.moves.last.insert(at, (name.parse()?, losses));
        }
        Ok(())
    }

    /// Moves a store to the parts of its place in `later` that differ. It never leaves an environment for none.
    pub(super) fn follow_place(
        &mut self,
        state: &State,
        later: &Propagated,
        at: (AccountId, StoreId),
        place: Place,
    ) -> Result<()> {
        let (account, store) = at;
        if place.project != state.place_of_store(store)?.project {
            let edits = vec![StoreEdit::SetProject(place.project)];
            self.commands.push(CommandBody::ChangeStore { account, store, edits });
        }

        let known = self.moves.last.get(&at).map(|(name, _)| name.clone());
        let known = known.or(state.place_of_store(store)?.environment);
        if let Some(name) = place.environment.filter(|name| Some(name) != known.as_ref()) {
            self.moves.last.insert(at, (name, compare_secrets(state, later, store)?));
        }
        Ok(())
    }

    /// Queues the move of each store to its last environment.
    pub(super) fn add_last_moves(&mut self, state: &State) -> Result<()> {
        for ((account, store), (to, losses)) in std::mem::take(&mut self.moves.last) {
            if let Some(from) = state.environment_of_store(store)?.filter(|from| *from != to && !losses.is_empty()) {
                let name = Names(state).secret_or_store(store, None)?.unwrap_or_default();
                self.to_check.insert(format!(
                    "{name} has moved from {from} to {to}, so the values that it had lost are deleted or destroyed again. \
                     The admins of {to} can undelete what `cinnabar secret list --deleted` shows"
                ));
                self.commands.extend(losses.into_iter().flat_map(|loss| loss.list_commands(account, store)));
            }
            let edits = vec![StoreEdit::SetEnvironment(Some(to))];
            self.commands.push(CommandBody::ChangeStore { account, store, edits });
        }
        Ok(())
    }
}

impl Loss {
    fn list_commands(self, account: AccountId, store: StoreId) -> Vec<CommandBody> {
        let delete = |secret| CommandBody::DeleteSecrets { account, store, secrets: vec![secret], force: true };
        let destroy = |secret, version| CommandBody::Destroy { account, store, secret, version };
        match self {
            Self::Deleted(secret) => vec![delete(secret)],
            Self::Destroyed(secret) => vec![delete(secret), destroy(secret, None)],
            Self::Version(secret, version) => vec![destroy(secret, Some(version))],
        }
    }
}

/// Stores that one consumer binds can move to another environment only while it does not bind them. If that is why `moved`
/// was rejected, this returns each such binding as the commands that remove it and add it again.
pub(super) fn list_obstacles(
    state: &State,
    moved: &CommandBody,
    rejection: &Rejection,
) -> Result<Vec<(CommandBody, CommandBody)>> {
    let (Some(account), Some((reason, arguments))) = (moved.target().account(), rejection.reason()) else {
        return Ok(Vec::new());
    };
    let named = arguments.get("consumer").and_then(|consumer| consumer.split_once('/'));
    let Some((kind, name)) = named.filter(|_| reason == "environments_mixed") else { return Ok(Vec::new()) };
    let consumer = ConsumerRef { account, kind: kind.parse()?, name: name.parse()? };

    let own = state.app(&consumer)?.map(|app| app.store);
    let mut obstacles = Vec::new();
    for (name, target) in state.list_binding_targets(&consumer)? {
        let store = target.store();
        let is_moved = matches!(moved, CommandBody::ChangeStore { store: moved, .. } if *moved == store);
        if Some(store) != own && (is_moved || state.place_of_store(store)?.environment.is_some()) {
            let (consumer, target) = (consumer.clone(), target.bound_to());
            let unbind = CommandBody::Unbind { consumer: consumer.clone(), name: name.clone() };
            obstacles.push((unbind, CommandBody::Bind { consumer, name, store, target, replace: false }));
        }
    }
    Ok(obstacles)
}

fn list_secrets(state: &State, store: StoreId) -> Result<Vec<(SecretId, SecretRecord)>> {
    Ok(read_all_pages(|after| state.secrets(store, after, PAGE_MAX)).collect::<Result<_, _>>()?)
}

fn is_in_use(record: &SecretRecord, version: Version) -> bool {
    record.current == version || record.candidate == Some(version)
}

fn read_text(change: &AuditChange) -> Option<&str> {
    if let Some(AuditValue::Text(text)) = &change.after { Some(text) } else { None }
}
