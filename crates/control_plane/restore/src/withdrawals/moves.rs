//! Repeats the moves of stores, so that the next value reaches only the edges of the later environment.
//!
//! A store may have been emptied of production's values before it left production. Its restored secrets are then
//! deleted before it moves, because the edges of the new environment never had them.

use std::collections::BTreeSet;

use anyhow::Result;
use state::{
    AuditChange, AuditEntry, AuditField, AuditValue, CommandBody, CommandKind, Propagated, Rejection, State, StoreEdit,
    limits::{PAGE_MAX, VERSIONS_MAX},
    read_all_pages,
    record::{Place, SecretRecord},
};
use types::{AccountId, ConsumerRef, EnvironmentName, SecretId, StoreId};

use super::Withdrawals;
use crate::review::Names;

/// What the audit log has shown so far.
#[derive(Default)]
pub(super) struct Moves {
    /// The secrets that may have lost a version.
    thinned: BTreeSet<SecretId>,
    /// The stores whose version limit has changed.
    limited: BTreeSet<StoreId>,
    seen: BTreeSet<(StoreId, EnvironmentName)>,
}

impl Moves {
    pub(super) fn add_entry(&mut self, state: &State, entry: &AuditEntry) -> Result<()> {
        let Some(store) = entry.target.store else { return Ok(()) };
        if entry.changes().iter().any(|change| change.is_of(AuditField::STORE_VERSIONS)) {
            self.limited.insert(store);
            let secrets = list_secrets(state, store)?.into_iter();
            self.thinned.extend(secrets.filter(|(_, record)| record.versions.len() > 1).map(|(secret, _)| secret));
        }

        let deletes = |change: &AuditChange| change.is_of(AuditField::VERSION) && change.after.is_none();
        if matches!(entry.action, CommandKind::Destroy | CommandKind::DeleteSecrets)
            || entry.changes().iter().any(deletes)
            || self.limited.contains(&store)
            || state.version_limit(store)? < VERSIONS_MAX as u64
        {
            self.thinned.extend(&entry.target.secrets);
        }
        Ok(())
    }
}

impl Withdrawals {
    pub(super) fn add_move(
        &mut self,
        state: &State,
        account: AccountId,
        store: StoreId,
        change: &AuditChange,
    ) -> Result<()> {
        let after = if let Some(AuditValue::Text(name)) = &change.after { Some(name) } else { None };
        let edit = match after {
            _ if change.is_of(AuditField::STORE_PROJECT) => {
                StoreEdit::SetProject(after.map(|name| name.parse()).transpose()?)
            }
            Some(name) if change.is_of(AuditField::STORE_ENVIRONMENT) => {
                let name: EnvironmentName = name.parse()?;
                let secrets = list_secrets(state, store)?.into_iter().map(|(secret, _)| secret);
                let thinned = secrets.filter(|secret| self.moves.thinned.contains(secret)).collect();
                self.hold_back(state, account, store, &name, thinned)?;
                self.moves.seen.insert((store, name.clone()));
                StoreEdit::SetEnvironment(Some(name))
            }
            _ => return Ok(()),
        };
        self.commands.push(CommandBody::ChangeStore { account, store, edits: vec![edit] });
        Ok(())
    }

    /// Moves a store to the parts of its place in `later` that differ. It never leaves an environment for none.
    pub(super) fn follow_place(
        &mut self,
        state: &State,
        later: &Propagated,
        (account, store): (AccountId, StoreId),
        place: Place,
    ) -> Result<()> {
        let own = state.place_of_store(store)?;
        let mut edits = Vec::new();
        if place.project != own.project {
            edits.push(StoreEdit::SetProject(place.project));
        }
        if let Some(name) = place.environment.filter(|name| Some(name) != own.environment.as_ref()) {
            if self.moves.seen.insert((store, name.clone())) {
                self.hold_back(state, account, store, &name, list_thinned(state, later, store)?)?;
            }
            edits.push(StoreEdit::SetEnvironment(Some(name)));
        }

        let is_empty = edits.is_empty();
        let body = CommandBody::ChangeStore { account, store, edits };
        if !is_empty && self.commands.last() != Some(&body) {
            self.commands.push(body);
        }
        Ok(())
    }

    /// Deletes `secrets` if their store leaves an environment for `to`.
    fn hold_back(
        &mut self,
        state: &State,
        account: AccountId,
        store: StoreId,
        to: &EnvironmentName,
        secrets: Vec<SecretId>,
    ) -> Result<()> {
        let Some(from) = state.environment_of_store(store)?.filter(|from| from != to) else { return Ok(()) };
        for &secret in &secrets {
            let name = Names(state).secret_or_store(store, Some(secret))?.unwrap_or_default();
            self.secrets_to_check.insert(format!(
                "{name} is deleted, because it has values of {from} that may never have moved to {to}. If {to} may \
                 read them, run `cinnabar secret undelete`"
            ));
        }
        let delete = |secret| CommandBody::DeleteSecrets { account, store, secrets: vec![secret], force: true };
        self.commands.extend(secrets.into_iter().map(delete));
        Ok(())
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

/// Lists the secrets of a store that have a version which `later` lacks.
fn list_thinned(state: &State, later: &Propagated, store: StoreId) -> Result<Vec<SecretId>> {
    let mut thinned = Vec::new();
    for (secret, own) in list_secrets(state, store)? {
        let kept = later.secret(store, secret)?;
        if !kept.is_some_and(|kept| own.versions.iter().all(|entry| kept.version(entry.version).is_some())) {
            thinned.push(secret);
        }
    }
    Ok(thinned)
}
