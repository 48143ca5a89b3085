//! Finds the values that were built from other secrets.

use types::{SecretId, StoreId, Version};

use super::State;
use crate::{
    Keyspace, Prefix, RecordError, key,
    record::{IngredientsRecord, VersionRef},
};

/// A value that contains a version of another secret, which has been replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OutdatedValue {
    pub value: VersionRef,
    pub ingredient: VersionRef,
}

impl State {
    pub fn ingredients(&self, store: StoreId, secret: SecretId) -> Result<IngredientsRecord, RecordError> {
        Ok(self.read_control(key::Ingredients { store, secret })?.unwrap_or_default())
    }

    /// Lists the secrets that have had a value which was built from this one. Some may be deleted.
    pub fn list_dependants(&self, ingredient: SecretId) -> Vec<(StoreId, SecretId)> {
        let all = Prefix::dependants(ingredient);
        self.keys_of::<key::Dependant>(&all).map(|key| (key.store, key.secret)).collect()
    }

    /// Lists the secrets of all accounts that have had a value which was built from another. Some may be deleted.
    pub fn list_built_secrets(&self) -> Vec<(StoreId, SecretId)> {
        let all = Prefix::keyspace(Keyspace::Ingredients);
        self.keys_of::<key::Ingredients>(&all).map(|key| (key.store, key.secret)).collect()
    }

    /// Lists the replaced versions that a secret's served value contains. A deleted ingredient does not count, because
    /// nothing has replaced it.
    pub fn list_outdated_in(&self, store: StoreId, secret: SecretId) -> Result<Vec<OutdatedValue>, RecordError> {
        let ingredients = self.ingredients(store, secret)?;
        if ingredients.versions.is_empty() {
            return Ok(Vec::new());
        }
        let Some(version) = self.find_served_version(store, secret)? else { return Ok(Vec::new()) };

        let mut outdated = Vec::new();
        for ingredient in ingredients.list_for(version) {
            let served = self.find_served_version(ingredient.store, ingredient.secret)?;
            if served.is_some_and(|served| served != ingredient.version) {
                outdated.push(OutdatedValue { value: VersionRef { store, secret, version }, ingredient });
            }
        }
        Ok(outdated)
    }

    /// Lists the served values that contain a replaced version of this secret.
    pub fn list_outdated_by(&self, ingredient: SecretId) -> Result<Vec<OutdatedValue>, RecordError> {
        let mut outdated = Vec::new();
        for (store, secret) in self.list_dependants(ingredient) {
            let all = self.list_outdated_in(store, secret)?;
            outdated.extend(all.into_iter().filter(|found| found.ingredient.secret == ingredient));
        }
        Ok(outdated)
    }

    fn find_served_version(&self, store: StoreId, secret: SecretId) -> Result<Option<Version>, RecordError> {
        self.secret(store, secret)?.map(|record| self.served_version(secret, &record)).transpose()
    }
}
