//! Records what a receipt needs to decide whether an edge that is away still matters for a change. Since feature level
//! 12.
//!
//! Such an edge keeps serving what it has. That does no harm to a change that adds or replaces something, but it defeats
//! a *withdrawal*: a change that outdates backups, and takes something away that edges enforce.

use std::collections::{BTreeMap, BTreeSet};

use types::{NodeId, Position, SecretId, StoreId, UnixMillis};

use super::{Halt, Verdict, View};
use crate::{
    Feature, Keyspace, Prefix, RecordError, ReplyBody, State, TypedKey,
    digest::hash_parts,
    key,
    limits::{ITEMS_MAX, WITHDRAWALS_KEPT_FOR},
    record::{AbsenceRecord, WithdrawalRecord},
};

/// Stands for a time of creation that is not known, so that every edge may have the thing.
const ALWAYS: UnixMillis = UnixMillis::new(0);

pub(super) fn record_withdrawal(view: &mut View<'_>, position: Position) -> Result<(), Halt> {
    if view.list_writes(Keyspace::LastOutdating).next().is_none() || !view.supports(Feature::Withdrawals)? {
        return Ok(());
    }

    let before = View::new(view.state, view.index, view.time);
    let mut times = Vec::new();
    let mut names = BTreeSet::new();
    for written in view.list_propagated_writes().filter(|written| written.before != written.after) {
        if let Ok(key) = written.key.decode()
            && let Some(created) = find_creation(&before, view, key.clone())?
        {
            times.push(created);
            names.insert(hash_name(&before, key)?);
        }
    }
    let Some(granted) = times.into_iter().min() else { return Ok(()) };
    view.put(key::Withdrawal { position }, &WithdrawalRecord { granted, names });

    // Two go for each one that comes, so the old records run out.
    let state = view.state;
    for old in state.keys_of::<key::Withdrawal>(&Prefix::keyspace(Keyspace::Withdrawal)).take(2) {
        if is_forgotten(old.position, position) {
            view.delete(old);
        }
    }
    Ok(())
}

/// Returns when the thing was created that a changed record withdraws. Returns `None` if it withdraws nothing itself.
fn find_creation(before: &View<'_>, after: &View<'_>, key: TypedKey) -> Result<Option<UnixMillis>, Halt> {
    Ok(match key.clone() {
        TypedKey::ConsumerToken { hash } => before.read(key::ConsumerToken { hash })?.map(|token| token.created),
        TypedKey::ReadToken { hash } => before.read(key::ReadToken { hash })?.map(|read| read.token.created),
        TypedKey::Binding { consumer, name } => before.read(key::Binding { consumer, name })?.map(|old| old.created),
        TypedKey::Consumer { consumer } | TypedKey::App { consumer } if loses_rights(before, after, &consumer)? => {
            before.read(key::Consumer { consumer })?.map(|record| record.created)
        }
        TypedKey::Store { store } | TypedKey::StoreScopes { store } => {
            before.read(key::Store { store })?.map(|record| record.created)
        }
        TypedKey::Secret { store, secret } => find_creation_in_secret(before, after, store, secret)?,
        TypedKey::LookupRule { rule } => before.read(key::LookupRule { rule })?.map(|record| record.created),
        TypedKey::Worker { account, worker } if !after.has(key.clone()) => {
            before.read(key::Worker { account, worker })?.map(|old| old.created)
        }
        TypedKey::Node { node } => before.read(key::Node { node })?.map(|record| record.created),
        TypedKey::NodeDomains { node } if after.has_changed(key::LostDomains { node }) => Some(ALWAYS),
        TypedKey::Issuer { .. } | TypedKey::OtherUrls { .. } | TypedKey::Recovery => before.has(key).then_some(ALWAYS),
        _ => None,
    })
}

/// Readers ask for a secret by its name, and the other keys hold a name or an id that is never used again.
fn hash_name(before: &View<'_>, key: TypedKey) -> Result<u64, Halt> {
    let mut name = key.encode().as_bytes().to_vec();
    if let TypedKey::Secret { store, secret } = key
        && let Some(record) = before.live_secret(store, secret)?
    {
        name = [store.as_bytes(), record.name.as_str().as_bytes()].concat();
    }
    let hash = hash_parts("cinnabar withdrawn name", &[&name]);
    Ok(hash.as_bytes().first_chunk().copied().map_or(0, u64::from_be_bytes))
}

