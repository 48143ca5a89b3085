//! Seals and opens values. Each has its own key, which is derived from the account's DEK. [`SealedValue`] describes the
//! layout.
//!
//! ```text
//! key   HKDF-SHA256(salt "cinnabar value", DEK, info = associated data)
//! text  AES-256-GCM(key, random 96-bit nonce, associated data, plaintext)
//! ```
//!
//! Each key is used for only one value id, so GCM's limit on random nonces does not bound how many values a DEK may
//! seal. `state` counts them anyway.
//!
//! GCM is not key-committing. That is harmless here: the key is derived from the DEK and the whole context, and an
//! attacker who can write a record still cannot choose a DEK.

use aes_gcm::Aes256Gcm;
use seams::Entropy;
use types::{SealedValue, VALUE_BYTES_MAX, ValueId};
use zeroize::Zeroizing;

use crate::{
    Dek, Plaintext, SealError, Subject, ValueContext,
    cipher::{self, NONCE_BYTES, Prk, TAG_BYTES},
    keys::KEY_BYTES,
};

pub(crate) fn extract_prk(dek: &Dek) -> Prk {
    Prk::extract(b"cinnabar value", dek.expose())
}

/// Seals a value with an unwrapped DEK. For a wrapped DEK, use [`crate::KeyRing::seal_value`].
///
/// # Errors
/// [`SealError::TooLong`] above 65,536 bytes.
pub fn seal_value(
    entropy: &dyn Entropy,
    dek: &Dek,
    context: &ValueContext<'_>,
    plaintext: &[u8],
) -> Result<SealedValue, SealError> {
    seal_with(entropy, &extract_prk(dek), context, plaintext)
}

/// Opens a value with an unwrapped DEK. For a wrapped DEK, use [`crate::KeyRing::open_value`].
///
/// # Errors
/// [`SealError::NotAuthentic`] if the context, the bytes or the DEK differ from those at sealing.
pub fn open_value(dek: &Dek, context: &ValueContext<'_>, sealed: &SealedValue) -> Result<Plaintext, SealError> {
    open_with(&extract_prk(dek), context, sealed)
}

pub(crate) fn seal_with(
    entropy: &dyn Entropy,
    prk: &Prk,
    context: &ValueContext<'_>,
    plaintext: &[u8],
) -> Result<SealedValue, SealError> {
    if plaintext.len() > VALUE_BYTES_MAX {
        return Err(SealError::TooLong { got: plaintext.len(), max: VALUE_BYTES_MAX });
    }

    let associated = context.associated_data(SealedValue::FORMAT);
    let associated = associated.bytes()?;

    // Write the header: format and nonce.
    let nonce = cipher::nonce(entropy);
    let mut bytes = vec![0; SealedValue::HEADER_BYTES + plaintext.len() + TAG_BYTES];
    bytes[0] = SealedValue::FORMAT;
    bytes[1..1 + NONCE_BYTES].copy_from_slice(&nonce);

    // Derive the value's own key from its context, and encrypt.
    let body = &mut bytes[SealedValue::HEADER_BYTES..];
    cipher::seal_into(&prk.cipher(associated)?, &nonce, associated, plaintext, body)?;

    SealedValue::from_bytes(bytes).map_err(|_| SealError::Defect { operation: "encode an encrypted value" })
}

pub(crate) fn open_with(prk: &Prk, context: &ValueContext<'_>, sealed: &SealedValue) -> Result<Plaintext, SealError> {
    let associated = context.associated_data(SealedValue::FORMAT);
    let associated = associated.bytes()?;
    open(&prk.cipher(associated)?, associated, context.value_id, sealed.as_bytes())
}

fn open(cipher: &Aes256Gcm, associated: &[u8], id: ValueId, sealed: &[u8]) -> Result<Plaintext, SealError> {
    let mut plaintext = Plaintext::zeroed(sealed.len().saturating_sub(SealedValue::HEADER_BYTES + TAG_BYTES));
    open_into(cipher, associated, id, sealed, plaintext.expose_mut())?;
    Ok(plaintext)
}

fn open_into(
    cipher: &Aes256Gcm,
    associated: &[u8],
    id: ValueId,
    sealed: &[u8],
    out: &mut [u8],
) -> Result<(), SealError> {
    let opened = match sealed.split_at_checked(SealedValue::HEADER_BYTES) {
        Some(([SealedValue::FORMAT, nonce @ ..], body)) => cipher::open_into(cipher, nonce, associated, body, out),
        _ => None,
    };
    opened.ok_or(SealError::NotAuthentic { subject: Subject::Value(id) })
}

/// The derived key of one value, so that opening it needs no unwrapping or derivation. It is wiped on drop.
pub struct ValueKey {
    key: Zeroizing<[u8; KEY_BYTES]>,
    associated: Box<[u8]>,
    id: ValueId,
}

/// The round keys of a [`ValueKey`]. They take a kilobyte, and computing them takes longer than opening a short value.
/// They are wiped on drop.
pub struct ExpandedKey(Aes256Gcm);

impl ValueKey {
    pub(crate) fn derive(prk: &Prk, context: &ValueContext<'_>) -> Result<Self, SealError> {
        let associated = context.associated_data(SealedValue::FORMAT);
        let associated = associated.bytes()?;
        Ok(Self { key: prk.expand(associated)?, associated: associated.into(), id: context.value_id })
    }

    pub const fn value_id(&self) -> ValueId {
        self.id
    }

    pub fn expand(&self) -> ExpandedKey {
        ExpandedKey(cipher::cipher(&self.key))
    }

    /// Opens the bytes of a [`SealedValue`] into `out`, which must have the length of the plaintext. After an error,
    /// `out` contains no plaintext.
    ///
    /// # Errors
    /// [`SealError::NotAuthentic`] if the value was changed or moved.
    pub fn open_into(&self, expanded: &ExpandedKey, sealed: &[u8], out: &mut [u8]) -> Result<(), SealError> {
        open_into(&expanded.0, &self.associated, self.id, sealed, out)
    }

    /// Like [`ValueKey::open_into`], but allocates the plaintext.
    pub fn open(&self, expanded: &ExpandedKey, sealed: &[u8]) -> Result<Plaintext, SealError> {
        open(&expanded.0, &self.associated, self.id, sealed)
    }
}
