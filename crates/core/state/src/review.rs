//! Access reviews: who can read or change secret values, and by which path.
//!
//! [`State::list_access`] lists every member, credential and rule as an [`AccessEntry`], with its [`AccessPath`]s:
//!
//! ```text
//! member ana@example.com    role deployer@acme
//! consumer token web-1      reads as container/shop
//! rule corp/developers      role reporter@acme, reads as container/shop-dev
//! ```
//!
//! A [`Reviewer`] says what a path allows on one store or consumer, and a [`Person`] which entries belong to somebody.
//! Nothing here knows the caller, so the API must hide what the caller may not list.
//!
//! The review errs towards listing: a role that can bind a secret counts as reading it. It cannot see `[[peer]]` rules,
//! which exist only in each machine's configuration.

mod changes;
mod creators;
mod inventory;
mod overlaps;
mod person;

use std::collections::{BTreeMap, BTreeSet};

use types::{AccountId, ConsumerKind, ConsumerRef, StoreId, UnixMillis};

pub use changes::{AccessChange, Readable, Targets, compare_access, list_other_readers};
pub use creators::CreatorIndex;
pub use overlaps::RuleOverlaps;
pub use person::{Person, Relation};

use crate::{
    AccessItem, Feature, Grant, GrantScope, MemberRef, Prefix, RecordError, Right, State, key,
    record::{Actor, BindingTarget, DomainSet, OwnershipRecord},
};

#[derive(Clone, Debug)]
pub struct AccessEntry {
    pub item: AccessItem,
    pub name: String,
    pub paths: Vec<AccessPath>,
    pub expires: Option<UnixMillis>,
    pub ownership: OwnershipRecord,
    /// The members whose roles or read grants the entry has.
    pub members: Vec<MemberRef>,
    /// The holder of an operator token or login.
    pub actor: Option<Actor>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessPath {
    Role(Grant),
    /// A role of a read-only token. It gives no access to values.
    ReadOnlyRole(Grant),
    /// Reads what is bound to this consumer.
    Consumer(ConsumerRef),
    /// Holds the keys of these domains, or can join a node that does.
    Keys(DomainSet),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ValueAccess {
    pub reads: bool,
    pub changes: bool,
}

impl std::ops::BitOrAssign for ValueAccess {
    fn bitor_assign(&mut self, other: Self) {
        self.reads |= other.reads;
        self.changes |= other.changes;
    }
}

/// Evaluates paths on one state. It caches what each consumer reads, because many entries share a consumer.
pub struct Reviewer<'a> {
    state: &'a State,
    stores_by_consumer: BTreeMap<ConsumerRef, BTreeSet<StoreId>>,
}

impl<'a> Reviewer<'a> {
    pub const fn new(state: &'a State) -> Self {
        Self { state, stores_by_consumer: BTreeMap::new() }
    }

    /// What `path` allows on at least one value of a store.
    pub fn access_to_store(
        &mut self,
        path: &AccessPath,
        account: AccountId,
        store: StoreId,
    ) -> Result<ValueAccess, RecordError> {
        let mut access = ValueAccess::default();
        match path {
            AccessPath::Role(grant) => {
                let allows = |right| grant.allows(right, &GrantScope::Store(account, store), self.state);
                let has_rotation = || self.state.keys(&Prefix::rotators(store)).next().is_some();
                access.reads = allows(Right::Bind);
                access.changes = allows(Right::ManageSecrets) || (allows(Right::RunRotator) && has_rotation());
            }
            AccessPath::ReadOnlyRole(_) => {}
            AccessPath::Consumer(consumer) => {
                access.reads = consumer.account == account && self.stores_read_by(consumer)?.contains(&store)
            }
            AccessPath::Keys(domains) => access.reads = domains.contains(&self.state.domain_of_store(store)?),
        }
        Ok(access)
    }

