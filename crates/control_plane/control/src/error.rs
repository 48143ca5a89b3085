//! Converts internal errors to [`PublicError`]. Except in [`not_sealed`], no match has a wildcard arm, so each new kind
//! of error must be mapped here.

use std::{collections::BTreeMap, error::Error, ops::Deref, panic::Location, time::Duration};

use consensus::{ProposeError, ReadError};
use seal::SealError;
use state::{RecordError, Rejection, RejectionKind};
use wire::{ErrorKind, PublicError, parse::FieldError, reason};

const STOPPED: &str = "this control node has stopped: try another node, and check this node's log";

/// A [`PublicError`] that has not left this node yet.
///
/// It exists so that `?` works on reads of the state: `wire` and `state` do not depend on each other, so neither can
/// convert a [`RecordError`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(transparent)]
pub(crate) struct ApiError(#[from] PublicError);

impl ApiError {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self(PublicError::new(kind, message))
    }

    pub(crate) fn with_reason(self, reason: impl Into<String>) -> Self {
        Self(self.0.with_reason(reason))
    }

    pub(crate) fn with_argument(self, name: &str, value: impl ToString) -> Self {
        Self(self.0.with_argument(name, value))
    }

    pub(crate) fn with_arguments(self, arguments: &BTreeMap<String, String>) -> Self {
        Self(self.0.with_arguments(arguments))
    }

    pub(crate) fn with_request_id(self, id: impl Into<String>) -> Self {
        Self(self.0.with_request_id(id))
    }

    pub(crate) fn with_retry_after(self, delay: Duration) -> Self {
        Self(self.0.with_retry_after(delay))
    }

    pub(crate) fn with_subject(self, subject: impl Into<String>) -> Self {
        Self(self.0.with_subject(subject))
    }

    pub(crate) fn into_public(self) -> PublicError {
        self.0
    }
}

impl Deref for ApiError {
    type Target = PublicError;

    fn deref(&self) -> &PublicError {
        &self.0
    }
}

impl From<RecordError> for ApiError {
    #[track_caller]
    fn from(error: RecordError) -> Self {
        corrupt(error)
    }
}

impl From<SealError> for ApiError {
    #[track_caller]
    fn from(error: SealError) -> Self {
        not_sealed(error)
    }
}

/// Converts an error like `?` does. Passing a function to `map_err` would lose the calling line, which is logged.
pub(crate) trait IntoApi<T> {
    fn into_api(self) -> Result<T, ApiError>;
}

impl<T, E> IntoApi<T> for Result<T, E>
where
    ApiError: From<E>,
{
    #[track_caller]
    fn into_api(self) -> Result<T, ApiError> {
        Ok(self?)
    }
}

impl From<FieldError> for ApiError {
    fn from(error: FieldError) -> Self {
        Self(error.into())
    }
}

impl From<ApiError> for tonic::Status {
    fn from(error: ApiError) -> Self {
        error.0.into()
    }
}

/// Converts a rejection by `apply`.
pub(crate) fn from_rejection(rejection: Rejection) -> ApiError {
    // Derive the reason from the message, because below feature level 8 `apply` returns only a fixed message.
    let rejection = rejection.with_reason();
    let kind = match rejection.kind {
        RejectionKind::NotFound => ErrorKind::NotFound,
        RejectionKind::AlreadyExists => ErrorKind::AlreadyExists,
        RejectionKind::Denied => ErrorKind::Denied,
        RejectionKind::Unauthenticated => ErrorKind::Unauthenticated,
        RejectionKind::InvalidArgument => ErrorKind::InvalidArgument,
        RejectionKind::Precondition => ErrorKind::Precondition,
        RejectionKind::QuotaExceeded => ErrorKind::QuotaExceeded,
        RejectionKind::Reseal => ErrorKind::Reseal,
        RejectionKind::TooLarge => ErrorKind::TooLarge,
        RejectionKind::RequestReused => ErrorKind::RequestReused,
        RejectionKind::Level => ErrorKind::Level,
    };

    let error = ApiError::new(kind, rejection.to_string());
    match rejection.reason() {
        Some((reason, arguments)) => error.with_reason(reason).with_arguments(arguments),
        None => error,
    }
}

/// Reports that nothing was done, because there is no leader or no quorum.
pub(crate) fn no_quorum(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::Unavailable, message).with_reason(reason::NO_MAJORITY)
}

pub(crate) fn shutting_down() -> ApiError {
    ApiError::new(ErrorKind::Unavailable, "the node is shutting down: try another node")
}

/// Converts the result of a state machine check. A `Halt` means that the state is corrupt.
#[track_caller]
pub(crate) fn convert_check_result<T>(result: Result<Result<T, state::Rejection>, state::Halt>) -> Result<T, ApiError> {
    match result {
        Ok(checked) => checked.map_err(from_rejection),
        Err(halt) => Err(internal("this node's state is corrupt", &halt)),
    }
}

/// Converts the error of a proposal. `DeadlineExceeded` means that the command may have been applied.
pub(crate) fn not_proposed(error: ProposeError) -> ApiError {
    match error {
        ProposeError::Rejected(rejection) => from_rejection(rejection),
        ProposeError::Unavailable { .. } => no_quorum(error.to_string()),
        ProposeError::Unknown { .. } => ApiError::new(ErrorKind::DeadlineExceeded, error.to_string()),
        ProposeError::TooLarge { .. } => ApiError::new(ErrorKind::TooLarge, error.to_string()),
        ProposeError::Stopped(_) => ApiError::new(ErrorKind::Unavailable, STOPPED),
    }
}

