//! The errors of this crate. None contains a key or a PIN.

use std::{io, path::PathBuf};

use runtime::{SecretFileError, config::ConfigError};
use seal::SealError;

/// The failure of a single keeper call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The keeper rejected the credentials. They must not be retried, because an HSM locks after a few wrong PINs.
    #[error("{0}")]
    Rejected(String),
    #[error("{0}")]
    Failed(String),
}

impl CallError {
    pub(crate) fn failed(error: impl std::error::Error + 'static) -> Self {
        Self::Failed(types::with_causes(&error))
    }
}

#[derive(Debug, thiserror::Error)]
pub enum KeeperError {
    #[error("no keeper can decrypt {}: {}", path.display(), problems.join("; "))]
    NoSlotOpens { path: PathBuf, problems: Vec<String> },
    #[error("keeper {keeper} cannot encrypt this node's keys: {problem}")]
    CannotLock { keeper: String, problem: CallError },
    #[error(
        "this node's keys are encrypted in {}, but the configuration has no [[keeper]]: restore that section. To \
         stop using a keeper, run `cinnabar server keeper unlock` before you remove it",
        path.display()
    )]
    NoKeeper { path: PathBuf },
    #[error(
        "{} is missing, and keys cannot be regenerated after joining: restore the file, or revoke the node and rejoin",
        path.display()
    )]
    Missing { path: PathBuf },
    #[error("{} does not contain the key {name}: check whether the file belongs to another node", path.display())]
    NotInside { path: PathBuf, name: crate::KeyName },
    #[error(
        "{} contains a key that is not in {}: move aside the file that does not belong to this node",
        clear.display(),
        locked.display()
    )]
    Conflict { clear: PathBuf, locked: PathBuf },
    #[error("{} is corrupt: {detail}. Restore the file, or revoke the node and rejoin", path.display())]
    Corrupt { path: PathBuf, detail: &'static str },
    #[error(
        "{} has format {got}, which this version cannot read. Run the newer Cinnabar version that wrote it",
        path.display()
    )]
    NewerFormat { path: PathBuf, got: u8 },
    #[error(
        "{} has no slot for the recovery key; only control nodes that have served with a keeper have one. Fix the \
         keeper, or revoke the node and rejoin",
        path.display()
    )]
    NoRecoverySlot { path: PathBuf },
    #[error("the recovery key cannot decrypt {}: it may belong to another cluster, or have been replaced", path.display())]
    OtherRecoveryKey { path: PathBuf },
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error(transparent)]
    File(#[from] SecretFileError),
    #[error("cannot reload the keepers from the configuration")]
    Config(#[source] Box<ConfigError>),
    #[error(transparent)]
    Seal(#[from] SealError),
}

impl KeeperError {
    /// Returns true if a keeper failed. It may recover, so a starting node should wait and retry.
    pub const fn is_retryable(&self) -> bool {
        matches!(self, Self::NoSlotOpens { .. } | Self::CannotLock { .. })
    }
}
