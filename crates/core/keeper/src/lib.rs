//! Auto-unseal. Manages a node's private keys on disk and in memory, so that a stolen disk reveals no secrets.
//!
//! With a `[[keeper]]` configured, the keys are stored in `identity/keys.locked`, encrypted with a random lock key.
//! Each slot in that file contains the lock key wrapped by one keeper: an HSM, a program that calls a TPM or KMS, or a
//! key stored outside the data disk. Any slot can decrypt the file. Control nodes add a slot for the recovery key.
//! Without a keeper, each key is stored unencrypted in a separate file.
//!
//! ```text
//! keeper  wraps  lock key  encrypts  node.key, envelope.key, signing.key, founding
//! ```
//!
//! Re-encrypting the file generates a new lock key. The recovery key's slot cannot be tested, because that key is
//! offline. `cluster init` and restore create that slot immediately. Other control nodes add it after replaying the
//! log.
//!
//! [`KeyStore`] locates and decrypts the keys. All other code accesses them through the resulting [`NodeKeys`].
//!
//! **Invariants**
//! 1. With a keeper, only [`KeyStore::unlock`] writes private keys unencrypted.
//! 2. The file is written only after every configured keeper has successfully wrapped and unwrapped its lock key.
//! 3. A key file is removed only once the key is durable in its other form, so a crash never loses a key.
//! 4. This crate never generates node keys. A missing key is an error, unless the caller supplies [new
//!    ones](KeyStore::with_new_keys).
//! 5. A process never retries credentials that a keeper has rejected, because HSM tokens lock after a few attempts.
//!
//! **Concurrency**: the caller must hold the data directory lock for all writes. Futures may be dropped at any point,
//! which kills the keeper's program. Files are only a few kilobytes, and are read and written on the calling thread.

mod command;
mod error;
mod file;
mod files;
mod format;
mod keepers;
mod keys;
mod kind;
mod node;
pub mod pkcs11;
mod store;

pub use command::EXIT_REJECTED;
pub use error::{CallError, KeeperError};
pub use file::ENCRYPTED_CREDENTIAL;
pub use files::KeyFiles;
pub use format::{Context, Locked, LockedFile};
pub use keys::{KeyName, PrivateKeys};
pub use node::{KeeperReport, NodeKeys, Report};
pub use store::{KeeperTestResult, KeyStore};
