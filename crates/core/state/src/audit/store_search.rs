//! Decides which entries a search for a store finds: those about the store, and those that changed who can read or
//! change its values. A search errs towards finding: a role for the whole account concerns each of its stores.
//!
//! A name matches as it was recorded, so it also finds the stores and secrets that had it earlier.

use std::collections::BTreeSet;

use types::{AccountId, ConsumerRef, SecretName, StoreId, StoreName};

use super::{
    AuditChange, AuditEntry, AuditMark, AuditOutcome, AuditValue,
    fields::{ACCESS, AuditField, NODE_ROLE, ObjectKind, URL},
};
use crate::{
    CommandKind, Grant, GrantScope, Prefix, RecordError, Role, State, key,
    record::{BoundTo, Place},
};

/// These change who reads as a consumer. Before feature level 11, their entries name no store.
const CONSUMER_ACTIONS: [CommandKind; 8] = [
    CommandKind::CreateConsumerToken,
    CommandKind::RollConsumerToken,
    CommandKind::RevokeConsumerToken,
    CommandKind::CreateReadGrant,
    CommandKind::RevokeReadGrant,
    CommandKind::CreateRule,
    CommandKind::Bind,
    CommandKind::Unbind,
];

#[derive(Clone, Debug, Default)]
pub struct StoreSearch {
    /// Unknown for the id of a store that is gone.
    account: Option<AccountId>,
    id: Option<StoreId>,
    name: Option<StoreName>,
    /// The consumers that are bound to the store now.
    readers: BTreeSet<ConsumerRef>,
    /// Where the store is now.
    place: Place,
}

impl StoreSearch {
    /// Searches for an id, a name or both. It reveals the store's present readers, so the caller must see the store.
    pub fn new(
        state: &State,
        account: Option<AccountId>,
        id: Option<StoreId>,
        name: Option<StoreName>,
    ) -> Result<Self, RecordError> {
        let mut search = Self { account, id, name, ..Self::default() };
        let Some(store) = id else { return Ok(search) };

        let all = Prefix::secrets(store);
        let secrets = state.keys_of::<key::Secret>(&all).map(|key| BoundTo::Secret(key.secret));
        for target in secrets.chain([BoundTo::Store(store)]) {
            search
                .readers
                .extend(state.bound_by_after(target, None, usize::MAX).into_iter().map(|(consumer, _)| consumer));
        }
        search.place = state.place_of_store(store)?;
        search.account = state.store(store)?.map(|record| record.account).or(account);
        Ok(search)
    }

    /// Searches for an id, without looking it up.
    pub fn by_id_only(account: Option<AccountId>, id: StoreId) -> Self {
        Self { account, id: Some(id), ..Self::default() }
    }

    pub const fn id(&self) -> Option<StoreId> {
        self.id
    }

    pub fn matches(&self, entry: &AuditEntry) -> bool {
        self.is_about_store(entry) || (matches!(entry.outcome, AuditOutcome::Done { .. }) && self.changes_access(entry))
    }

