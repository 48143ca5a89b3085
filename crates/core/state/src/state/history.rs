//! Reads the history of stores.

use types::{Position, SecretId, StoreId, Version};

use super::State;
use crate::{
    Prefix, RecordError, key,
    record::{ChangeRecord, SecretRecord},
};

impl State {
    pub fn change(&self, store: StoreId, position: Position) -> Result<Option<ChangeRecord>, RecordError> {
        self.read_control(key::History { store, position })
    }

    /// Lists the positions of a store's recorded changes, oldest first.
    pub fn list_changes(&self, store: StoreId) -> Vec<Position> {
        self.keys_of::<key::History>(&Prefix::history(store)).map(|key| key.position).collect()
    }

    /// Whether older changes were dropped from a store's history.
    pub fn is_history_cut(&self, store: StoreId) -> Result<bool, RecordError> {
        Ok(self.read_control(key::HistorySize { store })?.is_some_and(|size| size.is_cut))
    }

    /// Finds a live secret, or one that can be undeleted.
    pub fn secret_even_deleted(&self, store: StoreId, secret: SecretId) -> Result<Option<SecretRecord>, RecordError> {
        match self.secret(store, secret)? {
            None => Ok(self.deleted_secret(store, secret)?.map(|deleted| deleted.secret)),
            live => Ok(live),
        }
    }

    /// Returns the candidate during a rollout, and otherwise the current version.
    pub fn served_version(&self, secret: SecretId, record: &SecretRecord) -> Result<Version, RecordError> {
        let staged = if record.candidate.is_some() { self.staged(secret)? } else { None };
        Ok(staged.map_or(record.current, |staged| staged.version))
    }
}
