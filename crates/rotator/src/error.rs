//! The errors of one group's rotation. Their messages are printed, and stored in the group's record.

use std::process::ExitStatus;

use client::ClientError;

/// Causes are kept as text so that errors can be compared: a persistent error is printed only once.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RotatorError {
    /// The message of a failed request, without the request id, which differs every time.
    #[error("{0}")]
    Request(String),
    /// The problem that the cluster reports in the group's record.
    #[error("{0}")]
    Recorded(String),
    #[error("rotation is not enabled: see `cinnabar rotator enable --help`")]
    NotEnabled,

    // The configuration or the database does not match the record.
    #[error("`values` must have exactly these secrets: {expected}")]
    SecretsMismatch { expected: String },
    #[error("`prefix` does not match {user}. To change it, disable and enable the rotation")]
    PrefixMismatch { user: String },
    #[error(
        "a rotator's database lacks {user}. If it is the right database, run `cinnabar rotator run --once --repair`"
    )]
    DatabaseMismatch { user: String },
    #[error("{user} is still served, but is not in the database: run `cinnabar secret rotate`, and try again")]
    ServedUserMissing { user: String },

    // The recipe failed.
    #[error("cannot run {program}: {cause}")]
    RecipeSpawn { program: String, cause: String },
    #[error("{verb} timed out")]
    RecipeTimeout { verb: &'static str },
    #[error("{verb} failed: {cause}")]
    RecipeIo { verb: &'static str, cause: String },
    #[error("{verb} failed ({status}): {stderr}")]
    RecipeExit { verb: &'static str, status: ExitStatus, stderr: String },

    // The recipe broke its contract.
    #[error("{verb} printed something other than text")]
    OutputNotText { verb: &'static str },
    #[error("list printed a line that is not USER or USER SESSIONS")]
    MalformedList,
    #[error("list does not show the new user")]
    NewUserNotListed,
    #[error("{user} is still listed after revoke")]
    RevokedUserListed { user: String },
}

impl From<ClientError> for RotatorError {
    fn from(failed: ClientError) -> Self {
        Self::Request(failed.error.message)
    }
}
