//! Decides what a caller may learn about a stored value, and compares it with the caller's own.
//!
//! Writing an equal value adds no version, or a nightly job would restart services and evict the versions that a
//! rollback needs. But a caller who may write and not read could use that to guess a value:
//!
//! | caller | a write of an equal value | a plan |
//! |---|---|---|
//! | may read the secret | changes nothing | says whether it is equal |
//! | only wrote the stored value | changes nothing | does not compare |
//! | anyone else | adds a version, like a wrong guess | does not compare |
//!
//! A failure to read the state counts as "no", because at worst an equal value gets a new version.

use std::{cell::OnceCell, time::Duration};

use state::{
    CommandBody, CommandKind, GrantScope, NewIngredient, Principal, Right, State,
    record::{BindingTarget, SecretRecord, VersionRef},
};
use types::{ConsumerKind, ConsumerRef, ScopeSet, SecretId, StoreId, TokenId, Version};
use wire::v1::Unlistable;

use super::value_ids;
use crate::{core::Core, keys, request::caller::Caller};

pub(crate) struct Comparer<'a> {
    core: &'a Core,
    state: &'a State,
    caller: &'a Caller,
    /// The consumers as which the caller may read.
    granted: OnceCell<Vec<ConsumerRef>>,
}

impl<'a> Comparer<'a> {
    pub(crate) const fn new(core: &'a Core, state: &'a State, caller: &'a Caller) -> Self {
        Self { core, state, caller, granted: OnceCell::new() }
    }

    /// Whether the secret is a plain variable that the caller sees, or the caller could read it as a consumer.
    pub(crate) fn may_read(&self, id: SecretId, record: &SecretRecord) -> bool {
        let Ok(scopes) = self.state.scopes_of(record) else { return false };
        self.may_bind_and_read(record, scopes)
            || self.state.is_plain(id) && self.caller.sees_store(record.account, record.store)
            || self.has_read_grant(id, record, scopes)
    }

    /// A gateway never returns a key, so its scope reveals nothing unless the caller may add another.
    fn may_bind_and_read(&self, record: &SecretRecord, scopes: ScopeSet) -> bool {
        let Self { caller, .. } = self;
        let store = GrantScope::Store(record.account, record.store);
        let has_scope = ConsumerKind::all().any(|kind| kind != ConsumerKind::Gateway && scopes.admits(kind));

        caller.may(CommandKind::Bind.right(), store.clone())
            && (caller.may(CommandKind::CreateConsumerToken.right(), GrantScope::Account(record.account))
                || self.may_read_through_own_app(record.store))
            && (has_scope || caller.may(Right::ManageSecrets, store))
            && !self.needs_approval_to_read(record)
    }

    fn needs_approval_to_read(&self, record: &SecretRecord) -> bool {
        let now = keys::now(self.core, self.state);
        self.state.needs_approval_to_read(record.account, record.store, self.caller.principal(), now).unwrap_or(true)
    }

    /// Whether the store belongs to an app whose tokens the caller may create.
    fn may_read_through_own_app(&self, store: StoreId) -> bool {
        let Ok(Some(consumer)) = self.state.find_app_of_store(store) else { return false };
        let now = keys::now(self.core, self.state);
        let expires = Some(now.plus(Duration::from_secs(1)));
        let body =
            CommandBody::CreateConsumerToken { consumer, token: TokenId::from_bytes([0; 16]), hash: [0; 32], expires };
        matches!(self.state.authorize_body(self.caller.principal(), &body, now), Ok(Ok(())))
    }

    fn has_read_grant(&self, id: SecretId, record: &SecretRecord, scopes: ScopeSet) -> bool {
        let (Principal::Operator { token } | Principal::Proposer { token }) = self.caller.principal() else {
            return false;
        };
        let now = keys::now(self.core, self.state);
        let granted = self.granted.get_or_init(|| self.state.list_granted_consumers(token, now).unwrap_or_default());

        let leads_to_secret = |target: &BindingTarget| match *target {
            BindingTarget::Store { store, .. } => store == record.store,
            BindingTarget::Secret { secret, .. } => secret == id,
        };
        granted.iter().filter(|consumer| consumer.kind != ConsumerKind::Gateway && scopes.admits(consumer.kind)).any(
            |consumer| {
                let targets = self.state.list_binding_targets(consumer).unwrap_or_default();
                targets.iter().any(|(_, target)| leads_to_secret(target))
            },
        )
    }

