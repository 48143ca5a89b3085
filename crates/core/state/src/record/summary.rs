//! Reads a secret's record without decoding its list of versions.

use serde::Deserialize;
use types::{AccountId, Comment, SecretName, SecretScopes, StoreId, UnixMillis, Version};

use super::SecretRecord;
use crate::{
    FormatError,
    format::{Stored, strip_format},
    packed,
};

/// The fields of a [`SecretRecord`] that rules and lists need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretSummary {
    pub account: AccountId,
    pub store: StoreId,
    pub name: SecretName,
    pub scopes: SecretScopes,
    pub comment: Comment,
    pub modified: UnixMillis,
    pub newest: Version,
    pub current: Version,
    pub previous: Option<Version>,
    pub candidate: Option<Version>,
    pub deleting: bool,
    /// The tag of the current value.
    pub tag: u64,
}

/// The stored form of a [`SecretRecord`], up to its optional fields.
#[derive(Deserialize)]
struct Layout<'a> {
    account: AccountId,
    store: StoreId,
    name: SecretName,
    scopes: SecretScopes,
    comment: Comment,
    _created: UnixMillis,
    modified: UnixMillis,
    versions: &'a [u8],
    newest: Version,
    current: Version,
    previous: Option<Version>,
    candidate: Option<Version>,
    deleting: bool,
}

impl SecretSummary {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        let what = SecretRecord::WHAT;
        let corrupt = |error: crate::optional::DecodeError| FormatError::Corrupt {
            what,
            bytes: bytes.len(),
            detail: error.to_string(),
        };
        let stored: Layout<'_> =
            postcard::from_bytes(strip_format(what, SecretRecord::FORMAT, bytes)?).map_err(corrupt)?;

        let tag = packed::versions::find(stored.versions, stored.current).map_or(0, |entry| entry.value_id.tag());
        let Layout {
            account,
            store,
            name,
            scopes,
            comment,
            modified,
            newest,
            current,
            previous,
            candidate,
            deleting,
            ..
        } = stored;
        Ok(Self {
            account,
            store,
            name,
            scopes,
            comment,
            modified,
            newest,
            current,
            previous,
            candidate,
            deleting,
            tag,
        })
    }
}

impl From<SecretRecord> for SecretSummary {
    fn from(record: SecretRecord) -> Self {
        let tag = record.current_entry().map_or(0, |entry| entry.value_id.tag());
        let SecretRecord {
            account,
            store,
            name,
            scopes,
            comment,
            modified,
            newest,
            current,
            previous,
            candidate,
            deleting,
            ..
        } = record;
        Self { account, store, name, scopes, comment, modified, newest, current, previous, candidate, deleting, tag }
    }
}

#[cfg(test)]
mod tests {
    use types::{ScopeSet, ValueId};

    use super::*;
    use crate::record::{ChangeStamp, SecretExtras, VersionEntry};

    #[test]
    fn summary_has_the_fields_of_the_whole_record() {
        let entry = |number: u8| VersionEntry {
            version: Version::new(number.into()),
            value_id: ValueId::from_bytes([number; 16]),
            created: UnixMillis::new(1),
        };
        let record = SecretRecord {
            account: AccountId::from_bytes([1; 16]),
            store: StoreId::from_bytes([2; 16]),
            name: "DB".parse().unwrap(),
            scopes: SecretScopes::Own(ScopeSet::WORKERS),
            comment: Comment::new("a comment").unwrap(),
            created: UnixMillis::new(3),
            modified: UnixMillis::new(4),
            inline_versions: (1..=80).map(entry).collect(),
            newest: Version::new(81),
            current: Version::new(70),
            previous: Some(Version::new(5)),
            candidate: Some(Version::new(80)),
            deleting: true,
            extras: SecretExtras { changed: Some(ChangeStamp::default()), ..SecretExtras::default() },
        };

        let stored = record.encode();
        assert_eq!(SecretSummary::decode(&stored), Ok(record.into()));
        assert!(SecretSummary::decode(&stored[..100]).is_err());
    }
}
