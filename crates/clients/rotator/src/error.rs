//! The errors of one group's rotation. Their messages are stored in the group's record, where anyone with a role in
//! the store can read them. A recipe's stderr may contain the rotator's own credentials, so it goes only to the log.

use std::process::ExitStatus;

use client::ClientError;

/// Causes are kept as text so that errors can be compared: a persistent error is printed once a minute.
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
    #[error("no user is locked, because {reason}")]
    Unwatched { reason: String },
    #[error("the recipe lists more than {max} users that the group does not track: drop those that are not needed")]
    TooManyUnknownUsers { max: usize },

    // The recipe failed.
    #[error("cannot run {program}: {cause}")]
    RecipeSpawn { program: String, cause: String },
    #[error("{verb} timed out")]
    RecipeTimeout { verb: &'static str },
    #[error("{verb} failed: {cause}")]
    RecipeIo { verb: &'static str, cause: String },
    /// `problem` is the line that the recipe has marked for the cluster.
    #[error("{verb} failed ({status}): {}", problem.as_deref().unwrap_or("see the rotator's log"))]
    RecipeExit { verb: &'static str, status: ExitStatus, problem: Option<String>, stderr: String },

    // The recipe broke its contract.
    #[error("{verb} printed something other than text")]
    OutputNotText { verb: &'static str },
    #[error("list printed a line that is not USER or USER SESSIONS")]
    MalformedList,
    #[error("list does not show the new user")]
    NewUserNotListed,
    #[error("{user} is still listed after revoke")]
    RevokedUserListed { user: String },
    #[error("{user} is still listed after lock")]
    LockedUserListed { user: String },
    #[error("cannot unlock {user}: the database does not list it")]
    UnlockedUserMissing { user: String },
}

impl RotatorError {
    pub(crate) fn describe_for_log(&self) -> String {
        match self {
            Self::RecipeExit { verb, status, stderr, .. } => format!("{verb} failed ({status}): {stderr}"),
            other => other.to_string(),
        }
    }
}

impl From<ClientError> for RotatorError {
    fn from(failed: ClientError) -> Self {
        Self::Request(failed.error.message)
    }
}