    pub(super) fn has_written(&self, id: SecretId, record: &SecretRecord, version: Version) -> bool {
        let writer = self.caller.principal();
        let entry = self.state.version(id, record, version).ok().flatten();
        entry.is_some_and(|entry| value_ids::is_written_by(self.state, entry.value_id, id, writer))
    }

    /// Decrypts a version for a comparison, if the caller may read the secret.
    pub(crate) fn open(&self, id: SecretId, record: &SecretRecord, version: Version) -> Option<seal::Plaintext> {
        if self.may_read(id, record) { self.open_unchecked(id, record, version) } else { None }
    }

    fn open_unchecked(&self, id: SecretId, record: &SecretRecord, version: Version) -> Option<seal::Plaintext> {
        keys::open_value(self.core, self.state, id, record, &self.state.version(id, record, version).ok()??).ok()
    }

    /// Returns the current version or the rollout's candidate if it already has this value.
    pub(super) fn find_same_version(&self, id: SecretId, record: &SecretRecord, value: &[u8]) -> Option<Version> {
        // Treat the value as changed while a running Worker is pinned to another version of the secret.
        let is_running = |version| self.core.runners.is_running(version);
        let pinned = self.state.list_pinned_values(record.store, id, is_running).ok()?;
        if pinned.iter().any(|version| *version != record.current) {
            return None;
        }

        let served = self.state.served_version(id, record).ok()?;
        let staged = (served != record.current).then_some(served);
        let has_value = |version: &Version| {
            (self.has_written(id, record, *version) || self.may_read(id, record))
                && self.open_unchecked(id, record, *version).is_some_and(|stored| stored.expose() == value)
        };
        std::iter::once(record.current).chain(staged).find(has_value)
    }

    pub(super) fn is_empty(&self, id: SecretId, record: &SecretRecord) -> bool {
        self.open_unchecked(id, record, record.current).is_some_and(|value| value.expose().is_empty())
    }

    /// Says whether a value is one line of text. A writer may know that much, or its import would delete a value that no
    /// file can hold.
    pub(super) fn find_shape(&self, id: SecretId, record: &SecretRecord) -> Unlistable {
        let Some(value) = self.open_unchecked(id, record, record.current) else { return Unlistable::Unspecified };
        match str::from_utf8(value.expose()) {
            Ok(text) if text.contains('\0') => Unlistable::NotText,
            Ok(text) if text.contains(['\n', '\r']) => Unlistable::SeveralLines,
            Ok(_) => Unlistable::Unspecified,
            Err(_) => Unlistable::NotText,
        }
    }

    /// Whether an import by this caller may undo somebody's change. It undoes none if the caller's own import of a whole
    /// file wrote the current value: the change is then in its file, as after a revert in Git. Whether a file is whole
    /// cannot be told for a caller who may not read, so any write of theirs counts.
    pub(super) fn may_undo_change(&self, id: SecretId, record: &SecretRecord) -> bool {
        let is_own = if self.may_read(id, record) { value_ids::is_imported_by } else { value_ids::is_written_by };
        let served = self.state.served_version(id, record).ok().and_then(|served| record.inline_entry(served));
        !served.is_some_and(|entry| is_own(self.state, entry.value_id, id, self.caller.principal()))
    }

    /// Whether the caller knows an older version that has this value, and was once current.
    pub(super) fn had_value(&self, id: SecretId, record: &SecretRecord, value: &[u8]) -> bool {
        let may_read = self.may_read(id, record);
        let is_known = |version: &Version| {
            record.candidate != Some(*version)
                && matches!(self.state.dropped(id, *version), Ok(None))
                && (may_read || self.has_written(id, record, *version))
        };
        let has_value = |version| self.open_unchecked(id, record, version).is_some_and(|old| old.expose() == value);

        self.state
            .versions(id, record)
            .unwrap_or_default()
            .iter()
            .map(|entry| entry.version)
            .filter(is_known)
            .any(has_value)
            && !self.state.served_version(id, record).is_ok_and(has_value)
    }