fn loses_rights(before: &View<'_>, after: &View<'_>, consumer: &types::ConsumerRef) -> Result<bool, Halt> {
    let read_allowed = |view: &View<'_>| {
        let app = view.read(key::App { consumer: consumer.clone() })?;
        Ok::<_, Halt>(app.map(|app| app.allowed).unwrap_or_default())
    };
    let is_deleted = !after.has(key::Consumer { consumer: consumer.clone() });
    Ok(is_deleted || !read_allowed(before)?.is_subset(&read_allowed(after)?))
}

fn find_creation_in_secret(
    before: &View<'_>,
    after: &View<'_>,
    store: StoreId,
    secret: SecretId,
) -> Result<Option<UnixMillis>, Halt> {
    let Some(old) = before.live_secret(store, secret)? else { return Ok(None) };
    let Some(new) = after.live_secret(store, secret)? else { return Ok(Some(old.created)) };
    if !before.scopes_of(&old)?.without(after.scopes_of(&new)?).is_empty() {
        return Ok(Some(old.created));
    }

    // A version that has only made room for a newer one is not withdrawn.
    if !after.has_changed(key::Destroyed { secret }) {
        return Ok(None);
    }
    let versions = before.list_versions(secret, &old)?;
    let gone = versions.iter().filter(|entry| !after.has_version(secret, &new, entry.version));
    Ok(gone.map(|entry| entry.created).min())
}

fn is_forgotten(position: Position, head: Position) -> bool {
    position.generation != head.generation || position.revision.get() + WITHDRAWALS_KEPT_FOR < head.revision.get()
}

pub(super) fn note_absences(
    view: &mut View<'_>,
    edges: &BTreeMap<NodeId, Option<AbsenceRecord>>,
) -> Verdict<ReplyBody> {
    for (&node, absence) in edges.iter().take(ITEMS_MAX) {
        let is_member = view.read(key::Node { node })?.is_some_and(|record| record.revoked.is_none());
        match absence {
            Some(absence) if is_member => view.put(key::Absence { node }, absence),
            _ => view.delete(key::Absence { node }),
        }
    }
    Ok(ReplyBody::Ticked)
}

impl State {
    /// Returns `None` if the change at this position took nothing away. One that is too old or too new to tell
    /// counts as a withdrawal.
    pub fn withdrawal(&self, position: Position) -> Result<Option<WithdrawalRecord>, RecordError> {
        let recorded = self.read_control(key::Withdrawal { position })?;
        let is_unknown = position > self.position() || is_forgotten(position, self.position());
        Ok(recorded.or(is_unknown.then_some(WithdrawalRecord { granted: ALWAYS, names: BTreeSet::new() })))
    }

    /// Lists the earlier withdrawals of any of these names, each with the creation time of what it withdrew. Those
    /// that are forgotten count as one, at the oldest position that is still known.
    pub fn list_namesakes(
        &self,
        position: Position,
        names: &BTreeSet<u64>,
    ) -> Result<Vec<(Position, UnixMillis)>, RecordError> {
        let mut namesakes = Vec::new();
        if !names.is_empty()
            && let Some(revision) = self.position().revision.get().checked_sub(WITHDRAWALS_KEPT_FOR)
        {
            namesakes.push((Position { revision: types::Revision::new(revision), ..self.position() }, ALWAYS));
        }

        let prefix = Prefix::keyspace(Keyspace::Withdrawal);
        for key in self.keys_of::<key::Withdrawal>(&prefix).take_while(|key| key.position < position) {
            let at = key.position;
            let record = self.read_control(key)?.filter(|record| !record.names.is_disjoint(names));
            namesakes.extend(record.map(|record| (at, record.granted)));
        }
        Ok(namesakes)
    }

    pub fn is_known_withdrawal(&self, position: Position) -> bool {
        self.stored(&TypedKey::Withdrawal { position }.encode()).is_some()
    }

    pub fn absence(&self, node: NodeId) -> Result<Option<AbsenceRecord>, RecordError> {
        self.read_control(key::Absence { node })
    }

    pub fn list_absent_edges(&self) -> Vec<NodeId> {
        self.keys_of::<key::Absence>(&Prefix::keyspace(Keyspace::Absence)).map(|key| key.node).collect()
    }
}
