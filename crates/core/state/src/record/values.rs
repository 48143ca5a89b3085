//! The versions of a secret, and their sealed values.
//!
//! Since feature level 12, each version is one record, so a write costs the same however many versions are kept:
//!
//! ```text
//! Secret { store, secret }          current 66, count 64, inline versions [66]
//! Value { secret, Version(3) }      sealed value | value id, created
//! ...
//! Value { secret, Version(66) }     sealed value | value id, created
//! ```
//!
//! In the older form, the secret's record lists every version, and each value is stored under its id. The copy of a
//! deleted secret always has that form. The ciphertext is bound to the value id and not to the key, so a value moves
//! between the two forms without a reseal.

use serde::{Deserialize, Serialize};
use types::{DekId, KeyDomain, SealedValue, SecretId, UnixMillis, ValueId, Version};

use crate::{
    FormatError, ValueSlot,
    format::{Stored, decode_optional, stored, strip_format},
    optional::optional_fields,
};

/// One version of a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionEntry {
    /// Assigned by `apply`, and never reused.
    pub version: Version,
    /// The id to which its sealed value is bound.
    pub value_id: ValueId,
    /// Creation time, in log time. Resealing does not change it.
    pub created: UnixMillis,
}

impl VersionEntry {
    /// The slots in which its value may be, with the likelier one first.
    pub(crate) const fn list_slots(&self) -> [ValueSlot; 2] {
        [ValueSlot::Version(self.version), ValueSlot::Id(self.value_id)]
    }

    /// The optional fields of its value's record in this slot.
    pub const fn extras_in(&self, slot: ValueSlot) -> ValueExtras {
        match slot {
            ValueSlot::Version(_) => {
                ValueExtras { details: Some(VersionDetails { value_id: self.value_id, created: self.created }) }
            }
            ValueSlot::Id(_) => ValueExtras { details: None },
        }
    }
}

/// A sealed value. Propagated. A reseal replaces it, but its plaintext never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueRecord {
    pub secret: SecretId,
    pub dek: DekId,
    pub domain: KeyDomain,
    #[serde(with = "crate::packed::sealed")]
    pub sealed: SealedValue,
    #[serde(skip)]
    pub extras: ValueExtras,
}
stored!(ValueRecord, "a value record", optional extras);

optional_fields! {
    ValueExtras {
        /// Set if the value is stored under its version's number.
        1 => details: VersionDetails, level 12;
    }
}

/// The parts of a [`VersionEntry`] that are not in the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionDetails {
    pub value_id: ValueId,
    pub created: UnixMillis,
}

impl ValueRecord {
    /// Returns where the sealed value is in a record's stored bytes.
    pub fn locate_sealed(stored: &[u8]) -> Result<std::ops::Range<usize>, FormatError> {
        let value = StoredValue::decode(stored)?;
        Ok(value.without_extras.len() - value.sealed.len()..value.without_extras.len())
    }
}

/// A [`ValueRecord`] that is read without copying the sealed value.
pub(crate) struct StoredValue<'a> {
    pub(crate) dek: DekId,
    pub(crate) sealed: &'a [u8],
    /// The stored bytes of the record as it would be under its id.
    pub(crate) without_extras: &'a [u8],
    pub(crate) details: Option<VersionDetails>,
}

#[derive(Deserialize)]
struct Layout<'a> {
    _secret: SecretId,
    dek: DekId,
    _domain: &'a [u8],
    sealed: &'a [u8],
}

impl<'a> StoredValue<'a> {
    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Self, FormatError> {
        let what = ValueRecord::WHAT;
        let corrupt = |detail| FormatError::Corrupt { what, bytes: bytes.len(), detail };

        let body = strip_format(what, ValueRecord::FORMAT, bytes)?;
        let (Layout { dek, sealed, .. }, rest) =
            postcard::take_from_bytes(body).map_err(|error| corrupt(error.to_string()))?;
        let mut extras = ValueExtras::default();
        decode_optional(Some(&mut extras), rest).map_err(corrupt)?;

        Ok(Self { dek, sealed, without_extras: &bytes[..bytes.len() - rest.len()], details: extras.details })
    }
}
