//! The outcomes of a handler: a result, a rejection for the caller, or a halt of this node.

use types::{FeatureLevel, LogIndex};

use crate::{RecordError, Rejection};

/// Why this node cannot continue. It must stop without applying the command, and must neither respond to callers nor
/// serve its state as up to date.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Halt {
    #[error("applying index {index}: index {applied} was already applied; the log does not match the state")]
    Order { index: LogIndex, applied: LogIndex },
    #[error(
        "applying index {index}: it needs feature level {level}, but this node supports up to {known}: upgrade \
         this node"
    )]
    Level {
        index: LogIndex,
        level: FeatureLevel,
        /// The highest feature level that this node supports.
        known: FeatureLevel,
    },
    #[error("applying a command: the state is corrupt")]
    Corrupt(#[from] RecordError),
    #[error("applying a command: the state is corrupt: {what}")]
    Broken { what: &'static str },
}

pub(crate) enum Stop {
    Rejected(Rejection),
    Halt(Halt),
}

pub(crate) type Verdict<T> = Result<T, Stop>;

impl From<Rejection> for Stop {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl<T: Into<Halt>> From<T> for Stop {
    fn from(halt: T) -> Self {
        Self::Halt(halt.into())
    }
}

/// Returns a rejection, which is usually just a [`Reason`](crate::Reason).
pub(crate) fn reject<T>(rejection: impl Into<Rejection>) -> Verdict<T> {
    Err(Stop::Rejected(rejection.into()))
}

/// Separates rejections, which are outcomes for the caller, from halts, which stop the node.
pub(crate) fn split_rejection<T>(result: Verdict<T>) -> Result<Result<T, Rejection>, Halt> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(Stop::Rejected(rejection)) => Ok(Err(rejection)),
        Err(Stop::Halt(halt)) => Err(halt),
    }
}
