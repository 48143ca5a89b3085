//! Reads and changes the versions of a secret, in both forms that [`ValueRecord`] has. After a change, the caller writes
//! the secret's record.

use std::{iter, ops::Bound};

use types::{SecretId, Version};

use super::View;
use crate::{
    Content, Halt, Key, Prefix, ValueSlot,
    key::{self, RecordKey},
    optional::OptionalFields,
    propagated::{decode, decode_entry, decode_value},
    record::{SecretRecord, ValueRecord, VersionEntry},
};

const MISSING_VALUE: Halt = Halt::Broken { what: "a version refers to a missing value" };

impl View<'_> {
    /// Finds a retained version.
    pub(crate) fn version(
        &self,
        secret: SecretId,
        record: &SecretRecord,
        version: Version,
    ) -> Result<Option<VersionEntry>, Halt> {
        let inline = record.inline_entry(version);
        if inline.is_some() || !record.has_separate_versions() {
            return Ok(inline.copied());
        }

        let key = key::Value { secret, slot: ValueSlot::Version(version) }.encode();
        Ok(self.stored(&key).map(|bytes| decode_entry(&key, bytes)).transpose()?)
    }

    pub(crate) fn has_version(&self, secret: SecretId, record: &SecretRecord, version: Version) -> bool {
        record.inline_entry(version).is_some()
            || (record.has_separate_versions() && self.has(key::Value { secret, slot: ValueSlot::Version(version) }))
    }

    /// Lists the retained versions, oldest first.
    pub(crate) fn list_versions(&self, secret: SecretId, record: &SecretRecord) -> Result<Vec<VersionEntry>, Halt> {
        self.list_oldest_versions(secret, record, record.count_versions(), |_| true)
    }

    /// Lists the oldest `count` versions that are wanted, and reads no later ones.
    pub(crate) fn list_oldest_versions(
        &self,
        secret: SecretId,
        record: &SecretRecord,
        count: usize,
        is_wanted: impl Fn(Version) -> bool,
    ) -> Result<Vec<VersionEntry>, Halt> {
        if record.count_versions() == record.inline_versions.len() {
            return Ok(record
                .inline_versions
                .iter()
                .filter(|entry| is_wanted(entry.version))
                .take(count)
                .copied()
                .collect());
        }

        let prefix = Prefix::values(secret);
        let entries = self.scan_propagated(&prefix).map(|(key, bytes)| decode_entry(key, bytes));
        let wanted = entries.filter(|entry| !entry.as_ref().is_ok_and(|entry| !is_wanted(entry.version)));
        Ok(wanted.take(count).collect::<Result<_, _>>()?)
    }

    /// Lists the records under a prefix in key order, with this command's changes.
    pub(crate) fn scan_propagated<'v>(&'v self, prefix: &'v Prefix) -> impl Iterator<Item = (&'v Key, &'v [u8])> {
        let start = (Bound::Included(prefix.as_bytes()), Bound::Unbounded);
        let is_inside = |key: &Key| key.as_bytes().starts_with(prefix.as_bytes());
        let mut written = self.overlay.range::<[u8], _>(start).take_while(move |(key, _)| is_inside(key)).peekable();
        let mut stored = self.state.scan(prefix).peekable();

        let merged =
            iter::from_fn(move || match stored.next_if(|(key, _)| written.peek().is_none_or(|(next, _)| key < next)) {
                Some((key, content)) => Some((key, Some(content.as_bytes()))),
                None => {
                    let (key, write) = written.next()?;
                    stored.next_if(|(replaced, _)| *replaced == key);
                    Some((key, write.after()))
                }
            });
        merged.filter_map(|(key, bytes)| Some((key, bytes?)))
    }

    /// Returns the record with all its versions inline, as the copy of a deleted secret has them.
    pub(crate) fn inline_all_versions(&self, secret: SecretId, record: &SecretRecord) -> Result<SecretRecord, Halt> {
        let mut whole = record.clone();
        whole.inline_versions = self.list_versions(secret, record)?;
        whole.extras.version_count = None;
        Ok(whole)
    }

    /// Returns the bytes that a version's value would have under its id. So sizes do not depend on the form.
    pub(crate) fn stored_value(&self, secret: SecretId, entry: &VersionEntry) -> Result<Option<&[u8]>, Halt> {
        for slot in entry.list_slots() {
            let key = key::Value { secret, slot }.encode();
            if let Some(bytes) = self.stored(&key) {
                return Ok(Some(decode_value(&key, bytes)?.without_extras));
            }
        }
        Ok(None)
    }

    pub(crate) fn value(
        &self,
        secret: SecretId,
        record: &SecretRecord,
        entry: &VersionEntry,
    ) -> Result<ValueRecord, Halt> {
        let key = key::Value { secret, slot: record.slot_of(entry) }.encode();
        Ok(decode(&key, self.stored(&key).ok_or(MISSING_VALUE)?)?)
    }

    /// Stores a version's value in its slot. `from` has the value's record without optional fields.
    pub(crate) fn copy_value(&mut self, from: &Key, secret: SecretId, record: &SecretRecord, entry: &VersionEntry) {
        let slot = record.slot_of(entry);
        let key = key::Value { secret, slot }.encode();
        let bytes = self.stored(from).map(|bytes| entry.extras_in(slot).append_to(bytes.to_vec()));
        self.write(key.clone(), bytes.map(|bytes| Content::new(key, &bytes)));
    }

    /// Removes a retained version with its value.
    pub(crate) fn remove_version(&mut self, secret: SecretId, record: &mut SecretRecord, entry: &VersionEntry) {
        self.delete(key::Value { secret, slot: record.slot_of(entry) });
        record.inline_versions.retain(|other| other.version != entry.version);
        if let Some(count) = &mut record.extras.version_count {
            *count = count.saturating_sub(1);
        }
    }

    /// Leaves exactly the current version and the candidate in a record with separate versions.
    pub(crate) fn update_inline_versions(&self, secret: SecretId, record: &mut SecretRecord) -> Result<(), Halt> {
        if !record.has_separate_versions() {
            return Ok(());
        }

        let served = [Some(record.current), record.candidate];
        record.inline_versions.retain(|entry| served.contains(&Some(entry.version)));
        for version in served.into_iter().flatten() {
            if let Err(index) = record.inline_versions.binary_search_by_key(&version, |entry| entry.version)
                && let Some(entry) = self.version(secret, record, version)?
            {
                record.inline_versions.insert(index, entry);
            }
        }
        Ok(())
    }
}
