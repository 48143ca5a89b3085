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

use crate::{
    Dek, Plaintext, SealError, Subject, ValueContext,
    cipher::{self, NONCE_BYTES, Prk, TAG_BYTES},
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
    open(&prk.cipher(associated)?, associated, context.value_id, sealed)
}

fn open(cipher: &Aes256Gcm, associated: &[u8], id: ValueId, sealed: &SealedValue) -> Result<Plaintext, SealError> {
    let mut plaintext = Plaintext::zeroed(sealed.plaintext_len());
    open_into(cipher, associated, id, sealed, plaintext.expose_mut())?;
    Ok(plaintext)
}

fn open_into(
    cipher: &Aes256Gcm,
    associated: &[u8],
    id: ValueId,
    sealed: &SealedValue,
    out: &mut [u8],
) -> Result<(), SealError> {
    cipher::open_into(cipher, sealed.nonce(), associated, sealed.ciphertext_and_tag(), out)
        .ok_or(SealError::NotAuthentic { subject: Subject::Value(id) })
}

/// A sealed value with its derived key, so that opening needs no unwrapping or derivation. The key is wiped on drop.
pub struct ReadyValue {
    cipher: Aes256Gcm,
    associated: Box<[u8]>,
    id: ValueId,
    sealed: SealedValue,
}

impl ReadyValue {
    pub(crate) fn new(prk: &Prk, context: &ValueContext<'_>, sealed: SealedValue) -> Result<Self, SealError> {
        let associated = context.associated_data(SealedValue::FORMAT);
        let associated = associated.bytes()?;
        Ok(Self { cipher: prk.cipher(associated)?, associated: associated.into(), id: context.value_id, sealed })
    }

    /// # Errors
    /// [`SealError::NotAuthentic`] if the value was changed or moved.
    pub fn open(&self) -> Result<Plaintext, SealError> {
        open(&self.cipher, &self.associated, self.id, &self.sealed)
    }

    /// Opens the value into `out`, whose length must be [`ReadyValue::plaintext_len`]. After an error, `out` contains
    /// no plaintext.
    ///
    /// # Errors
    /// [`SealError::NotAuthentic`] if the value was changed or moved.
    pub fn open_into(&self, out: &mut [u8]) -> Result<(), SealError> {
        open_into(&self.cipher, &self.associated, self.id, &self.sealed, out)
    }

    pub fn plaintext_len(&self) -> usize {
        self.sealed.plaintext_len()
    }
}
