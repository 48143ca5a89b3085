//! Reads environments, and the places of stores. Edges know the environments, but not which stores are in them.

use std::collections::{BTreeMap, BTreeSet};

use types::{AccountId, EnvironmentName, KeyDomain, StoreId};

use super::State;
use crate::{
    Keyspace, Places, Prefix, Propagated, Reason, RecordError, TypedKey,
    key::{self, RecordKey as _},
    map::Records,
    propagated::decode_content,
    record::Place,
};

impl Propagated {
    /// The key domain of each environment of an account.
    pub fn environments(&self, account: AccountId) -> Result<BTreeMap<EnvironmentName, KeyDomain>, RecordError> {
        let prefix = Prefix::environments(account);
        self.scan_environments(&prefix).map(|found| found.map(|(key, domain)| (key.name, domain))).collect()
    }

    pub fn has_environments(&self, account: AccountId) -> bool {
        self.scan(&Prefix::environments(account)).next().is_some()
    }

    /// Returns `None` if the name is at most a label.
    pub fn domain_of_environment(
        &self,
        account: AccountId,
        name: &EnvironmentName,
    ) -> Result<Option<KeyDomain>, RecordError> {
        self.read(key::Environment { account, name: name.clone() })
    }

    pub fn environment_of_domain(
        &self,
        domain: &KeyDomain,
    ) -> Result<Option<(AccountId, EnvironmentName)>, RecordError> {
        let mut all = self.list_all_environments()?.into_iter();
        Ok(all.find(|(_, _, own)| own == domain).map(|(account, name, _)| (account, name)))
    }

    pub fn list_all_environments(&self) -> Result<Vec<(AccountId, EnvironmentName, KeyDomain)>, RecordError> {
        let all = Prefix::keyspace(Keyspace::Environment);
        self.scan_environments(&all).map(|found| found.map(|(key, domain)| (key.account, key.name, domain))).collect()
    }

    fn scan_environments<'a>(
        &'a self,
        prefix: &'a Prefix,
    ) -> impl Iterator<Item = Result<(key::Environment, KeyDomain), RecordError>> {
        self.scan(prefix).filter_map(|(key, content)| {
            let environment = key::Environment::from_typed(key.decode().ok()?)?;
            Some(decode_content(key, content).map(|domain| (environment, domain)))
        })
    }
}

impl State {
    /// A deleted store keeps its place while it can be undeleted.
    pub fn place_of_store(&self, store: StoreId) -> Result<Place, RecordError> {
        Ok(self.read_control(key::StorePlace { store })?.unwrap_or_default())
    }

    /// Describes the danger if a move to `to` takes a store's values out of their environment.
    pub fn explain_leaving(&self, store: StoreId, to: &Place) -> Result<Option<Reason>, RecordError> {
        let (Some(record), Some(environment)) = (self.store(store)?, self.environment_of_store(store)?) else {
            return Ok(None);
        };
        let has_values = self.has_secrets(store) || self.keys(&Prefix::deleted(store)).next().is_some();
        if to.environment.as_ref() == Some(&environment) || !has_values {
            return Ok(None);
        }
        let to = to.environment.as_ref().map_or_else(|| "all environments".to_owned(), ToString::to_string);
        Ok(Some(Reason::ValuesLeaveEnvironment { store: record.name, environment, to }))
    }

    /// Lists the stores of an account that have a project or an environment, including deleted ones.
    pub fn list_placed_stores(&self, account: AccountId) -> Result<Vec<(StoreId, Place)>, RecordError> {
        let mut placed = Vec::new();
        for key::StorePlace { store } in self.keys_of(&Prefix::keyspace(Keyspace::StorePlace)) {
            let is_own = match self.store_even_deleting(store)? {
                Some(record) => record.account == account,
                None => self.deleted_store_record(account, store)?.is_some(),
            };
            if is_own {
                placed.push((store, self.place_of_store(store)?));
            }
        }
        Ok(placed)
    }

    /// Lists the stores that have this environment or label, including deleted ones.
    pub fn list_stores_in(&self, account: AccountId, name: &EnvironmentName) -> Result<Vec<StoreId>, RecordError> {
        let placed = self.list_placed_stores(account)?.into_iter();
        Ok(placed.filter(|(_, place)| place.environment.as_ref() == Some(name)).map(|(store, _)| store).collect())
    }

    /// Lists the names that stores have had as their environment since before feature level 12, and that have no key
    /// domain yet.
    pub fn list_labels(&self, account: AccountId) -> Result<BTreeSet<EnvironmentName>, RecordError> {
        let environments = self.environments(account)?;
        let names = self.list_placed_stores(account)?.into_iter().filter_map(|(_, place)| place.environment);
        Ok(names.filter(|name| !environments.contains_key(name)).collect())
    }

    /// The key domain of a new store with this environment.
    pub fn domain_for(&self, account: AccountId, place: &Place) -> Result<KeyDomain, RecordError> {
        let own = place.environment.as_ref().map(|name| self.domain_of_environment(account, name));
        own.transpose()?.flatten().map_or_else(|| self.default_domain(account), Ok)
    }

    pub fn store_places(&self) -> StorePlaces {
        StorePlaces(self.control.tree_for(&[Keyspace::StorePlace.number()]).clone())
    }
}

impl Places for State {
    fn find_place(&self, store: StoreId) -> Option<Place> {
        self.place_of_store(store).ok()
    }
}

/// The places of one state. Holding it keeps no other record in memory.
#[derive(Clone, Default)]
pub struct StorePlaces(Records);

impl Places for StorePlaces {
    fn find_place(&self, store: StoreId) -> Option<Place> {
        let key = TypedKey::StorePlace { store }.encode();
        decode_content(&key, self.0.get(&key)?).ok()
    }
}
