//! Repeats the moves of stores, so that the next value reaches only the edges of the later environment.
//!
//! A store may have lost production's values before it left production. Neither environment is then safe for it: the
//! new one never had those values, and the old one must not get the next. So it goes to an environment without edges.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use state::{
    AuditChange, AuditEntry, AuditField, AuditValue, CommandBody, CommandKind, Propagated, Rejection, State, StoreEdit,
    limits::PAGE_MAX,
    read_all_pages,
    record::{Place, SecretRecord},
};
use types::{AccountId, ConsumerRef, EnvironmentName, SecretId, StoreId};

use super::Withdrawals;
use crate::review::Names;

const HOLD: &str = "restore-hold";

#[derive(Default)]
pub(super) struct Moves {
    /// What the audit entries so far have done to the secrets of each store.
    histories: BTreeMap<StoreId, History>,
    /// The last environment of each store that has moved, and whether it may have lost values by then.
    last: BTreeMap<(AccountId, StoreId), (EnvironmentName, bool)>,
    /// The stores that go to [`HOLD`], each with its last environment.
    held: Vec<(StoreId, EnvironmentName)>,
}

#[derive(Default)]
struct History {
    /// The lowest version limit that was set.
    limit: Option<u64>,
    writes: BTreeMap<SecretId, u64>,
    /// The secrets that were deleted or destroyed, or had a version destroyed.
    removed: BTreeSet<SecretId>,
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
        if matches!(entry.action, CommandKind::DeleteSecrets | CommandKind::Destroy)
            || entry.changes().iter().any(deletes)
        {
            history.removed.extend(&entry.target.secrets);
        }
        for &secret in &entry.target.secrets {
            *history.writes.entry(secret).or_default() += u64::from(entry.target.value_modified);
        }
    }
}

impl History {
    fn may_have_lost_values(&self, state: &State, store: StoreId) -> Result<bool> {
        for &secret in &self.removed {
            if state.secret(store, secret)?.is_some() || state.deleted_secret(store, secret)?.is_some() {
                return Ok(true);
            }
        }

        let limit = state.version_limit(store)?.min(self.limit.unwrap_or(u64::MAX));
        let count_writes = |secret| self.writes.get(secret).copied().unwrap_or_default();
        let secrets = list_secrets(state, store)?;
        Ok(secrets.iter().any(|(secret, record)| record.versions.len() as u64 + count_writes(secret) > limit))
    }
}

/// Whether `later` lacks a version that the store has in `state`. It may have lost that before its move.
fn lacks_values(state: &State, later: &Propagated, store: StoreId) -> Result<bool> {
    let deleted = read_all_pages(|after| state.deleted_secrets(store, after, PAGE_MAX, |_| true));
    let deleted = deleted.map(|found| found.map(|(secret, deleted)| (secret, deleted.secret)));
    for (secret, own) in list_secrets(state, store)?.into_iter().chain(deleted.collect::<Result<Vec<_>, _>>()?) {
        let kept = later.secret(store, secret)?;
        if !kept.is_some_and(|kept| own.versions.iter().all(|entry| kept.version(entry.version).is_some())) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Withdrawals {
    pub(super) fn add_move(&mut self, state: &State, at: (AccountId, StoreId), change: &AuditChange) -> Result<()> {
        let (account, store) = at;
        if change.is_of(AuditField::STORE_PROJECT) {
            let edits = vec![StoreEdit::SetProject(read_text(change).map(str::parse).transpose()?)];
            self.commands.push(CommandBody::ChangeStore { account, store, edits });
        } else if let Some(name) = read_text(change).filter(|_| change.is_of(AuditField::STORE_ENVIRONMENT)) {
            let has_lost = self.moves.histories.entry(store).or_default().may_have_lost_values(state, store)?;
            self.moves.last.insert(at, (name.parse()?, has_lost));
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
            self.moves.last.insert(at, (name, lacks_values(state, later, store)?));
        }
        Ok(())
    }

    /// Queues the move of each store to its last environment.
    pub(super) fn add_last_moves(&mut self, state: &State) -> Result<()> {
        let mut with_hold = BTreeSet::new();
        for ((account, store), (mut to, has_lost)) in std::mem::take(&mut self.moves.last) {
            if has_lost && state.environment_of_store(store)?.is_some_and(|from| from != to) {
                self.moves.held.push((store, to));
                to = HOLD.parse()?;
                if with_hold.insert(account) && state.domain_of_environment(account, &to)?.is_none() {
                    self.set_environment(account, to.clone(), [], []);
                }
            }
            let edits = vec![StoreEdit::SetEnvironment(Some(to))];
            self.commands.push(CommandBody::ChangeStore { account, store, edits });
        }
        Ok(())
    }

    /// Says where the stores that were to be held have ended up. The cluster may have had no room for the environment.
    pub(super) fn note_held_stores(&mut self, state: &State) -> Result<()> {
        let mut by_environment = BTreeMap::<_, Vec<_>>::new();
        for (store, to) in &self.moves.held {
            let name = Names(state).secret_or_store(*store, None)?.unwrap_or_default();
            let stores = by_environment.entry(state.environment_of_store(*store)?.map(String::from)).or_default();
            stores.push(format!("{name} (moved to {to})"));
        }

        for (environment, stores) in by_environment {
            let place = match environment.unwrap_or_default().as_str() {
                HOLD => format!("are in the environment {HOLD}, which no edge serves"),
                former => format!("are still in {former}, whose edges would get their next values"),
            };
            self.to_check_first.push(format!(
                "these stores {place}, because they have values that their later environment may never have had. \
                 Review them, then run `cinnabar store move`: {}",
                stores.join(", ")
            ));
        }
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

fn read_text(change: &AuditChange) -> Option<&str> {
    if let Some(AuditValue::Text(text)) = &change.after { Some(text) } else { None }
}
