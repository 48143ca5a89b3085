//! The root key wraps the KEK epochs. It is the one thing that a cluster cannot recover from its own backup.

use std::fmt;

use seams::Entropy;
use types::RootKeyId;

use crate::{
    KEY_BYTES, Kek, KekName, RootKey, SealError, Subject,
    cipher::{self, NONCE_BYTES, TAG_BYTES},
    error::check_format,
};

/// Holds a root key and wraps KEK epochs with it. A hardware device never releases the key, whereas a file provider
/// loads it into memory while the node unlocks.
///
/// Calls block, for milliseconds with a device. Keep them off the async threads.
pub trait RootProvider: Send + Sync {
    /// The id of this root key. Every wrapped KEK contains it.
    fn root_key_id(&self) -> RootKeyId;

    /// Wraps a KEK epoch, and binds it to its name and to the root key's id.
    fn wrap_kek(&self, entropy: &dyn Entropy, name: &KekName<'_>, kek: &Kek) -> Result<WrappedKek, SealError>;

    /// Unwraps a KEK epoch. The result is not verified yet: installing it in a ring compares it with the commitment.
    ///
    /// # Errors
    /// [`SealError::OtherRoot`] if another root key wrapped it, [`SealError::NotAuthentic`] if it was changed or
    /// belongs to another name.
    fn unwrap_kek(&self, name: &KekName<'_>, wrapped: &WrappedKek) -> Result<Kek, SealError>;
}

/// The length of a wrapped KEK in format 1.
pub const WRAPPED_KEK_BYTES: usize = SEALED_AT + KEY_BYTES + TAG_BYTES;

const FORMAT: u8 = 1;
const NONCE_AT: usize = 1 + 16;
const SEALED_AT: usize = NONCE_AT + NONCE_BYTES;

/// A KEK epoch that is wrapped under a root key.
///
/// ```text
/// offset  bytes  content
/// 0       1      format: 1 = AES-256-GCM under the root key
/// 1       16     root key id
/// 17      12     nonce, random
/// 29      32     ciphertext of the KEK
/// 61      16     authentication tag
/// ```
///
/// The associated data is format, cluster, key domain, KEK epoch and root key id. The root key encrypts directly,
/// without a derived key, so that a device can do the same without revealing it. It wraps few epochs, far fewer than
/// GCM's limit on random nonces.
#[derive(Clone, PartialEq, Eq)]
pub struct WrappedKek([u8; WRAPPED_KEK_BYTES]);

impl WrappedKek {
    /// Checks format and length. `name` appears only in errors.
    pub fn decode(name: &KekName<'_>, bytes: &[u8]) -> Result<Self, SealError> {
        let subject = || Subject::Kek(name.domain.clone(), name.epoch);
        check_format(&subject, bytes, FORMAT)?;
        bytes
            .try_into()
            .map(Self)
            .map_err(|_| SealError::Corrupt { subject: subject(), detail: "it has the wrong length" })
    }

    /// Returns the encoded bytes, in the layout documented on this type.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The id of the root key that can unwrap this KEK.
    pub fn root_key_id(&self) -> RootKeyId {
        let mut id = [0; 16];
        id.copy_from_slice(&self.0[1..NONCE_AT]);
        RootKeyId::from_bytes(id)
    }
}

impl fmt::Debug for WrappedKek {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WrappedKek(under root {})", self.root_key_id())
    }
}

impl RootKey {
    /// Wraps a KEK in the format of [`WrappedKek`]. Every provider that has its root key in memory uses this.
    pub fn wrap_kek(
        &self,
        entropy: &dyn Entropy,
        id: RootKeyId,
        name: &KekName<'_>,
        kek: &Kek,
    ) -> Result<WrappedKek, SealError> {
        let associated = name.root_wrap(FORMAT, id);
        let nonce = cipher::nonce(entropy);

        let mut wrapped = [0; WRAPPED_KEK_BYTES];
        wrapped[0] = FORMAT;
        wrapped[1..NONCE_AT].copy_from_slice(id.as_bytes());
        wrapped[NONCE_AT..SEALED_AT].copy_from_slice(&nonce);

        cipher::seal_into(
            &cipher::cipher(self.expose()),
            &nonce,
            associated.bytes()?,
            kek.expose(),
            &mut wrapped[SEALED_AT..],
        )?;
        Ok(WrappedKek(wrapped))
    }

    pub fn unwrap_kek(&self, id: RootKeyId, name: &KekName<'_>, wrapped: &WrappedKek) -> Result<Kek, SealError> {
        let subject = || Subject::Kek(name.domain.clone(), name.epoch);
        if wrapped.root_key_id() != id {
            return Err(SealError::OtherRoot { subject: subject(), wrapped_by: wrapped.root_key_id(), held: id });
        }

        let associated = name.root_wrap(FORMAT, id);
        let mut kek = Kek::zeroed();
        let (nonce, sealed) = wrapped.0[NONCE_AT..].split_at(NONCE_BYTES);
        cipher::open_into(&cipher::cipher(self.expose()), nonce, associated.bytes()?, sealed, kek.expose_mut())
            .ok_or_else(|| SealError::NotAuthentic { subject: subject() })?;
        Ok(kek)
    }
}
