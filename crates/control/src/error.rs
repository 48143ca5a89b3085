//! Converts internal errors to [`PublicError`]. Except in [`not_sealed`], no match has a wildcard arm, so each new kind
//! of error must be mapped here.

use consensus::{ProposeError, ReadError};
use seal::SealError;
use state::{Feature, Rejection, RejectionKind};
use wire::{ErrorKind, PublicError, reason};

const STOPPED: &str = "this control node has stopped: try another node, and check this node's log";

/// Converts a rejection by `apply`.
pub(crate) fn from_rejection(rejection: Rejection) -> PublicError {
    // Below feature level 8, the log returns a fixed message instead of a reason.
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

    let error = PublicError::new(kind, rejection.to_string());
    match rejection.reason() {
        Some((reason, arguments)) => error.with_reason(reason).with_arguments(arguments),
        None => error,
    }
}

/// Reports that nothing was done, because there is no leader or no quorum.
pub(crate) fn no_quorum(message: impl Into<String>) -> PublicError {
    PublicError::new(ErrorKind::Unavailable, message).with_reason(reason::NO_MAJORITY)
}

/// Reports that `what` is not possible before the cluster is raised to the level of `feature`.
pub(crate) fn level_needed(kind: ErrorKind, what: &str, feature: Feature) -> PublicError {
    let needed = feature.level();
    PublicError::new(kind, format!("{what} needs feature level {needed}"))
        .with_reason(reason::LEVEL_NEEDED)
        .with_argument("needed", needed)
}

/// Converts the error of a proposal. `DeadlineExceeded` means that the command may have been applied.
pub(crate) fn not_proposed(error: ProposeError) -> PublicError {
    match error {
        ProposeError::Rejected(rejection) => from_rejection(rejection),
        ProposeError::Unavailable { .. } => no_quorum(error.to_string()),
        ProposeError::Unknown { .. } => PublicError::new(ErrorKind::DeadlineExceeded, error.to_string()),
        ProposeError::TooLarge { .. } => PublicError::new(ErrorKind::TooLarge, error.to_string()),
        ProposeError::Stopped(_) => PublicError::new(ErrorKind::Unavailable, STOPPED),
    }
}

/// Converts the error of a read of the newest state. It is never "not found", because a node without a quorum cannot
/// know that something is absent.
pub(crate) fn not_read(error: ReadError) -> PublicError {
    match error {
        ReadError::Unavailable { .. } => no_quorum(error.to_string()),
        ReadError::Stopped(_) => PublicError::new(ErrorKind::Unavailable, STOPPED),
    }
}

/// Converts an error of sealing or opening a value. The log gets the details of the key hierarchy, and the caller does
/// not.
pub(crate) fn not_sealed(error: SealError) -> PublicError {
    match error {
        SealError::KeyUnavailable { .. } => PublicError::new(
            ErrorKind::Locked,
            "this node does not have the key for this value: use another control node, or install the root key on \
             this one and restart it",
        ),
        SealError::TooLong { .. } => PublicError::new(ErrorKind::TooLarge, error.to_string()),
        _ => {
            tracing::error!(%error, "cannot encrypt or decrypt a value");
            PublicError::new(ErrorKind::Internal, "the value could not be encrypted or decrypted; see this node's log")
        }
    }
}

/// Converts the error of a read of this node's own state. The log names the corrupt record, and the caller learns only
/// that this node cannot read it.
pub(crate) fn corrupt(error: state::RecordError) -> PublicError {
    match &error {
        state::RecordError::Format { source, .. } => {
            tracing::error!(%error, cause = %source, "a record in this node's state is corrupt; replace the node (see \
                docs/operations/replace-node.md)");
            PublicError::new(ErrorKind::Internal, "a record in this node's state is corrupt; see this node's log")
        }
        state::RecordError::Unreadable { source, .. } => {
            tracing::warn!(%error, cause = %source, "cannot read a large value");
            PublicError::new(
                ErrorKind::Unavailable,
                "this node currently cannot read a value from its disk; try another node",
            )
        }
    }
}

/// Reports a reply that does not match its command. Only a bug in Cinnabar can cause this, so it is logged as an error.
pub(crate) fn unexpected() -> PublicError {
    tracing::error!("the Raft log returned a reply for a different command");
    PublicError::new(
        ErrorKind::Internal,
        "the response does not match the request, which is a bug in Cinnabar: check whether the change was \
         applied before you retry",
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use state::Reason;

    use super::*;

    /// The page's diff also shows reviewers whether a released reason was changed.
    #[test]
    fn reasons_page_matches_reason_tables() {
        let list = |arguments: &[&str]| arguments.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
        let mut page = String::from(
            "# Reasons\n\nAn [error](errors.md#reasons) may include one of these reasons. This page is generated \
             from the tables in `crates/state/src/rejection/reasons.rs`\nand `crates/wire/src/reason.rs`.\n\n## \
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

        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/reasons.md");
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
