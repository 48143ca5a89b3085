//! The recent changes to each store's secrets. Control only, since feature level 11.
//!
//! A change names versions, and holds no value. Values come from those versions, and names from the secrets.

use serde::{Deserialize, Serialize};
use types::{Position, PrincipalName, SecretId, SecretName, SecretScopes, StoreId, UnixMillis, Version};

use crate::{format::stored, optional::optional_fields};

/// What one command did to one store, stored under the store and the command's position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRecord {
    pub time: UnixMillis,
    /// `None` if a control node made the change.
    pub author: Option<PrincipalName>,
    pub cause: ChangeCause,
    pub secrets: Vec<ChangedSecret>,
    #[serde(skip)]
    pub extras: ChangeExtras,
}
stored!(ChangeRecord, "a change record", optional extras);

optional_fields! {
    ChangeExtras {
        /// Set if the author has proposed the change.
        1 => approvers: Vec<PrincipalName>, level 12;
    }
}

/// Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeCause {
    Write,
    Rotation,
    /// A rollout has dropped its candidates.
    Rollout,
    /// It reverts the change at this position.
    Undo(Position),
    /// The values come from the app that owns this store.
    Promotion(StoreId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedSecret {
    pub id: SecretId,
    /// `None` where the secret does not exist.
    pub before: Option<Served>,
    pub after: Option<Served>,
    /// The version in `after` began as a rollout's candidate.
    pub is_staged: bool,
    /// Kept for a deletion, because the secret's own record is destroyed later.
    pub deleted_name: Option<SecretName>,
}

/// What a secret gives its readers. During a rollout, the version is the candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    pub version: Version,
    pub scopes: SecretScopes,
}

/// How much history a store has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistorySizeRecord {
    pub changes: u32,
    pub bytes: u64,
    /// Older changes were dropped.
    pub is_cut: bool,
}
stored!(HistorySizeRecord, "the size of a store's history");
