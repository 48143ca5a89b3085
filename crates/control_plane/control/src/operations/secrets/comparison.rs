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

use std::cell::OnceCell;

use state::{
    CommandKind, GrantScope, NewIngredient, Principal, Right, State,
    record::{BindingTarget, SecretRecord, VersionRef},
};
use types::{ConsumerKind, ConsumerRef, ScopeSet, SecretId, Version};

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

        caller.may(CommandKind::Bind.right(), store)
            && caller.may(CommandKind::CreateConsumerToken.right(), GrantScope::Account(record.account))
            && (has_scope || caller.may(Right::ManageSecrets, store))
    }

    fn has_read_grant(&self, id: SecretId, record: &SecretRecord, scopes: ScopeSet) -> bool {
        let Principal::Operator { token } = self.caller.principal() else { return false };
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
        record.version(version).is_some_and(|entry| value_ids::is_written_by(self.state, entry.value_id, id, writer))
    }

    /// Decrypts a version for a comparison, if the caller may read the secret.
    pub(crate) fn open(&self, id: SecretId, record: &SecretRecord, version: Version) -> Option<seal::Plaintext> {
        if self.may_read(id, record) { self.open_unchecked(id, record, version) } else { None }
    }

    fn open_unchecked(&self, id: SecretId, record: &SecretRecord, version: Version) -> Option<seal::Plaintext> {
        keys::open_value(self.core, self.state, id, record, record.version(version)?.value_id).ok()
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
            let version = self.find_contained_version(former, value, same_as.is_some())?;
            Some(NewIngredient { store: former.store, secret: former.secret, version: Some(version) })
        };
        super::ingredients::list_present(self.state, id, record).into_iter().filter_map(keep).collect()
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
