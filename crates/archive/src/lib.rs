//! Archives: an archive is one sealed file with the complete state of a cluster. It is kept elsewhere, and a cluster can be restored from
//! it.
//!
//! [`Draft`] makes an archive of a state, and [`ArchiveReader`] reads one. [`check`] verifies an archive without a key, and [`open`] with
//! one. Control nodes make archives on request and by a schedule. The binary verifies and restores them offline.
//!
//! # The file
//! `*.cbsnap`. Numbers are big-endian, CRC means CRC32C.
//! ```text
//! beginning
//! 0      8    "CBARCHIV"
//! 8      4    format, 1
//! 12     4    length n of the header, at most 1 MiB
//! 16     4    CRC of bytes 0 to 15 (here in every later format too)
//! 20     n    header, below
//! 20+n   4    version of the signer set
//! 24+n   64   Ed25519 signature of the node that saved, over cluster, chain, position, chain hash, state root and the
//!             SHA-256 of bytes 0 to 19+n
//! 88+n   4    CRC of bytes 20 to 87+n
//!
//! header
//! 0      16   archive id, random
//! 16     16   cluster
//! 32     8    saved at, ms since 1970, by the clock of the node that saved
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
//! 156    32   SHA-256 over all records as they stand in the chunks
//! 188    8    node that saved
//! 196    1    length m of the software's name
//! 197    m    software
//! 197+m  2    count of envelopes of the archive's key, each: kind 1 (0 node, 1 recovery key), node 8, length 2, envelope
//!
//! chunk, at least one
//! 0      1    1, or 2 for the last one
//! 1      4    length of the sealed bytes
//! 5      n    sealed bytes (`seal::ArchiveSealer`), associated data: SHA-256 of bytes 0 to 19+n of the file
//! 5+n    4    CRC of bytes 0 to 4+n
//!             inside: records in rising order of their keys, each: key length 4, value length 4, key, value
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
//! 1. Values are already encrypted when they come here. Names, comments and hashes of tokens are encrypted here.
//! 2. A file gets its final name only when it is complete and durable.
//! 3. [`open`] returns only content that a control node has signed. It also needs proof that this node belongs to the wanted cluster
//!    ([`Origin`]): the hash of the first signer set, or the recovery key's signature over that set or over the generation. Only a caller
//!    who asks for no proof gets the content without it.
//!
//! **Failure**: an error names the damaged part and its place ([`ArchiveError::Damaged`]). A newer format is reported as such.

mod format;
mod read;
mod verify;
#[cfg(any(test, feature = "sim"))]
pub mod world;
mod write;

#[cfg(test)]
mod tests;

use std::io;

pub use format::Header;
pub use read::{ArchiveReader, Chunk};
pub use seal::Recipient;
use seal::SealError;
pub use verify::{CheckedArchive, Contents, KeyEpochs, OpenedArchive, Origin, check, key_epochs, open};
pub use write::{Draft, Identity, Sink};

/// The reason why an archive was not written, or must not be used.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("cannot {operation} the archive")]
    Io {
        operation: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("this is not a snapshot archive: it does not start with an archive header")]
    Other,
    #[error("the archive has format {got}, but this binary knows only up to {known}: use the newer Cinnabar that wrote it")]
    Newer { got: u32, known: u32 },
    #[error("the archive is damaged: {part}, at byte {offset}: {detail}; use another copy")]
    Damaged { part: String, offset: u64, detail: &'static str },
    #[error("this key opens none of the archive's {} envelopes ({}): give the recovery key, or a control node's envelope key", recipients.len(), list(recipients))]
    NotForThisKey { recipients: Vec<Recipient> },
    /// A chunk cannot be opened, or a key could not be sealed.
    #[error("the archive's content cannot be decrypted: it is damaged, or belongs to another key")]
    Seal(#[from] SealError),
    #[error("the archive does not contain a valid state: use another copy")]
    Load(#[from] state::LoadError),
    #[error("a record of the archive cannot be read")]
    Record(#[from] state::RecordError),
    #[error("the archive's {what} does not match its header: use another copy")]
    Differs { what: &'static str },
    /// The signature is wrong, or the chain of signer sets that leads to it.
    #[error("the archive is not signed by the cluster's control nodes")]
    Unsigned(#[source] Box<feed::Fault>),
    /// The recovery key has signed neither the archive's first signer set nor its generation.
    #[error(
        "nothing proves that the archive belongs to this recovery key's cluster, so it may be forged: use another copy, or give the hash of the signers with `--signers`"
    )]
    Origin(#[source] Box<feed::Fault>),
    #[error("this node is not in the signer set yet: save the snapshot from another control node")]
    NoSigner,
    /// The state is from before the first command.
    #[error("there is no cluster yet, so there is nothing to save")]
    Empty,
}

impl ArchiveError {
    /// Wraps an error of the file or the connection, for `map_err`.
    pub fn io(operation: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { operation, source }
    }
}

fn list(recipients: &[Recipient]) -> String {
    recipients.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
