//! Accounts, stores and secrets.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{
    AccountId, AccountName, Comment, DekId, PrincipalName, Revision, SecretName, SecretScopes, StoreId, StoreName,
    UnixMillis, Version, vault_path::KvVersion,
};

use super::VersionEntry;
use crate::{ValueSlot, format::stored, optional::optional_fields};

/// An account, stored under its id. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountRecord {
    /// Accounts that were created below feature level 12 may share a name.
    pub name: AccountName,
    /// Creation time, in log time.
    pub created: UnixMillis,
    /// The data key that new values of the key domain `global` must be sealed under; `None` before the first value.
    pub current_dek: Option<DekId>,
    /// The previous data key. It is still accepted from control nodes that have not seen the current key yet.
    pub previous_dek: Option<PreviousDek>,
}
stored!(AccountRecord, "an account record");

/// A replaced data key that is still accepted for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousDek {
    pub dek: DekId,
    /// The key expires at this log time.
    pub until: UnixMillis,
}

/// A store, stored under its id. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreRecord {
    pub account: AccountId,
    /// Unique in the account.
    pub name: StoreName,
    /// Creation time, in log time.
    pub created: UnixMillis,
    /// When the store itself was last changed, in log time. Changes of its secrets do not count.
    pub modified: UnixMillis,
    /// True while the store is being deleted. Readers treat it and everything in it as gone, and a background job
    /// removes it in steps.
    pub deleting: bool,
    #[serde(skip)]
    pub options: StoreOptions,
}
stored!(StoreRecord, "a store record", optional options);

optional_fields! {
    /// A store's options since feature level 11. Older ones have keyspaces of their own.
    StoreOptions {
        #[cfg(test)]
        255 => probe: u64, level 11;
    }
}

/// A secret, stored under its store and id. Propagated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRecord {
    pub account: AccountId,
    pub store: StoreId,
    /// The name, which is unique in the store and never changes.
    pub name: SecretName,
    /// The secret's own scopes, or a marker to inherit its store's.
    /// [`Propagated::scopes_of`](crate::Propagated::scopes_of) returns the effective scopes.
    pub scopes: SecretScopes,
    pub comment: Comment,
    /// Creation time, in log time.
    pub created: UnixMillis,
    /// When the secret was last changed, in log time. Resealing does not count.
    pub modified: UnixMillis,
    /// The current version and the candidate, sorted by number. A record without a
    /// [`version_count`](SecretExtras::version_count) lists all its versions here.
    /// [`Propagated::versions`](crate::Propagated::versions) works with both forms.
    #[serde(with = "crate::packed::versions")]
    pub inline_versions: Vec<VersionEntry>,
    /// The highest version number that was ever used, even if that version is gone.
    pub newest: Version,
    /// The version that lookups get.
    pub current: Version,
    /// The version that was current before. Revert goes back to it.
    pub previous: Option<Version>,
    /// The version that awaits promotion. Until it is promoted, edges serve it only during a rollout, as described by
    /// its [`StagedRecord`](super::StagedRecord).
    pub candidate: Option<Version>,
    /// True while the secret is being deleted. Readers treat it as gone.
    pub deleting: bool,
    #[serde(skip)]
    pub extras: SecretExtras,
}
stored!(SecretRecord, "a secret record", optional extras);

optional_fields! {
    SecretExtras {
        /// Absent if the secret has not changed since the cluster reached feature level 11.
        1 => changed: ChangeStamp, level 11;
        /// See [`SecretRecord::is_provisional`].
        2 => provisional: (), level 12;
        /// How many versions are kept. If this is set, each is stored in the [`ValueSlot`] of its number.
        3 => version_count: u32, level 12;
    }
}

/// Identifies the last change to a secret's versions or settings. Its [`Etag`](crate::Etag) is derived from this.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeStamp {
    pub revision: Revision,
    /// Tells changes apart even if a cluster reuses revisions, as it does after starting from an old disk image.
    pub time: UnixMillis,
}

impl SecretRecord {
    pub fn stamp(&self) -> ChangeStamp {
        self.extras.changed.unwrap_or_default()
    }

    /// Whether the secret exists only for the rollout of the write that created it. Its current version is then its
    /// candidate too. Only the edges in the stages have it, and it is deleted unless the rollout is promoted.
    pub const fn is_provisional(&self) -> bool {
        self.extras.provisional.is_some()
    }

    pub const fn has_separate_versions(&self) -> bool {
        self.extras.version_count.is_some()
    }

    pub fn count_versions(&self) -> usize {
        self.extras.version_count.map_or(self.inline_versions.len(), |count| count as usize)
    }

    /// Whether two records show the same secret, although only one of them may have separate versions.
    pub fn is_same_in_any_form(&self, other: &Self) -> bool {
        let separate = |record: &Self| {
            let mut copy = record.clone();
            copy.extras.version_count = Some(record.count_versions() as u32);
            copy.inline_versions
                .retain(|entry| [Some(record.current), record.candidate].contains(&Some(entry.version)));
            copy
        };
        self == other
            || (self.has_separate_versions() != other.has_separate_versions() && separate(self) == separate(other))
    }

    /// Finds the current version or the candidate. Use [`Propagated::version`](crate::Propagated::version) for any
    /// other.
    pub fn inline_entry(&self, version: Version) -> Option<&VersionEntry> {
        let index = self.inline_versions.binary_search_by_key(&version, |entry| entry.version).ok()?;
        self.inline_versions.get(index)
    }

    /// The current version; `None` only in a corrupt record.
    pub fn current_entry(&self) -> Option<&VersionEntry> {
        self.inline_entry(self.current)
    }

    pub const fn slot_of(&self, entry: &VersionEntry) -> ValueSlot {
        if self.has_separate_versions() { ValueSlot::Version(entry.version) } else { ValueSlot::Id(entry.value_id) }
    }
}

/// Version authors, run-length encoded as (first version, author), oldest first. Control only, since feature level 9.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorsRecord {
    pub runs: Vec<(Version, PrincipalName)>,
}
stored!(AuthorsRecord, "a record of authors");

impl AuthorsRecord {
    pub fn find_run(&self, version: Version) -> Option<&(Version, PrincipalName)> {
        self.runs.iter().rfind(|(first, _)| *first <= version)
    }
}

/// Marks a secret as a JSON object. Control only, since feature level 10.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JsonObjectRecord {
    /// The versions from before the mark that are not JSON objects. They cannot become current again.
    pub non_objects: BTreeSet<Version>,
}
stored!(JsonObjectRecord, "a JSON object mark");

/// The KV version of each Vault mount that was imported into an account. Propagated, since feature level 10.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VaultMountsRecord {
    pub mounts: BTreeMap<String, KvVersion>,
}
stored!(VaultMountsRecord, "a record of Vault mounts");
