//! How much is stored, and how much may be. `apply/byte_limits.rs` enforces the limits.

use types::{AccountId, SealedValue, SecretId, StoreId, Version, sizes::VERSION_OVERHEAD_BYTES};

use super::State;
use crate::{
    Feature, Halt, Key, Keyspace, Prefix, Propagated, RecordError, key,
    limits::{
        ACCOUNT_BYTES_DEFAULT, ACCOUNT_BYTES_PER_SECRET, CLUSTER_BYTES_DEFAULT, RECORD_OVERHEAD_BYTES, VERSIONS_MAX,
    },
    propagated::decode_content,
    record::{JobKind, JobRecord, SecretRecord, StorageLimitsRecord, StoredValue},
};

/// The bytes that an account or the cluster holds, and its limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorageUse {
    pub bytes: u64,
    pub max: u64,
}

/// What a stored value counts towards its account's quota. A reseal never changes this.
pub(crate) fn measure_version(stored: &[u8]) -> Result<u64, Halt> {
    let value = StoredValue::decode(stored).map_err(|_| Halt::Broken { what: "a value record cannot be decoded" })?;
    let length = value.sealed.len().saturating_sub(SealedValue::HEADER_BYTES + SealedValue::TAG_BYTES);
    Ok(length as u64 + VERSION_OVERHEAD_BYTES)
}

/// What a propagated record counts towards the cluster's size.
pub(crate) fn measure_record(key: &Key, bytes: &[u8]) -> u64 {
    (key.as_bytes().len() + bytes.len()) as u64 + RECORD_OVERHEAD_BYTES
}

impl State {
    /// The size of an account's secrets, consumers and workers, and its quota. Only valid from feature level 10.
    pub fn account_use(&self, account: AccountId) -> Result<StorageUse, RecordError> {
        let bytes = self.read_control(key::AccountBytes { account })?.unwrap_or(0);
        let max = match self.storage_limits(account)?.bytes {
            Some(max) => max,
            None => ACCOUNT_BYTES_DEFAULT.max(u64::from(self.quota(account)?.secrets) * ACCOUNT_BYTES_PER_SECRET),
        };
        Ok(StorageUse { bytes, max })
    }

    /// The size of the records that every node holds, and the limit that applies from feature level 10.
    pub fn cluster_use(&self) -> Result<StorageUse, RecordError> {
        let bytes = self.propagated.bytes() + self.propagated.len() as u64 * RECORD_OVERHEAD_BYTES;
        let max = self.read_control(key::ClusterBytesMax)?.unwrap_or(CLUSTER_BYTES_DEFAULT);
        Ok(StorageUse { bytes, max })
    }

    /// The version limit of an account's new stores.
    pub fn default_version_limit(&self, account: AccountId) -> Result<u64, RecordError> {
        Ok(self.storage_limits(account)?.store_versions.unwrap_or(VERSIONS_MAX as u64))
    }

    fn storage_limits(&self, account: AccountId) -> Result<StorageLimitsRecord, RecordError> {
        let own = self.read_control(key::StorageLimits { account: Some(account) })?.unwrap_or_default();
        let all = self.read_control(key::StorageLimits { account: None })?.unwrap_or_default();
        Ok(StorageLimitsRecord {
            bytes: own.bytes.or(all.bytes),
            store_versions: own.store_versions.or(all.store_versions),
        })
    }

    /// Whether a background job is still evicting the versions above a store's lowered limit.
    pub fn is_trimming(&self, store: StoreId) -> Result<bool, RecordError> {
        for (key, content) in self.scan_control(&Prefix::keyspace(Keyspace::Job)) {
            let job: JobRecord = decode_content(key, content)?;
            if matches!(job.kind, JobKind::TrimVersions { store: trimmed, .. } if trimmed == store) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Propagated {
    /// How many versions a store keeps of each secret.
    pub fn version_limit(&self, store: StoreId) -> Result<u64, RecordError> {
        Ok(self.own_version_limit(store)?.unwrap_or(VERSIONS_MAX as u64))
    }

    /// Whether newer versions have evicted `version`. That is false for a version that is retained, was destroyed, or
    /// was written after the backup from which the cluster was restored.
    pub fn was_evicted(&self, secret: SecretId, record: &SecretRecord, version: Version) -> Result<bool, RecordError> {
        if version > record.newest || self.version(secret, record, version)?.is_some() {
            return Ok(false);
        }

        if self.settings()?.is_some_and(|settings| settings.supports(Feature::VersionLimits)) {
            return Ok(!self.destroyed_versions(secret)?.is_some_and(|destroyed| destroyed.contains(version)));
        }
        // Older levels do not record destroyed versions, but every store has the same limit.
        Ok(record.inline_versions.len() >= VERSIONS_MAX && version < record.inline_versions[0].version)
    }
}
