//! Converts inner errors to the public one. Apart from [`not_sealed`], no match has a wildcard arm, so that a new kind of inner error must
//! be given a place here.

mod wording;

use consensus::{ProposeError, ReadError};
use seal::SealError;
use state::{Refusal, RefusalKind};
use wire::{ErrorKind, PublicError};

const STOPPED: &str = "this control node has stopped: ask another, and look at its log";

/// Converts a refusal by `apply`.
pub(crate) fn from_refusal(refusal: Refusal) -> PublicError {
    let specific = |kind| PublicError::new(kind, refusal.message.clone()).with_subject(refusal.kind.name());
    let kind = match refusal.kind {
        // These share their public kind with other refusals, so the subject tells them apart.
        RefusalKind::BindingTaken => return specific(ErrorKind::AlreadyExists),
        RefusalKind::NoOwnSecret => return specific(ErrorKind::NotFound),
        RefusalKind::NothingToInherit => return specific(ErrorKind::InvalidArgument),
        RefusalKind::NewestNotDeployed | RefusalKind::SecretsChanged => return specific(ErrorKind::Precondition),
        RefusalKind::NotFound => ErrorKind::NotFound,
        RefusalKind::AlreadyExists => ErrorKind::AlreadyExists,
        RefusalKind::Denied => ErrorKind::Denied,
        RefusalKind::Unauthenticated => ErrorKind::Unauthenticated,
        RefusalKind::InvalidArgument => ErrorKind::InvalidArgument,
        RefusalKind::Precondition => ErrorKind::Precondition,
        RefusalKind::QuotaExceeded => ErrorKind::QuotaExceeded,
        RefusalKind::Reseal => ErrorKind::Reseal,
        RefusalKind::TooLarge => ErrorKind::TooLarge,
        RefusalKind::RequestReused => ErrorKind::RequestReused,
        RefusalKind::Level => ErrorKind::Level,
    };
    PublicError::new(kind, wording::reword(refusal.message))
}

/// Converts the error of a proposal. `DeadlineExceeded` means that the command may have been applied.
pub(crate) fn not_proposed(error: ProposeError) -> PublicError {
    match error {
        ProposeError::Refused(refusal) => from_refusal(refusal),
        ProposeError::Unavailable { .. } => PublicError::new(ErrorKind::Unavailable, error.to_string()),
        ProposeError::Unknown { .. } => PublicError::new(ErrorKind::DeadlineExceeded, error.to_string()),
        ProposeError::TooLarge { .. } => PublicError::new(ErrorKind::TooLarge, error.to_string()),
        ProposeError::Stopped(_) => PublicError::new(ErrorKind::Unavailable, STOPPED),
    }
}

/// Converts the error of a read of the newest state. It is never "not found", because a node without a majority cannot know that something
/// is absent.
pub(crate) fn not_read(error: ReadError) -> PublicError {
    match error {
        ReadError::Unavailable { .. } => PublicError::new(ErrorKind::Unavailable, error.to_string()),
        ReadError::Stopped(_) => PublicError::new(ErrorKind::Unavailable, STOPPED),
    }
}

/// Converts an error of sealing or opening a value. The log gets the details of the key hierarchy, and the caller does not.
pub(crate) fn not_sealed(error: SealError) -> PublicError {
    match error {
        SealError::KeyUnavailable { .. } => PublicError::new(
            ErrorKind::Locked,
            "this node does not have the key for this value: use another control node, or give this one the root key and restart it",
        ),
        SealError::TooLong { .. } => PublicError::new(ErrorKind::TooLarge, error.to_string()),
        _ => {
            tracing::error!(%error, "a value could not be sealed or opened");
            PublicError::new(ErrorKind::Internal, "the value could not be encrypted or decrypted; this node's log says why")
        }
    }
}

/// Converts the error of a read of this node's own state. The log names the damaged record, and the caller learns only that this node
/// cannot read it.
pub(crate) fn damaged(error: state::RecordError) -> PublicError {
    match &error {
        state::RecordError::Format { source, .. } => {
            tracing::error!(%error, cause = %source, "a record of this node's state is damaged; replace the node, as docs/operating.md describes");
            PublicError::new(ErrorKind::Internal, "a record of this node's state is damaged; its log names the record")
        }
        state::RecordError::Unreadable { source, .. } => {
            tracing::warn!(%error, cause = %source, "a large value cannot be read now");
            PublicError::new(ErrorKind::Unavailable, "a value cannot be read from this node's disk now; ask another node")
        }
    }
}

/// Reports a reply that does not belong to its command. Only a defect of Cinnabar can cause this, so the log gets an error.
pub(crate) fn unexpected() -> PublicError {
    tracing::error!("the log answered a command with the reply of another");
    PublicError::new(
        ErrorKind::Internal,
        "the reply does not fit the request, which is a bug in Cinnabar: check whether the change was made before you send it again",
    )
}
