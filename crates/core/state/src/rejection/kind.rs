//! The categories of rejections.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Determines how the caller can handle a rejection. Each kind maps to a public error. Kinds are encoded by index, so
/// add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RejectionKind {
    /// The resource does not exist, or belongs to another account.
    NotFound,
    AlreadyExists,
    Denied,
    Unauthenticated,
    InvalidArgument,
    /// The state does not meet a condition of the request.
    Precondition,
    QuotaExceeded,
    /// The value must be sealed again under the current data key. The proposer does this, so callers do not see this
    /// kind.
    Reseal,
    /// The request does not fit into one command.
    TooLarge,
    /// The request id was used before, for different content.
    RequestReused,
    Level,
}

impl RejectionKind {
    pub const ALL: [Self; 11] = [
        Self::NotFound,
        Self::AlreadyExists,
        Self::Denied,
        Self::Unauthenticated,
        Self::InvalidArgument,
        Self::Precondition,
        Self::QuotaExceeded,
        Self::Reseal,
        Self::TooLarge,
        Self::RequestReused,
        Self::Level,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::NotFound => "not-found",
            Self::AlreadyExists => "already-exists",
            Self::Denied => "denied",
            Self::Unauthenticated => "unauthenticated",
            Self::InvalidArgument => "invalid-argument",
            Self::Precondition => "precondition",
            Self::QuotaExceeded => "quota-exceeded",
            Self::Reseal => "reseal",
            Self::TooLarge => "too-large",
            Self::RequestReused => "request-reused",
            Self::Level => "level",
        }
    }
}

impl fmt::Display for RejectionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name().fmt(f)
    }
}
