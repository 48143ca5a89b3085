//! An installed KEK epoch, with the keys that are derived from its KEK. Each has its own label.
//!
//! ```text
//! commitment       HKDF-SHA256(salt "cinnabar kek commitment", KEK, info = cluster, key domain, epoch),
//!                  32 bytes, public
//! wrapping key     HKDF-SHA256(salt "cinnabar dek wrap", KEK, info = the DEK's associated data): one per wrapped DEK
//! fingerprint key  HKDF-SHA256(salt "cinnabar fingerprint", KEK, info = cluster, key domain, epoch), for HMAC-SHA256
//! ```

use hmac::{Hmac, KeyInit};
use sha2::Sha256;
use subtle::ConstantTimeEq;
use types::Hash;

use crate::{Kek, KekName, SealError, cipher::Prk};

/// Computes a KEK's commitment: a 32-byte public hash that is stored in the signed state, so that nodes can verify a
/// KEK that they receive. It reveals nothing about the KEK. HMAC-SHA256 is collision resistant, so no other KEK,
/// cluster, domain or epoch gives the same bytes.
pub fn commitment(name: &KekName<'_>, kek: &Kek) -> Result<Hash, SealError> {
    let bytes = Prk::extract(b"cinnabar kek commitment", kek.expose()).expand(name.commitment_info().bytes()?)?;
    Ok(Hash::from_bytes(*bytes))
}

/// A KEK in the key ring, with the keys derived from it. They are wiped when the last reference is dropped.
pub(crate) struct Epoch {
    pub(crate) kek: Kek,
    pub(crate) wrapping: Prk,
    pub(crate) fingerprints: Hmac<Sha256>,
}

impl Epoch {
    /// Checks that the KEK matches the commitment, and then derives the other keys.
    pub(crate) fn from_committed_kek(name: &KekName<'_>, announced: &Hash, kek: Kek) -> Result<Self, SealError> {
        if !bool::from(commitment(name, &kek)?.as_bytes().ct_eq(announced.as_bytes())) {
            return Err(SealError::CommitmentMismatch { domain: name.domain.clone(), epoch: name.epoch });
        }

        let wrapping = Prk::extract(b"cinnabar dek wrap", kek.expose());
        let key = Prk::extract(b"cinnabar fingerprint", kek.expose()).expand(name.fingerprint_info().bytes()?)?;
        let fingerprints =
            Hmac::new_from_slice(&key[..]).map_err(|_| SealError::Defect { operation: "derive a fingerprint key" })?;
        Ok(Self { kek, wrapping, fingerprints })
    }
}
