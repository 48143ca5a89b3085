//! Names objects for the operator.

use anyhow::Result;
use state::{Keyspace, Prefix, Propagated, TypedKey};
use types::{AccountId, ConsumerRef, SecretId, StoreId};

/// The keys of one keyspace. The replica must hold its records in memory.
pub(crate) fn list_keys(state: &Propagated, keyspace: Keyspace) -> Vec<TypedKey> {
    state.scan(&Prefix::keyspace(keyspace)).filter_map(|(key, _)| key.decode().ok()).collect()
}

/// Falls back to the id if the state has no such record. Names the account only if the cluster has several.
#[derive(Clone, Copy)]
pub(crate) struct Names<'a>(pub(crate) &'a Propagated);

impl Names<'_> {
    fn in_account(self, name: impl std::fmt::Display, account: AccountId) -> Result<String> {
        if self.0.scan(&Prefix::keyspace(Keyspace::Account)).nth(1).is_none() {
            return Ok(name.to_string());
        }
        let account = self.0.account(account)?.map_or_else(|| account.to_string(), |record| record.name.to_string());
        Ok(format!("{name} in {account}"))
    }

    pub(crate) fn consumer(self, consumer: &ConsumerRef) -> Result<String> {
        self.in_account(consumer, consumer.account)
    }

    pub(crate) fn store(self, store: StoreId) -> Result<String> {
        self.0.store(store)?.map_or(Ok(store.to_string()), |record| self.in_account(record.name, record.account))
    }

    pub(crate) fn secret(self, store: StoreId, secret: SecretId) -> Result<String> {
        match self.0.store(store)?.zip(self.0.secret(store, secret)?) {
            Some((store, secret)) => self.in_account(format_args!("{}/{}", store.name, secret.name), store.account),
            None => Ok(secret.to_string()),
        }
    }

    pub(crate) fn node(self, node: types::NodeId) -> Result<String> {
        Ok(self.0.node(node)?.map_or_else(|| format!("node {node}"), |record| record.name.to_string()))
    }
}
