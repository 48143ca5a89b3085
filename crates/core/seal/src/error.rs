//! Error types. An error identifies its subject only by ids that are safe to log.

use std::{fmt, io, path::PathBuf};

use types::{DekId, KekEpoch, KeyDomain, RootKeyId, ValueId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    Value(ValueId),
    Dek(DekId),
    Kek(KeyDomain, KekEpoch),
    /// The envelope with a KEK epoch, for a node or the recovery key.
    Envelope(KeyDomain, KekEpoch),
    /// The envelope with the key of the cluster's certificate authority.
    AuthorityKey,
    NodeKeyFile,
    NodePublicKey,
    RootFile,
    /// The envelope with a backup's key, for a node or the recovery key.
    BackupKey,
    BackupChunk(u32),
    LockedKeys,
    LockKey,
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Value(id) => write!(f, "value {id}"),
            Self::Dek(id) => write!(f, "wrapped data key {id}"),
            Self::Kek(domain, epoch) => write!(f, "wrapped KEK epoch {epoch} of key domain {domain}"),
            Self::Envelope(domain, epoch) => write!(f, "recipient's wrapped KEK epoch {epoch} of key domain {domain}"),
            Self::AuthorityKey => f.write_str("wrapped CA key"),
            Self::NodeKeyFile => f.write_str("node key file"),
            Self::NodePublicKey => f.write_str("node public key"),
            Self::RootFile => f.write_str("root key file"),
            Self::BackupKey => f.write_str("backup key"),
            Self::BackupChunk(number) => write!(f, "chunk {number} of the backup"),
            Self::LockedKeys => f.write_str("encrypted key file"),
            Self::LockKey => f.write_str("wrapped lock key"),
        }
    }
}

/// No message contains any byte of a key, a token or a plaintext.
#[derive(Debug, thiserror::Error)]
pub enum SealError {
    /// The key ring does not hold the KEK epoch. The process is locked, the envelope has not arrived, or the epoch was
    /// destroyed.
    #[error(
        "this node lacks key epoch {epoch} of key domain {domain}. Connect it to an unlocked control node to \
         receive the key; `cinnabar status` shows which are unlocked"
    )]
    KeyUnavailable {
        domain: KeyDomain,
        /// Epochs are counted separately in each key domain.
        epoch: KekEpoch,
    },
    /// The bytes were modified, or were sealed for a different context.
    #[error("{subject} cannot be decrypted: it was modified, moved, or encrypted with another key")]
    NotAuthentic { subject: Subject },
    /// The KEK does not match its epoch's commitment, which is a hash of the KEK in the signed state.
    #[error(
        "rejected the key for KEK epoch {epoch} of key domain {domain}: it does not match the commitment in the chain"
    )]
    CommitmentMismatch {
        domain: KeyDomain,
        /// Epochs are counted separately in each key domain.
        epoch: KekEpoch,
    },
    #[error("KEK epoch limit reached ({max}); destroy retired epochs before adding one")]
    TooManyEpochs { max: usize },
    #[error("the value has {got} bytes, but at most {max} are allowed")]
    TooLong {
        got: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// A newer version of Cinnabar wrote the bytes.
    #[error(
        "{subject} has format {got}, but this version reads only formats up to {newest}. Run the newer Cinnabar \
         version that wrote it"
    )]
    NewerFormat {
        subject: Subject,
        got: u8,
        /// The newest format that this version can read.
        newest: u8,
    },
    /// The bytes use an algorithm that this version does not know.
    #[error(
        "{subject} uses algorithm {got:#06x}, but this version supports only {known:#06x}. Run the newer Cinnabar \
         version that wrote it"
    )]
    UnknownAlgorithm {
        subject: Subject,
        /// The identifier that was found, from IANA's HPKE registries.
        got: u16,
        /// The only identifier that this version knows.
        known: u16,
    },
    /// The bytes are malformed in a way that a newer format cannot explain.
    #[error("{subject} is corrupt: {detail}")]
    Corrupt {
        subject: Subject,
        /// Describes the corruption without quoting any content.
        detail: &'static str,
    },
    /// Another root key wrapped this KEK.
    #[error(
        "{subject} needs root key {wrapped_by}, but the root key file contains {held}. Install the correct root \
         key file and restart"
    )]
    OtherRoot {
        subject: Subject,
        /// The root key id recorded in the wrapped KEK.
        wrapped_by: RootKeyId,
        /// The id of the provider's root key.
        held: RootKeyId,
    },
    #[error("cannot {operation} the root key file {}", path.display())]
    RootFile {
        /// The operation as a verb, such as `open`.
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The root key file is readable by users other than its owner.
    #[error(
        "other users can read the root key file {}. Run chmod 600 on it, and rotate the root key if they had access",
        path.display()
    )]
    RootFileNotPrivate { path: PathBuf },
    /// The text lacks the prefix of the expected token kind.
    #[error("not {what}: it should start with {prefix}")]
    TokenPrefix {
        /// The kind of token, such as "a join token".
        what: &'static str,
        /// The prefix of every such token.
        prefix: &'static str,
    },
    /// The token has the wrong length. It may have been truncated or pasted twice.
    #[error("not {what}: it has {got} characters instead of {wanted}. Copy the whole token again")]
    TokenLength {
        what: &'static str,
        got: usize,
        /// The length of every such token, in bytes.
        wanted: usize,
    },
    /// The text contains a character outside the token alphabet.
    #[error("not {what}: character {position} is invalid; only a-z and 2-7 are allowed. Copy it again")]
    TokenCharacter {
        what: &'static str,
        /// The 1-based byte position of the character.
        position: usize,
    },
    /// The token was mistyped.
    #[error("not {what}: at least one character is wrong. Copy it again")]
    TokenChecksum {
        /// The kind of token, such as "a join token".
        what: &'static str,
    },
    /// A cipher rejected lengths that this crate had already checked. This is a bug in Cinnabar, not bad input.
    #[error("the cipher failed to {operation}: this is a bug in Cinnabar, please report it")]
    Defect {
        /// The operation as a verb, such as `seal`.
        operation: &'static str,
    },
}

/// Checks the format number, which is the first of `bytes`.
pub(crate) fn check_format(subject: &dyn Fn() -> Subject, bytes: &[u8], newest: u8) -> Result<(), SealError> {
    match bytes.first() {
        None => Err(SealError::Corrupt { subject: subject(), detail: "it is empty" }),
        Some(&got) if got == newest => Ok(()),
        Some(&got) => Err(SealError::NewerFormat { subject: subject(), got, newest }),
    }
}