    /// An entry that matches has at least one of these.
    pub fn list_marks(&self) -> impl Iterator<Item = AuditMark<'_>> {
        let name = self.name.as_ref().map(|name| AuditMark::StoreName(name.as_str()));
        [self.id.map(AuditMark::Store), name, Some(AuditMark::Access)].into_iter().flatten()
    }

    /// Whether the entry is about a secret that had this name in the store.
    pub fn matches_secret_name(&self, entry: &AuditEntry, secret: &SecretName) -> bool {
        let is_target = self.is_target(entry)
            && entry
                .context
                .as_ref()
                .is_some_and(|context| context.secret_names.iter().any(|name| name == secret.as_str()));
        let names_secret = |change: &AuditChange| change.read_path().is_some_and(|(_, name)| name == secret.as_str());
        is_target || entry.changes().iter().any(|change| self.is_in_store(change) && names_secret(change))
    }

    fn is_about_store(&self, entry: &AuditEntry) -> bool {
        let source_name = entry.context.as_ref().map(|context| context.source_store_name.as_str());
        let is_source =
            entry.copied_from().is_some_and(|sources| self.is_store(entry.target.account, sources.store, source_name));
        let is_own_scope = |scope: &GrantScope| matches!(*scope, GrantScope::Store(_, store) if Some(store) == self.id);

        self.is_target(entry)
            || is_source
            || entry.list_grants().any(|grant| is_own_scope(&grant.scope))
            || entry.changes().iter().any(|change| self.is_in_store(change))
    }

    fn is_target(&self, entry: &AuditEntry) -> bool {
        let name = entry.context.as_ref().map(|context| context.store_name.as_str());
        entry.target.store.is_some_and(|store| self.is_store(entry.target.account, store, name))
    }

    fn is_in_store(&self, change: &AuditChange) -> bool {
        let GrantScope::Store(account, store) = change.scope else { return false };
        self.is_store(Some(account), store, change.read_path().map(|(name, _)| name))
    }

    fn is_store(&self, account: Option<AccountId>, store: StoreId, recorded_name: Option<&str>) -> bool {
        let has_name = self.name.as_ref().is_some_and(|name| Some(name.as_str()) == recorded_name);
        Some(store) == self.id || (has_name && account == self.account)
    }

    fn changes_access(&self, entry: &AuditEntry) -> bool {
        let own_place =
            self.account.map_or(GrantScope::Cluster, |account| GrantScope::of_place(account, self.place.clone()));
        let includes_store = |scope: &GrantScope| scope.covers(&own_place);
        let is_of_reader = entry.target.consumer.as_ref().is_some_and(|consumer| self.readers.contains(consumer));
        // What did not fit may have been the deletion of a credential.
        let is_cut = entry.context.as_ref().is_some_and(|context| context.changes_left_out > 0)
            && entry.target.store.is_none()
            && includes_store(&GrantScope::whole(entry.target.account));
        let is_old_grant = entry.context.is_none()
            && entry.list_grants().any(|grant| grant.role.reaches_values() && includes_store(&grant.scope));

        // Another URL or key lets other people match an issuer's rules. A new issuer has none.
        let is_of_issuer = |change: &&AuditChange| change.object.starts_with(ObjectKind::Issuer.prefix());
        let mut issuer_changes = entry.changes().iter().filter(is_of_issuer).peekable();
        let edits_issuer = issuer_changes.peek().is_some()
            && !issuer_changes.any(|change| change.field == URL && change.before.is_none());

        entry.changes().iter().any(|change| includes_store(&change.scope) && change.gives_or_takes_access())
            || edits_issuer
            || (is_of_reader && CONSUMER_ACTIONS.contains(&entry.action))
            || is_cut
            || is_old_grant
    }
}

impl AuditEntry {
    /// Whether [`StoreSearch::changes_access`] may be true for some store.
    pub(super) fn may_change_access(&self) -> bool {
        let concerns_access = |change: &AuditChange| {
            change.gives_or_takes_access() || change.object.starts_with(ObjectKind::Issuer.prefix())
        };
        self.changes().iter().any(concerns_access)
            || CONSUMER_ACTIONS.contains(&self.action)
            || self
                .context
                .as_ref()
                .map_or_else(|| self.list_grants().next().is_some(), |context| context.changes_left_out > 0)
    }

    /// The roles that the command grants or revokes, or that its token or member has.
    pub fn list_grants(&self) -> impl Iterator<Item = &Grant> {
        let held = self.detail.iter().flat_map(|detail| detail.rights.iter().flat_map(|rights| &rights.grants));
        self.detail.iter().filter_map(|detail| detail.grant.as_ref()).chain(held)
    }
}

impl AuditChange {
    fn list_texts(&self) -> impl Iterator<Item = &str> {
        [&self.after, &self.before].into_iter().filter_map(|value| match value {
            Some(AuditValue::Text(text)) => Some(text.as_str()),
            _ => None,
        })
    }

    fn gives_or_takes_access(&self) -> bool {
        let names_reaching_role =
            |text: &str| text.split('@').next().and_then(Role::from_name).is_some_and(Role::reaches_values);
        match self.field.as_str() {
            ACCESS => true,
            NODE_ROLE => self.list_texts().any(|role| role != "relay"),
            field => field == AuditField::ROLE.name && self.list_texts().any(names_reaching_role),
        }
    }

    /// For a change in a store's scope, returns the recorded names of the store and of the secret, which may be empty.
    pub(super) fn read_path(&self) -> Option<(&str, &str)> {
        let as_object =
            [ObjectKind::Secret, ObjectKind::Store].iter().find_map(|kind| self.object.strip_prefix(kind.prefix()));
        let path = match as_object {
            Some(path) => path,
            None if self.is_of(AuditField::BINDING_TARGET) => self.list_texts().next()?,
            // This is `STORE`, or `ROLE@ACCOUNT/STORE`.
            None if self.field == ACCESS || self.field == AuditField::ROLE.name => {
                self.list_texts().next()?.rsplit('/').next()?
            }
            None => return None,
        };
        Some(path.split_once('/').unwrap_or((path, "")))
    }
}
