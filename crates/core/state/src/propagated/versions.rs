//! Reads the versions of a secret and their values, in both forms that [`ValueRecord`] has.

use std::ops::ControlFlow;

use bytes::Bytes;
use types::{SecretId, Version};

use super::{Propagated, RecordError, decode};
use crate::{
    FormatError, Key, Prefix, ReadError, ReadMode, TypedKey, ValueSlot,
    format::Stored,
    key::{self, RecordKey},
    record::{SecretRecord, StoredValue, ValueRecord, VersionDetails, VersionEntry},
};

pub(crate) fn decode_value<'a>(key: &Key, bytes: &'a [u8]) -> Result<StoredValue<'a>, RecordError> {
    StoredValue::decode(bytes).map_err(|source| RecordError::Format { key: key.clone(), source })
}

/// Decodes a value that is stored under its version's number.
pub(crate) fn decode_entry(key: &Key, bytes: &[u8]) -> Result<VersionEntry, RecordError> {
    match (key.decode(), decode_value(key, bytes)?.details) {
        (Ok(TypedKey::Value { slot: ValueSlot::Version(version), .. }), Some(VersionDetails { value_id, created })) => {
            Ok(VersionEntry { version, value_id, created })
        }
        _ => {
            let detail = "it does not say which version it is".to_owned();
            let source = FormatError::Corrupt { what: ValueRecord::WHAT, bytes: bytes.len(), detail };
            Err(RecordError::Format { key: key.clone(), source })
        }
    }
}

impl Propagated {
    /// Finds a retained version. The current version and the candidate need no read.
    pub fn version(
        &self,
        secret: SecretId,
        record: &SecretRecord,
        version: Version,
    ) -> Result<Option<VersionEntry>, RecordError> {
        let inline = record.inline_entry(version);
        if inline.is_some() || !record.has_separate_versions() {
            return Ok(inline.copied());
        }

        let key = key::Value { secret, slot: ValueSlot::Version(version) }.encode();
        self.read_bytes(&key)?.map(|bytes| decode_entry(&key, &bytes)).transpose()
    }

    /// Lists the retained versions, oldest first. On an edge, this reads all their values.
    pub fn versions(&self, secret: SecretId, record: &SecretRecord) -> Result<Vec<VersionEntry>, RecordError> {
        if record.count_versions() == record.inline_versions.len() {
            return Ok(record.inline_versions.clone());
        }

        let mut entries = Vec::with_capacity(record.count_versions());
        let _ = self.visit_records(&Prefix::values(secret), None, |key, bytes| {
            entries.push(decode_entry(key, bytes)?);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(entries)
    }

    /// The sealed value of a version. The entry may come from another state, such as a backup.
    pub fn value(&self, secret: SecretId, entry: &VersionEntry) -> Result<Option<ValueRecord>, RecordError> {
        find_value(secret, entry, |key| self.read_bytes(key))
    }

    /// Like [`Propagated::value`], but only if reading it needs no disk.
    pub fn value_if_cached(&self, secret: SecretId, entry: &VersionEntry) -> Result<Option<ValueRecord>, RecordError> {
        let Some(stack) = self.stack() else { return self.value(secret, entry) };
        find_value(secret, entry, |key| Ok(stack.get(key, ReadMode::CachedOnly).unwrap_or_default()))
    }
}

fn find_value(
    secret: SecretId,
    entry: &VersionEntry,
    read: impl Fn(&Key) -> Result<Option<Bytes>, ReadError>,
) -> Result<Option<ValueRecord>, RecordError> {
    for slot in entry.list_slots() {
        let key = key::Value { secret, slot }.encode();
        let Some(bytes) = read(&key)? else { continue };

        // After a restore, a number can belong to another value.
        let record: ValueRecord = decode(&key, &bytes)?;
        if record.extras.details.is_none_or(|details| details.value_id == entry.value_id) {
            return Ok(Some(record));
        }
    }
    Ok(None)
}
