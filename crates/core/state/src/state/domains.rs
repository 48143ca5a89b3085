//! Key domain queries. Edges know the domains and who holds them. Only control nodes know the domain of a store.

use std::collections::BTreeMap;

use types::{AccountId, KeyDomain, NodeId, StoreId};

use super::State;
use crate::{
    Keyspace, Prefix, Propagated, RecordError, TypedKey, key,
    record::{CurrentDeksRecord, DomainSet, JoinTokenRecord, NodeRole},
};

impl Propagated {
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

    /// The key domains whose values a node can never decrypt. Empty if the node is not in this state's registry yet.
    pub fn foreign_domains(&self, node: NodeId) -> Result<DomainSet, RecordError> {
        let all = self.domains();
        // Fast path: edges call this for each new state, and most clusters have only `global`.
        if all.len() < 2 || self.node(node)?.is_none() {
            return Ok(DomainSet::new());
        }
        Ok(&all - &self.domains_of_node(node)?)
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
