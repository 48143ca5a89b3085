//! Owns a node's private keys, on the disk and in memory, so that a stolen disk opens nothing.
//!
//! With a `[[keeper]]` in the configuration, the keys are in `identity/keys.locked`, encrypted with a random lock key. Each slot of that
//! file has the lock key, wrapped by one keeper: an HSM, a program that asks a TPM or a KMS, or a key from outside the disk. Any slot opens
//! the file. Control nodes add a slot for the recovery key. Without a keeper, each key lies in a file of its own, in the clear.
//!
//! ```text
//! keeper  wraps  lock key  encrypts  node.key, envelope.key, signing.key, founding
//! ```
//!
//! [`KeyStore`] says where the keys are, and opens them. The result is [`NodeKeys`], from which all other code gets them.
//!
//! **Invariants**
//! 1. With a keeper, no private key is written in the clear, except by [`KeyStore::unlock`].
//! 2. A file is written only if every configured keeper has wrapped its lock key and has unwrapped it again.
//! 3. A key's file is removed only when the key is durable in its other form. So a crash at any step loses no key.
//! 4. Keys are never made here. A key that is missing is an error, unless the caller brings [new ones](KeyStore::with_new_keys).
//! 5. Credentials that a keeper has refused are not tried again by this process, because tokens lock after a few attempts.
//!
//! **Concurrency**: the caller holds the lock of the data folder for everything that writes. Any future may be dropped at any point, which
//! kills the keeper's program. Files have a few kilobytes, and are read and written on the calling thread.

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

pub use command::EXIT_REFUSED;
pub use error::{CallError, KeeperError};
pub use files::KeyFiles;
pub use format::{Context, Locked, LockedFile};
pub use keys::{KeyName, PrivateKeys};
pub use node::{KeeperReport, NodeKeys, Report};
pub use store::{KeyStore, Trial};
