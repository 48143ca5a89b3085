//! Finds renamed apps by their former names.

use types::{AccountId, ConsumerKind, ConsumerName, ConsumerRef, StoreId};

use crate::{
    Feature, Prefix, Propagated, RecordError,
    key::{self, RecordKey as _},
    propagated::decode_content,
};

impl Propagated {
    /// Whether an app keeps its creation time when it is undeleted, so that a machine's rule can name it.
    pub fn tracks_app_lives(&self) -> Result<bool, RecordError> {
        Ok(self.settings()?.is_some_and(|settings| settings.supports(Feature::AppLives)))
    }

    /// Returns the app that had this name, or else `consumer` itself.
    pub fn follow_rename(&self, consumer: ConsumerRef) -> Result<ConsumerRef, RecordError> {
        Ok(match self.read(key::FormerName { consumer: consumer.clone() })? {
            Some(name) => ConsumerRef { name, ..consumer },
            None => consumer,
        })
    }

    pub fn list_former_names(&self, consumer: &ConsumerRef) -> Result<Vec<ConsumerName>, RecordError> {
        let all = self.list_renames(consumer.account)?.into_iter();
        let own = all.filter(|(former, name)| former.kind == consumer.kind && *name == consumer.name);
        Ok(own.map(|(former, _)| former.name).collect())
    }

    /// Lists an account's former names, each with the present one.
    pub fn list_renames(&self, account: AccountId) -> Result<Vec<(ConsumerRef, ConsumerName)>, RecordError> {
        let mut renames = Vec::new();
        for (key, content) in self.scan(&Prefix::former_names(account)) {
            if let Some(key::FormerName { consumer: former }) = key.decode().ok().and_then(key::FormerName::from_typed)
            {
                renames.push((former, decode_content(key, content)?));
            }
        }
        Ok(renames)
    }

    /// Finds the own store of the app that had this name.
    pub fn find_renamed_store(&self, account: AccountId, name: &str) -> Result<Option<StoreId>, RecordError> {
        let Ok(name) = ConsumerName::new(name) else { return Ok(None) };
        for kind in ConsumerKind::all() {
            let former = ConsumerRef { account, kind, name: name.clone() };
            if let Some(name) = self.read(key::FormerName { consumer: former })? {
                return Ok(self.app(&ConsumerRef { account, kind, name })?.map(|app| app.store));
            }
        }
        Ok(None)
    }
}
