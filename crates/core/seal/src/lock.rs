//! Encryption for the locked file, which holds a node's private keys. The `keeper` crate defines the file layout.
//!
//! A random [`LockKey`] encrypts the content, and is itself wrapped once per unlock method. This module implements two
//! methods: a secret read from a file, and the recovery key. Everything is bound to the locked file's random id.
//!
//! ```text
//! offset  bytes  content, for the file's content and for a lock key under a secret
//! 0       1      format: 1
//! 1       12     random nonce
//! 13      n      AES-256-GCM ciphertext, with a key from HKDF-SHA256 (salt: the label, info: the file's id)
//! 13 + n  16     authentication tag
//! ```
//!
//! When the lock key is wrapped for the recovery key, the result has the layout of
//! [`seal_envelope`](crate::seal_envelope).

use seams::Entropy;

use crate::{
    LockKey, NodePublicKey, Plaintext, RecoveryKey, SealError, Subject,
    cipher::{self, NONCE_BYTES, Prk, TAG_BYTES},
    context::Labelled,
    envelope,
    error::check_format,
};

const FORMAT: u8 = 1;
const SEALED_AT: usize = 1 + NONCE_BYTES;
const CONTENT: &[u8] = b"cinnabar locked keys";
const UNDER_SECRET: &[u8] = b"cinnabar lock key wrap";

impl LockKey {
    /// Encrypts the content of the locked file that has this id.
    pub fn seal_content(&self, entropy: &dyn Entropy, file: [u8; 16], content: &[u8]) -> Result<Vec<u8>, SealError> {
        seal(entropy, &Prk::extract(CONTENT, self.expose()), file, content)
    }

    /// Opens the result of [`LockKey::seal_content`].
    pub fn open_content(&self, file: [u8; 16], sealed: &[u8]) -> Result<Plaintext, SealError> {
        open_plaintext(&Prk::extract(CONTENT, self.expose()), file, sealed)
    }

    /// Wraps this key under a random secret of any length. Do not use a password: there is no key stretching.
    pub fn wrap(&self, entropy: &dyn Entropy, file: [u8; 16], secret: &[u8]) -> Result<Vec<u8>, SealError> {
        seal(entropy, &Prk::extract(UNDER_SECRET, secret), file, self.expose())
    }

    /// Opens the result of [`LockKey::wrap`].
    pub fn unwrap(file: [u8; 16], secret: &[u8], wrapped: &[u8]) -> Result<Self, SealError> {
        let mut key = Self::zeroed();
        open(&Subject::LockKey, &Prk::extract(UNDER_SECRET, secret), file, wrapped, key.expose_mut())?;
        Ok(key)
    }

    /// Seals this key to `to`, the public part of the recovery key.
    pub fn seal_for_recovery(
        &self,
        entropy: &dyn Entropy,
        file: [u8; 16],
        to: &NodePublicKey,
    ) -> Result<Vec<u8>, SealError> {
        envelope::seal_bytes(entropy, &recovery_info(file), to, self.expose())
    }

    /// Opens the result of [`LockKey::seal_for_recovery`].
    pub fn recover(file: [u8; 16], with: &RecoveryKey, sealed: &[u8]) -> Result<Self, SealError> {
        let mut key = Self::zeroed();
        envelope::open_bytes(&|| Subject::LockKey, &recovery_info(file), with.opening(), sealed, key.expose_mut())?;
        Ok(key)
    }
}

/// Builds the HPKE `info`, which binds an envelope to its format and the locked file's id.
fn recovery_info(file: [u8; 16]) -> Labelled {
    let mut labelled = Labelled::new("cinnabar lock key");
    labelled.field(&[FORMAT]).field(&file);
    labelled
}

pub(crate) fn seal(entropy: &dyn Entropy, key: &Prk, file: [u8; 16], plain: &[u8]) -> Result<Vec<u8>, SealError> {
    let nonce = cipher::nonce(entropy);
    let mut sealed = vec![FORMAT; SEALED_AT + plain.len() + TAG_BYTES];
    sealed[1..SEALED_AT].copy_from_slice(&nonce);
    cipher::seal_into(&key.cipher(&file)?, &nonce, &[FORMAT], plain, &mut sealed[SEALED_AT..])?;
    Ok(sealed)
}

pub(crate) fn open_plaintext(key: &Prk, file: [u8; 16], sealed: &[u8]) -> Result<Plaintext, SealError> {
    let mut content = Plaintext::zeroed(sealed.len().saturating_sub(SEALED_AT + TAG_BYTES));
    open(&Subject::LockedKeys, key, file, sealed, content.expose_mut())?;
    Ok(content)
}

fn open(subject: &Subject, key: &Prk, file: [u8; 16], sealed: &[u8], out: &mut [u8]) -> Result<(), SealError> {
    check_format(&|| subject.clone(), sealed, FORMAT)?;
    let not_authentic = || SealError::NotAuthentic { subject: subject.clone() };
    let (nonce, text) = sealed[1..].split_at_checked(NONCE_BYTES).ok_or_else(not_authentic)?;
    cipher::open_into(&key.cipher(&file)?, nonce, &[FORMAT], text, out).ok_or_else(not_authentic)
}
