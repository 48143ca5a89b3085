//! Envelope encryption. The root key wraps KEK epochs, a KEK wraps data keys (DEKs), and each value is sealed under its own key, which is
//! derived from a DEK.
//!
//! ```text
//! root (RootProvider)  wraps  KEK epochs  wrap  DEKs (per account)  derive  a key per value, which seals it
//! ```
//!
//! A process keeps its unlocked epochs in one [`KeyRing`]. A control node unwraps an epoch with a [`RootProvider`]. An edge opens an HPKE
//! envelope with its [`NodeKeyPair`]. Either way, the ring accepts the epoch only if it matches the commitment in the signed chain. The
//! ring unwraps DEKs, caches a limited number of them, and seals and opens values.
//!
//! This crate also has the secrets that people, services and nodes present: [`OperatorToken`], [`ConsumerToken`] and [`JoinToken`].
//! Operators keep a [`RecoveryKey`] offline, in case every control node is lost.
//!
//! **Invariants**
//! 1. Everything that is sealed or wrapped is bound to its whole context ([`ValueContext`], [`KekName`], [`DekName`]). If any field or byte
//!    changes, it does not open.
//! 2. The context of a value does not include the KEK epoch. So rotating a KEK rewraps DEKs, but touches no value.
//! 3. Keys, plaintexts and tokens own their bytes and are wiped on drop. They do not implement Debug, Display, Clone or Serialize.
//! 4. No error contains any byte of them.
//! 5. Every format begins with its number. A newer format is refused by an error that says so. Fixtures in `tests` hold the formats fixed.
//!
//! **Concurrency**: all calls are synchronous, and threads may share a [`KeyRing`]. Opening a small value takes about a microsecond, and
//! opening an envelope about a hundred. Keep envelopes off the async threads.
//!
//! `state` decides which epoch is active, and counts the uses of a DEK. The crate `keeper` protects a node's own keys with a [`LockKey`].

mod archive;
mod authority;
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

pub use archive::{ARCHIVE_CHUNK_EXTRA_BYTES, ArchiveOpener, ArchiveSealer, open_archive_key, seal_archive_key};
pub use authority::{open_authority, seal_authority};
pub use context::{DekName, KekName, Recipient, ValueContext};
pub use deks::{DekWrap, WRAPPED_DEK_BYTES, WrappedDek};
pub use envelope::{ENVELOPE_BYTES, NODE_KEY_FILE_BYTES, NODE_PUBLIC_KEY_BYTES, NodeKeyPair, NodePublicKey, open_envelope, seal_envelope};
pub use error::{SealError, Subject};
pub use file_root::FileRoot;
pub use keks::commitment;
pub use keys::{ArchiveKey, Dek, KEY_BYTES, Kek, LockKey, Plaintext, RootKey};
pub use recovery::{RecoveryKey, RecoveryPublicKey};
pub use ring::{KeyRing, MintedDek, UNKEYED, fingerprint_epoch, unkeyed_fingerprint};
pub use root::{RootProvider, WRAPPED_KEK_BYTES, WrappedKek};
pub use token::{ConsumerToken, JoinToken, OperatorToken, SessionToken, SignInCode, TokenText};
pub use value::{ReadyValue, open_value, seal_value};

#[cfg(test)]
mod hex {
    /// Decodes hex digits as the standards print them.
    pub(crate) fn bytes(digits: &str) -> Vec<u8> {
        let digit = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
        (0..digits.len()).step_by(2).map(digit).collect()
    }
}