/// Converts the error of a read of the newest state. It is never "not found", because a node without a quorum cannot
/// know that something is absent.
pub(crate) fn not_read(error: ReadError) -> ApiError {
    match error {
        ReadError::Unavailable { .. } => no_quorum(error.to_string()),
        ReadError::Stopped(_) => ApiError::new(ErrorKind::Unavailable, STOPPED),
    }
}

/// Converts an error from sealing or opening a value. Details of the key hierarchy are logged, but hidden from the
/// caller.
#[track_caller]
pub(crate) fn not_sealed(error: SealError) -> ApiError {
    match error {
        SealError::KeyUnavailable { .. } => ApiError::new(
            ErrorKind::Locked,
            "this node does not have the key for this value: use another control node, or install the root key on \
             this one and restart it",
        ),
        SealError::TooLong { .. } => ApiError::new(ErrorKind::TooLarge, error.to_string()),
        _ => internal("the value could not be encrypted or decrypted", &error),
    }
}

/// Converts the error of a read of this node's own state. The log names the corrupt record, and the caller learns only
/// that this node cannot read it.
#[track_caller]
pub(crate) fn corrupt(error: RecordError) -> ApiError {
    match &error {
        RecordError::Format { source, .. } => {
            let location = Location::caller();
            tracing::error!(
                %location,
                %error,
                cause = %source,
                "a record in this node's state is corrupt; replace the node (see docs/operations/replace-node.md)"
            );
            ApiError::new(ErrorKind::Internal, "a record in this node's state is corrupt; see this node's log")
        }
        // Only an edge reads records from disk.
        RecordError::Read(_) => ApiError::new(ErrorKind::Internal, error.to_string()),
    }
}

/// Reports a failure that only a bug or corruption can cause. The log gets the cause and the calling line, and the
/// caller only `what`. The cause must not contain a value.
#[track_caller]
pub(crate) fn internal(what: &'static str, cause: &dyn Error) -> ApiError {
    report_internal(what, Some(types::with_causes(cause)))
}

/// Like [`internal`], for a broken invariant, which has no further cause.
#[track_caller]
pub(crate) fn broken(what: &'static str) -> ApiError {
    report_internal(what, None)
}

/// Reports a reply from `apply` that does not match its command.
#[track_caller]
pub(crate) fn wrong_reply() -> ApiError {
    broken("the response does not match the request, so check whether the change was applied before you retry")
}

#[track_caller]
fn report_internal(what: &'static str, cause: Option<String>) -> ApiError {
    let location = Location::caller();
    tracing::error!(%location, cause, "{what}");
    ApiError::new(ErrorKind::Internal, format!("{what}; see this node's log"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use state::Reason;

    use super::*;

    #[test]
    fn internal_error_logs_its_cause_and_location_but_returns_neither() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).finish();
        let _default = tracing::subscriber::set_default(subscriber);

        let error = internal("cannot read a key", &std::io::Error::other("bad sector"));
        let location = format!("{}:{}:", file!(), line!() - 1);

        let log = std::fs::read_to_string(file.path()).unwrap();
        assert!(log.contains("bad sector") && log.contains(&location), "{log}");
        assert_eq!(error.message, "cannot read a key; see this node's log");
    }

    /// Compares the manual's list of error reasons with the code. Any change to a released reason therefore shows up in
    /// the manual's diff.
    #[test]
    fn documented_error_reasons_match_the_code() {
        let list = |arguments: &[&str]| arguments.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
        let mut page = String::from(
            "# Reasons\n\nAn [error](errors.md#reasons) may include one of these reasons. This page is generated \
             from the tables in `crates/core/state/src/rejection/reasons.rs`\nand `crates/core/wire/src/reason.rs`.\n\n## \
             Rejected changes\nThe [audit log](audit-events.md#rejected-changes) stores these by number. An error \
             about a Worker binding also has the argument\n`worker_binding`. Text in square brackets is omitted if \
             its argument is missing.\n\n| number | reason | kind | arguments | message |\n|---|---|---|---|---|\n",
        );
        for info in Reason::ALL {
            page += &format!(
                "| {} | `{}` | `{}` | {} | {} |\n",
                info.number,
                info.name(),
                info.kind,
                list(info.arguments),
                info.wording
            );
        }

        page += "\n## Other errors\n\n| reason | arguments | meaning |\n|---|---|---|\n";
        for (name, arguments, meaning) in reason::ALL {
            page += &format!("| `{name}` | {} | {meaning} |\n", list(arguments));
        }

        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/reasons.md");
        if std::env::var_os("CINNABAR_REGENERATE").is_some() {
            std::fs::write(path, &page).unwrap();
        }
        assert_eq!(
            std::fs::read_to_string(path).unwrap(),
            page,
            "run the test with CINNABAR_REGENERATE=1, then read the difference"
        );

        let names =
            Reason::ALL.iter().map(|info| info.name()).chain(reason::ALL.iter().map(|(name, ..)| (*name).to_owned()));
        assert_eq!(
            names.collect::<BTreeSet<_>>().len(),
            Reason::ALL.len() + reason::ALL.len(),
            "a name is in use twice"
        );
    }
}
