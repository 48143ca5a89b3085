//! Key domain queries. Edges know the domains and who holds them. Only control nodes know the domain of a store.

use std::collections::BTreeMap;

use types::{AccountId, KeyDomain, NodeId, StoreId};

use super::State;
use crate::{
    Feature, Keyspace, Prefix, Propagated, RecordError, TypedKey, key,
    limits::{EARLIER_OPEN_EPOCHS_MAX, OPEN_EPOCHS_MAX},
    map::Records,
    record::{CurrentDeksRecord, DomainSet, JoinTokenRecord, NodeRole},
};

/// The records of one state that decide which keys a node needs. They change rarely, and comparing two states' takes
/// nanoseconds, so what is derived from them need not be computed for every write.
#[derive(Clone)]
pub struct KeyRecords([Records; 3]);

impl PartialEq for KeyRecords {
    /// May be false although the records are equal.
    fn eq(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(own, other)| own.is_same_tree(other))
    }
}

impl Propagated {
    pub fn key_records(&self) -> KeyRecords {
        let keyspaces = [Keyspace::KekEpoch, Keyspace::Node, Keyspace::NodeDomains];
        KeyRecords(keyspaces.map(|keyspace| self.records.tree_for(&[keyspace.number()]).clone()))
    }

    pub fn has_several_domains(&self) -> bool {
        let global = Prefix::kek_epochs(&KeyDomain::global());
        self.scan(&Prefix::keyspace(Keyspace::KekEpoch)).any(|(key, _)| !key.as_bytes().starts_with(global.as_bytes()))
    }

    /// All key domains of the cluster.
    pub fn domains(&self) -> DomainSet {
        let epochs = Prefix::keyspace(Keyspace::KekEpoch);
        let domains = self.scan(&epochs).filter_map(|(key, _)| match key.decode() {
            Ok(TypedKey::KekEpoch { domain, .. }) => Some(domain),
            _ => None,
        });
        domains.collect()
    }

    pub fn has_domain(&self, domain: &KeyDomain) -> bool {
        self.scan(&Prefix::kek_epochs(domain)).next().is_some()
    }

    /// The key domains that a node holds, or held until it was revoked. A relay and an unknown node hold none.
    pub fn domains_of_node(&self, node: NodeId) -> Result<DomainSet, RecordError> {
        match self.node(node)? {
            Some(record) => Ok(self.domains_of_role(record.role, self.named_domains(node)?)),
            None => Ok(DomainSet::new()),
        }
    }

    /// The key domains whose values a node cannot decrypt. Empty if the node is not in this state's registry yet.
    pub fn foreign_domains(&self, node: NodeId) -> Result<DomainSet, RecordError> {
        if !self.has_several_domains() || self.node(node)?.is_none() {
            return Ok(DomainSet::new());
        }
        Ok(&self.domains() - &self.domains_of_node(node)?)
    }

    /// The key domains that a node with this role holds. `named` is its join token's list of domains, if there was one.
    pub(super) fn domains_of_role(&self, role: NodeRole, named: Option<DomainSet>) -> DomainSet {
        match role {
            NodeRole::Control => self.domains(),
            NodeRole::Edge => named.unwrap_or_else(|| [KeyDomain::global()].into()),
            NodeRole::Relay => DomainSet::new(),
        }
    }
}

impl State {
    /// The number of undestroyed KEK epochs that every node has room for.
    pub fn open_epochs_max(&self) -> Result<usize, RecordError> {
        Ok(if self.supports(Feature::ManyDomains)? { OPEN_EPOCHS_MAX } else { EARLIER_OPEN_EPOCHS_MAX })
    }

    /// The key domain in which a store's new values are sealed, even if the store is deleted. After the store moves to
    /// another domain, existing values stay in the old domain until they are resealed.
    pub fn domain_of_store(&self, store: StoreId) -> Result<KeyDomain, RecordError> {
        Ok(self.read_control(key::StoreDomain { store })?.unwrap_or_else(KeyDomain::global))
    }

    /// Counts the stores in each key domain, omitting domains without stores. This reads every store.
    pub fn count_stores_by_domain(&self) -> Result<BTreeMap<KeyDomain, u64>, RecordError> {
        let mut counts = BTreeMap::new();
        for key::Store { store } in self.keys_of(&Prefix::keyspace(Keyspace::Store)) {
            if self.store(store)?.is_some() {
                *counts.entry(self.domain_of_store(store)?).or_default() += 1;
            }
        }
        Ok(counts)
    }

    /// The key domain of an account's new stores.
    pub fn default_domain(&self, account: AccountId) -> Result<KeyDomain, RecordError> {
        Ok(self.read_control(key::AccountDomain { account })?.unwrap_or_else(KeyDomain::global))
    }

    /// The key domains that a node holds after it has joined with this token.
    pub fn domains_of_join_token(&self, token: &JoinTokenRecord) -> Result<DomainSet, RecordError> {
        Ok(self.domains_of_role(token.role, self.read_control(key::JoinTokenDomains { token: token.token_id })?))
    }

    /// The data keys that may seal an account's new values in a domain.
    pub fn current_deks(&self, account: AccountId, domain: &KeyDomain) -> Result<CurrentDeksRecord, RecordError> {
        let found = if domain.is_global() {
            self.account(account)?.map(|record| record.global_deks())
        } else {
            self.read_control(key::CurrentDeks { account, domain: domain.clone() })?
        };
        Ok(found.unwrap_or_default())
    }
}
