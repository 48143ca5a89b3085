//! Key prefixes for scanning related records.

use std::fmt;

use types::{
    AccountId, ConsumerRef, IssuerName, KekEpoch, KeyDomain, Position, SecretId, StoreId, TokenId, WorkerName,
};

use super::{BoundTo, Key, Keyspace, codec::Writer};
use crate::MemberRef;

/// The first bytes that related keys have in common, such as the keys of all secrets of a store.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Prefix(Key);

impl Prefix {
    pub(crate) fn is_propagated(&self) -> bool {
        self.0.is_propagated()
    }

    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// All keys of a keyspace.
    pub fn keyspace(keyspace: Keyspace) -> Self {
        Self(Writer::new(keyspace).end_prefix())
    }

    /// All stores of an account, by name.
    pub fn store_names(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::StoreName).part(&account).end_prefix())
    }

    pub fn rotators(store: StoreId) -> Self {
        Self(Writer::new(Keyspace::Rotator).part(&store).end_prefix())
    }

    pub(crate) fn history(store: StoreId) -> Self {
        Self(Writer::new(Keyspace::History).part(&store).end_prefix())
    }

    pub(crate) fn ingredients(store: StoreId) -> Self {
        Self(Writer::new(Keyspace::Ingredients).part(&store).end_prefix())
    }

    pub(crate) fn dependants(ingredient: SecretId) -> Self {
        Self(Writer::new(Keyspace::Dependant).part(&ingredient).end_prefix())
    }

    /// All secrets of a store, by id.
    pub fn secrets(store: StoreId) -> Self {
        Self(Writer::new(Keyspace::Secret).part(&store).end_prefix())
    }

    pub(crate) fn values(secret: SecretId) -> Self {
        Self(Writer::new(Keyspace::Value).part(&secret).end_prefix())
    }

    /// All secrets of a store, by name.
    pub fn secret_names(store: StoreId) -> Self {
        Self(Writer::new(Keyspace::SecretName).part(&store).end_prefix())
    }

    /// The secrets of a store whose names begin with `start`.
    pub(crate) fn secret_names_from(store: StoreId, start: &str) -> Self {
        Self(Writer::new(Keyspace::SecretName).part(&store).put_bytes(start.as_bytes()).end())
    }

    pub(crate) fn deleted_apps(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::DeletedApp).part(&account).end_prefix())
    }

    pub(crate) fn former_names(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::FormerName).part(&account).end_prefix())
    }

    pub(crate) fn environments(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::Environment).part(&account).end_prefix())
    }

    pub(crate) fn proposal_parts(id: crate::record::ProposalId) -> Self {
        Self(Writer::new(Keyspace::ProposalPart).part(&id).end_prefix())
    }

    pub(crate) fn listings(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::Listing).part(&account).end_prefix())
    }

    /// All consumers of an account, by kind and name.
    pub fn consumers(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::Consumer).part(&account).end_prefix())
    }

    /// All workers of an account, by name.
    pub fn workers(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::Worker).part(&account).end_prefix())
    }

    /// The storage usage of each worker in an account.
    pub fn worker_usages(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::WorkerUsage).part(&account).end_prefix())
    }

    /// All versions of a worker, by id.
    pub fn worker_versions(account: AccountId, worker: &WorkerName) -> Self {
        Self(Writer::new(Keyspace::WorkerVersion).part(&account).part(worker).end_prefix())
    }

    /// All bindings of an account.
    pub fn bindings_of_account(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::Binding).part(&account).end_prefix())
    }

    /// All bindings of a consumer.
    pub fn bindings(consumer: &ConsumerRef) -> Self {
        Self(Writer::new(Keyspace::Binding).part(consumer).end_prefix())
    }

    /// All KEK epochs of a domain.
    pub fn kek_epochs(domain: &KeyDomain) -> Self {
        Self(Writer::new(Keyspace::KekEpoch).part(domain).end_prefix())
    }

    /// All envelopes of a KEK epoch.
    pub fn envelopes(domain: &KeyDomain, epoch: KekEpoch) -> Self {
        Self(Writer::new(Keyspace::Envelope).part(domain).part(&epoch).end_prefix())
    }

    /// All bindings to a secret or store.
    pub fn bound_by(target: BoundTo) -> Self {
        Self(Writer::new(Keyspace::BoundBy).part(&target).end_prefix())
    }

    /// One consumer's bindings to a secret or store.
    pub(crate) fn bound_by_consumer(target: BoundTo, consumer: &ConsumerRef) -> Self {
        Self(Writer::new(Keyspace::BoundBy).part(&target).part(consumer).end_prefix())
    }

    /// All dashboard sessions and sign-in codes of an operator token, the oldest first.
    pub fn sessions_of(token: TokenId) -> Self {
        Self(Writer::new(Keyspace::SessionOf).part(&token).end_prefix())
    }

    /// All members of an account, by name. `None` means the members of the cluster.
    pub fn members(account: Option<AccountId>) -> Self {
        Self(Writer::new(Keyspace::Member).part(&account).end_prefix())
    }

    /// All tokens of a member.
    pub fn member_tokens(member: &MemberRef) -> Self {
        Self(Writer::new(Keyspace::MemberToken).part(member).end_prefix())
    }

    /// All deleted secrets of a store, by id.
    pub fn deleted(store: StoreId) -> Self {
        Self(Writer::new(Keyspace::Deleted).part(&store).end_prefix())
    }

    /// All deleted secrets of an account, the oldest first.
    pub fn deleted_of(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::DeletedOf).part(&account).end_prefix())
    }

    pub(crate) fn deleted_uses(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::DeletedUse).part(&account).end_prefix())
    }

    /// All deleted stores of an account, by id.
    pub fn deleted_stores(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::DeletedStore).part(&account).end_prefix())
    }

    /// All running rollouts of an account, the oldest first.
    pub fn rollouts(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::Rollout).part(&account).end_prefix())
    }

    /// The finished rollouts of an account, in start order.
    pub fn ended_rollouts(account: AccountId) -> Self {
        Self(Writer::new(Keyspace::EndedRollout).part(&account).end_prefix())
    }

    /// All dropped candidates of a secret.
    pub fn dropped(secret: types::SecretId) -> Self {
        Self(Writer::new(Keyspace::Dropped).part(&secret).end_prefix())
    }

    /// All health reports for a rollout.
    pub fn rollout_health(rollout: Position) -> Self {
        Self(Writer::new(Keyspace::RolloutHealth).part(&rollout).end_prefix())
    }

    /// All rules of an issuer.
    pub fn rules(issuer: &IssuerName) -> Self {
        Self(Writer::new(Keyspace::Rule).part(issuer).end_prefix())
    }

    /// An issuer's rules that map to a consumer. These are the only rules that edges hold.
    pub fn lookup_rules(issuer: &IssuerName) -> Self {
        Self(Writer::new(Keyspace::LookupRule).part(issuer).end_prefix())
    }

    /// All read grants of a consumer.
    pub fn read_grants(consumer: &ConsumerRef) -> Self {
        Self(Writer::new(Keyspace::ReadGrant).part(consumer).end_prefix())
    }

    /// All tokens of a consumer.
    pub fn consumer_tokens(consumer: &ConsumerRef) -> Self {
        Self(Writer::new(Keyspace::ConsumerTokenId).part(consumer).end_prefix())
    }

    /// The consumers whose names are that of `worker`, a dot, and more.
    pub(crate) fn version_consumers(worker: &ConsumerRef) -> Self {
        Self(Key::from_bytes([super::TypedKey::consumer(worker).as_bytes(), b"."].concat()))
    }
}

impl fmt::Debug for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Prefix({:#04x}, {} bytes)",
            self.as_bytes().first().copied().unwrap_or_default(),
            self.as_bytes().len()
        )
    }
}
