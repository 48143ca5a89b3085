//! The secrets that went into a value, such as the password in a URL. Control only, since feature level 11.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{SecretId, StoreId, Version};

use crate::format::stored;

/// One version of a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VersionRef {
    pub store: StoreId,
    pub secret: SecretId,
    pub version: Version,
}

/// What each version of a secret was built from, directly or not. Stored under the secret's store and id. It may still
/// list versions that are gone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngredientsRecord {
    pub versions: BTreeMap<Version, BTreeSet<VersionRef>>,
}
stored!(IngredientsRecord, "a record of ingredients");

impl IngredientsRecord {
    pub fn list_for(&self, version: Version) -> impl Iterator<Item = VersionRef> {
        self.versions.get(&version).into_iter().flatten().copied()
    }
}
