//! Envelope encryption. The root key wraps KEK epochs, a KEK wraps data keys (DEKs), and each value is encrypted with a
//! unique key derived from a DEK.
//!
//! ```text
//! root (RootProvider)  wraps  KEK epochs  wrap  DEKs (per account)  derive  a key per value, which encrypts it
//! ```
//!
//! A process keeps its unlocked epochs in one [`KeyRing`]. A control node unwraps an epoch with a [`RootProvider`]; an
//! edge decrypts an HPKE-wrapped KEK with its [`NodeKeyPair`]. Either way, the ring accepts the epoch only if it
//! matches the commitment in the signed chain. The ring unwraps DEKs into a bounded cache, and encrypts and decrypts
//! values.
//!
//! This crate also defines the credentials for users, services and nodes: [`OperatorToken`], [`ConsumerToken`] and
//! [`JoinToken`]. Operators keep a [`RecoveryKey`] offline in case every control node is lost.
//!
//! **Invariants**
//! 1. Every ciphertext is bound to its full context ([`ValueContext`], [`KekName`], [`DekName`]). Decryption fails if
//!    any field or byte changes.
//! 2. A value's context excludes the KEK epoch, so rotating a KEK rewraps DEKs without re-encrypting values.
//! 3. Keys, plaintexts and tokens own their bytes and are zeroed on drop. They do not implement Debug, Display, Clone
//!    or Serialize.
//! 4. Errors never contain any part of a key, plaintext or token.
//! 5. Every format begins with a version number, and newer versions are rejected with a specific error. Fixtures in
//!    `tests` pin the formats.
//!
//! **Concurrency**: all calls are synchronous, and threads may share a [`KeyRing`]. Decrypting a small value takes
//! about a microsecond. HPKE unwrapping takes about a hundred, so keep it off async threads.
//!
//! `state` selects the active epoch and counts DEK usage. The crate `keeper` protects a node's own keys with a
//! [`LockKey`].

mod authority;
mod backup;
mod cache;
mod cipher;
mod context;
mod deks;
mod envelope;
mod error;
mod file_root;
mod keks;
mod keys;
mod lock;
mod recovery;
mod ring;
mod root;
mod token;
mod value;

pub use authority::{open_authority, seal_authority};
pub use backup::{BACKUP_CHUNK_EXTRA_BYTES, BackupOpener, BackupSealer, open_backup_key, seal_backup_key};
pub use context::{DekName, KekName, Recipient, ValueContext};
pub use deks::{DekWrap, WRAPPED_DEK_BYTES, WrappedDek};
pub use envelope::{
    ENVELOPE_BYTES, NODE_KEY_FILE_BYTES, NODE_PUBLIC_KEY_BYTES, NodeKeyPair, NodePublicKey, open_envelope,
    seal_envelope,
};
pub use error::{SealError, Subject};
pub use file_root::FileRoot;
pub use keks::commitment;
pub use keys::{BackupKey, Dek, KEY_BYTES, Kek, LockKey, Plaintext, RootKey};
pub use recovery::{RecoveryKey, RecoveryPublicKey};
pub use ring::{KeyRing, MintedDek, UNKEYED, fingerprint_epoch, unkeyed_fingerprint};
pub use root::{RootProvider, WRAPPED_KEK_BYTES, WrappedKek};
pub use token::{ConsumerToken, JoinToken, OperatorToken, SessionToken, SignInCode, TokenText};
pub use value::{ExpandedKey, ValueKey, open_value, seal_value};

#[cfg(test)]
mod hex {
    /// Decodes hex digits as the standards print them.
    pub(crate) fn bytes(digits: &str) -> Vec<u8> {
        let digit = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
        (0..digits.len()).step_by(2).map(digit).collect()
    }
}
