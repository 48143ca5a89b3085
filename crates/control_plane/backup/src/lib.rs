//! The backup file format. A backup is a single encrypted file containing a cluster's complete state, stored outside
//! the cluster for disaster recovery.
//!
//! [`Draft`] writes a backup, and [`BackupReader`] reads one. [`check`] verifies a backup without a key, and [`open`]
//! with one. Control nodes create backups on request and on a schedule. Verification and restore run offline.
//!
//! # File format
//! `*.cbsnap`. Numbers are big-endian, CRC means CRC32C.
//! ```text
//! preamble
//! 0      8    "CBARCHIV"
//! 8      4    format, 1
//! 12     4    length n of the header, at most 1 MiB
//! 16     4    CRC of bytes 0 to 15 (same offset in all future formats)
//! 20     n    header, below
//! 20+n   4    version of the signer set
//! 24+n   64   Ed25519 signature of the saving node, over cluster, chain, position, chain hash, state root and the
//!             SHA-256 of bytes 0 to 19+n
//! 88+n   4    CRC of bytes 20 to 87+n
//!
//! header
//! 0      16   backup id, random
//! 16     16   cluster
//! 32     8    saved at, ms since 1970, by the saving node's clock
//! 40     4    chain
//! 44     4    generation
//! 48     8    revision
//! 56     32   chain hash
//! 88     32   state root
//! 120    8    last applied entry of the log
//! 128    8    log time, ms
//! 136    4    feature level
//! 140    8    count of records
//! 148    8    bytes of their keys and values
//! 156    32   SHA-256 over all records as stored in the chunks
//! 188    8    saving node
//! 196    1    length m of the software's name
//! 197    m    software
//! 197+m  2    count of wrapped backup keys, each: kind 1 (0 node, 1 recovery key), node 8, length 2, wrapped key
//!
//! chunk, at least one
//! 0      1    1, or 2 for the last one
//! 1      4    length of the ciphertext
//! 5      n    ciphertext (`seal::BackupSealer`), associated data: SHA-256 of bytes 0 to 19+n of the file
//! 5+n    4    CRC of bytes 0 to 4+n
//!             plaintext: records in ascending key order, each: key length 4, value length 4, key, value
//!             from feature level 12, the Workers' scripts follow (`pieces.rs`)
//!
//! footer
//! 0      1    3
//! 1      4    count of chunks
//! 5      8    count of records
//! 13     8    length of the file before the footer
//! 21     32   SHA-256 of all bytes of the file before this field
//! ```
//!
//! **Invariants**
//! 1. Secret values are already encrypted when they reach this crate. The backup's own encryption also hides names,
//!    comments and token hashes.
//! 2. A file gets its final name only when it is complete and durable.
//! 3. [`open`] returns only content signed by a control node. Unless the caller opts out, it also requires proof that
//!    the node belongs to the expected cluster ([`Origin`]): the hash of the first signer set, or the recovery key's
//!    signature over that set or the generation.
//!
//! **Failure**: [`BackupError::Corrupt`] identifies the corrupt section and its offset. A newer format is a separate
//! error.

mod audit;
mod excerpt;
pub mod fixture;
mod format;
mod log;
mod pieces;
mod read;
mod verify;
mod write;

#[cfg(test)]
mod tests;

use std::io;

pub use audit::{UnprovenAudit, open_audit};
pub use excerpt::open_excerpt;
pub use format::Header;
pub use log::{LogRun, Replayed, replay_log};
pub use read::{BackupReader, Chunk};
pub use seal::Recipient;
use seal::SealError;
pub use verify::{
    CheckedBackup, Contents, KeyEpochs, OpenedBackup, Origin, check, key_epochs, open, open_from_any, open_with,
    unwrap_backup_key,
};
pub use write::{Draft, Identity, Sign, Sink};

/// An error from writing, reading or verifying a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot {operation} the backup")]
    Io {
        operation: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("not a Cinnabar backup: the file does not start with a backup header")]
    Other,
    #[error(
        "the backup has format {got}, but this binary supports only up to {known}: use the newer Cinnabar version \
         that wrote it"
    )]
    Newer { got: u32, known: u32 },
    #[error("the backup is corrupt: {part}, at byte {offset}: {detail}; use another copy")]
    Corrupt { part: String, offset: u64, detail: &'static str },
    #[error("this key matches none of the backup's {} recipients ({}): use the recovery key or a control \
        node's envelope key", recipients.len(), list(recipients))]
    NotForThisKey { recipients: Vec<Recipient> },
    /// Decrypting a chunk or wrapping the backup's key failed.
    #[error("cannot decrypt the backup: it is corrupt or was encrypted with a different key")]
    Seal(#[from] SealError),
    #[error("the backup does not contain a valid state: use another copy")]
    Load(#[from] state::LoadError),
    #[error("cannot read a record in the backup")]
    Record(#[from] state::RecordError),
    #[error("the backup's {what} does not match its header: use another copy")]
    Differs { what: &'static str },
    #[error("cannot apply the commands in the log file")]
    Replay(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The signature, or the chain of signer sets that leads to it, is invalid.
    #[error("the backup is not signed by the cluster's control nodes")]
    Unsigned(#[source] Box<feed::VerifyError>),
    /// The recovery key has signed neither the backup's first signer set nor its generation.
    #[error(
        "cannot verify that the backup belongs to this recovery key's cluster, so it may be forged: use another \
         copy, or pass the signers hash with `--signers`"
    )]
    Origin(#[source] Box<feed::VerifyError>),
    #[error("this node is not in the signer set yet: save the backup from another control node")]
    NoSigner,
    /// No command has been applied to the state yet.
    #[error("the cluster is not initialised yet, so there is nothing to back up")]
    Empty,
}

impl BackupError {
    /// Wraps a file or connection error, for `map_err`.
    pub fn io(operation: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { operation, source }
    }
}

fn list(recipients: &[Recipient]) -> String {
    recipients.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
