//! Turns an error into the failure of a command. The message has the error and all its causes.

use cli::Failure;

pub(crate) fn failed(error: impl Into<anyhow::Error>) -> Failure {
    Failure::failed(types::with_causes(&*error.into()))
}

/// The arguments or the files that they name are wrong.
pub(crate) fn misused(error: impl Into<anyhow::Error>) -> Failure {
    Failure::usage(types::with_causes(&*error.into()))
}