    /// Whether `path` could read a store before it was deleted. Roles and bindings outlast a deletion.
    pub fn could_read_deleted(
        &mut self,
        path: &AccessPath,
        account: AccountId,
        store: StoreId,
    ) -> Result<bool, RecordError> {
        let AccessPath::Consumer(consumer) = path else { return Ok(self.access_to_store(path, account, store)?.reads) };
        for key::Binding { name, .. } in self.state.keys_of(&Prefix::bindings(consumer)) {
            if self.state.reach_of_binding(consumer, &name)? == GrantScope::Store(account, store) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// What `path` allows on at least one value that a consumer gets. Other consumers of the same stores do not count.
    pub fn access_to_consumer(
        &mut self,
        path: &AccessPath,
        consumer: &ConsumerRef,
    ) -> Result<ValueAccess, RecordError> {
        let account = GrantScope::Account(consumer.account);
        let mut access = match path {
            AccessPath::Consumer(reader) => return Ok(ValueAccess { reads: reader == consumer, changes: false }),
            AccessPath::Role(grant) => ValueAccess {
                reads: grant.allows(Right::ManageConsumers, &account, self.state),
                changes: self.may_bind_to(grant, consumer)?,
            },
            AccessPath::ReadOnlyRole(_) | AccessPath::Keys(_) => ValueAccess::default(),
        };

        for store in self.stores_read_by(consumer)?.clone() {
            access |= self.access_to_store(path, consumer.account, store)?;
        }
        Ok(access)
    }

    /// Whether a role can give the consumer another variable. That needs the right in every store that the consumer
    /// reads, so a role for one of them counts, because its holder may have the others too.
    fn may_bind_to(&self, grant: &Grant, consumer: &ConsumerRef) -> Result<bool, RecordError> {
        let account = consumer.account;
        if !grant.has_right(Right::Bind) || grant.scope.account().is_some_and(|own| own != account) {
            return Ok(false);
        }
        if grant.scope.covers(&GrantScope::Account(account)) {
            return Ok(true);
        }

        let mut bound = Vec::new();
        for (_, target) in self.state.list_binding_targets(consumer)? {
            let store = target.store();
            if self.state.store(store)?.is_some() || self.state.deleted_store_record(account, store)?.is_some() {
                bound.push(store);
            }
        }
        let is_granted = |store: &StoreId| grant.scope.includes(&GrantScope::Store(account, *store), self.state);
        Ok(bound.is_empty() || bound.iter().any(is_granted) || !self.state.supports(Feature::ConsumerBindCheck)?)
    }

    /// The stores from which a consumer's bindings yield values.
    pub fn stores_read_by(&mut self, consumer: &ConsumerRef) -> Result<&BTreeSet<StoreId>, RecordError> {
        if !self.stores_by_consumer.contains_key(consumer) {
            let stores = self.list_readable_targets(consumer)?.iter().map(BindingTarget::store).collect();
            self.stores_by_consumer.insert(consumer.clone(), stores);
        }
        Ok(&self.stores_by_consumer[consumer])
    }

    /// The targets of a consumer's bindings that yield values.
    fn list_readable_targets(&self, consumer: &ConsumerRef) -> Result<Vec<BindingTarget>, RecordError> {
        let mut readable = Vec::new();
        for (_, target) in self.state.list_binding_targets(consumer)? {
            if self.is_readable(&target, consumer.kind)? {
                readable.push(target);
            }
        }
        Ok(readable)
    }

    /// Whether the target exists, and its scopes admit this kind of consumer.
    fn is_readable(&self, target: &BindingTarget, kind: ConsumerKind) -> Result<bool, RecordError> {
        let store = target.store();
        if self.state.store(store)?.is_none() {
            return Ok(false);
        }

        let inherited = self.state.scopes_of_store(store)?;
        let admits = |secret| {
            Ok(self.state.secret(store, secret)?.is_some_and(|record| record.scopes.within(inherited).admits(kind)))
        };
        if let BindingTarget::Secret { secret, .. } = target {
            return admits(*secret);
        }

        for key::Secret { secret, .. } in self.state.keys_of(&Prefix::secrets(store)) {
            if admits(secret)? {
                return Ok(true);
            }
        }
        // No secret is readable yet, but the next one inherits the store's scopes.
        Ok(inherited.admits(kind))
    }
}
