//! Why a restore, or the check of one of its inputs, has failed.

use std::error::Error;

/// Each message is complete: it includes the causes, and what the operator can do.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The options, or the files that they name, are wrong.
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    Failed(String),
}

impl RestoreError {
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::Usage(message.into())
    }

    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self::Failed(message.into())
    }
}

pub(crate) fn failed(error: impl Into<Box<dyn Error + Send + Sync>>) -> RestoreError {
    RestoreError::Failed(types::with_causes(&*error.into()))
}