    /// If a built value already contains new values for its ingredients, returns the ingredients that it has after their
    /// write. The caller must know the built value, so the result tells it nothing.
    pub(super) fn find_prepared_ingredients<'v>(
        &self,
        store: StoreId,
        built: SecretId,
        new_values: impl Iterator<Item = (SecretId, &'v [u8])> + Clone,
    ) -> Option<Vec<NewIngredient>> {
        let record = self.state.secret(store, built).ok()??;
        let served = self.state.served_version(built, &record).ok()?;
        // During a rollout, the other edges still serve the old built value.
        if served != record.current || (!self.has_written(built, &record, served) && !self.may_read(built, &record)) {
            return None;
        }

        let value = self.open_unchecked(built, &record, served)?;
        let advance = |VersionRef { store, secret, version }| {
            let mut parts = new_values.clone().filter(|(id, _)| *id == secret);
            let is_contained = parts.any(|(_, part)| super::ingredients::contains(value.expose(), part));
            NewIngredient { store, secret, version: (!is_contained).then_some(version) }
        };
        let ingredients: Vec<_> =
            super::ingredients::list_present(self.state, built, &record).into_iter().map(advance).collect();
        ingredients.iter().any(|part| part.version.is_none()).then_some(ingredients)
    }

    /// Lists the ingredients of a secret's present value that its new value may still contain. A URL that somebody has
    /// edited by hand thus keeps its link to the password. `same_as` is the version that already has the value.
    pub(super) fn find_kept_ingredients(
        &self,
        id: SecretId,
        record: &SecretRecord,
        value: &[u8],
        same_as: Option<Version>,
    ) -> Vec<NewIngredient> {
        let keep = |former: VersionRef| {
            let version = self.find_contained_version(former, value, same_as.is_some());
            let version =
                version.or_else(|| self.replaces_only(former, id, record, value).then_some(former.version))?;
            Some(NewIngredient { store: former.store, secret: former.secret, version: Some(version) })
        };
        super::ingredients::list_present(self.state, id, record).into_iter().filter_map(keep).collect()
    }

    /// Whether `value` differs from a built value only in the place of this ingredient. Its writer is then preparing it
    /// for the ingredient's next value, so the link must stay.
    fn replaces_only(&self, ingredient: VersionRef, id: SecretId, record: &SecretRecord, value: &[u8]) -> bool {
        let compare = || {
            let VersionRef { store, secret, version } = ingredient;
            let part = self.open(secret, &self.state.secret(store, secret).ok()??, version)?;
            let built = self.open(id, record, self.state.served_version(id, record).ok()?)?;

            let [part, built, value] = [part.expose(), built.expose(), value].map(|text| str::from_utf8(text).ok());
            let part = part.filter(|part| !part.is_empty())?;
            let built = built?;
            let value = value?;
            let is_replaced = |(at, _)| {
                let before = &built[..at];
                let after = &built[at + part.len()..];
                built != part && value.strip_prefix(before).is_some_and(|rest| rest.ends_with(after))
            };
            Some(built.match_indices(part).any(is_replaced))
        };
        compare() == Some(true)
    }

    fn find_contained_version(&self, former: VersionRef, value: &[u8], is_unchanged: bool) -> Option<Version> {
        let VersionRef { store, secret, version } = former;
        let record = self.state.secret(store, secret).ok()??;
        let served = self.state.served_version(secret, &record).ok()?;

        // A search would let this caller test guesses. So the link stays, and moves only to a version that they know.
        if !self.may_read(secret, &record) {
            return Some(if !is_unchanged && self.has_written(secret, &record, served) { served } else { version });
        }

        let is_contained = |version: &Version| {
            let part = self.open_unchecked(secret, &record, *version);
            part.is_some_and(|part| super::ingredients::contains(value, part.expose()))
        };
        [served, version].into_iter().find(is_contained).or(is_unchanged.then_some(version))
    }
}
