//! The errors of this crate. None contains a key or a PIN.

use std::{io, path::PathBuf};

use runtime::{SecretFileError, config::ConfigError};
use seal::SealError;

/// One call to a keeper has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The keeper has refused the credentials. Another attempt with them could lock it.
    #[error("{0}")]
    Refused(String),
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
    #[error("no keeper opens {}: {}", path.display(), problems.join("; "))]
    NoSlotOpens { path: PathBuf, problems: Vec<String> },
    #[error("keeper {keeper} cannot lock this node's keys: {problem}")]
    CannotLock { keeper: String, problem: CallError },
    #[error(
        "this node's keys are locked in {}, but the configuration has no [[keeper]]: put it back. To do without a keeper, run `cinnabar keeper unlock` before you remove it",
        path.display()
    )]
    NoKeeper { path: PathBuf },
    #[error("{} is missing, and a node that has joined never makes new keys: put the file back, or revoke the node and let it join again", path.display())]
    Missing { path: PathBuf },
    #[error("{} does not contain the key {name}: is it the file of another node?", path.display())]
    NotInside { path: PathBuf, name: crate::KeyName },
    #[error("{} has a key that is not in {}: move away the file that does not belong to this node", clear.display(), locked.display())]
    Conflict { clear: PathBuf, locked: PathBuf },
    #[error("{} is damaged: {detail}. Put back a copy of the file, or revoke the node and let it join again", path.display())]
    Damaged { path: PathBuf, detail: &'static str },
    #[error("{} has format {got}, which this version cannot read. Start the newer Cinnabar that wrote it", path.display())]
    NewerFormat { path: PathBuf, got: u8 },
    #[error(
        "{} has no slot for the recovery key. Only a control node gets one, once it has served with a keeper. Mend the keeper, or revoke the node and let it join again",
        path.display()
    )]
    NoRecoverySlot { path: PathBuf },
    #[error("the recovery key does not open {}: is it the key of another cluster?", path.display())]
    OtherRecoveryKey { path: PathBuf },
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error(transparent)]
    File(#[from] SecretFileError),
    #[error("cannot read the keepers from the configuration again")]
    Config(#[source] Box<ConfigError>),
    #[error(transparent)]
    Seal(#[from] SealError),
}

impl KeeperError {
    /// Returns true if a keeper is at fault. It may work later, so a node that starts should wait.
    pub const fn is_worth_waiting(&self) -> bool {
        matches!(self, Self::NoSlotOpens { .. } | Self::CannotLock { .. })
    }
}
