//! The reasons for rejecting a lookup.
//!
//! An error's message says what is wrong. Advice on what to do comes from the table of error kinds in `wire`, so a
//! message includes advice only if it can be more precise. Messages leave suggested commands to the CLI, which selects
//! them by the error's reason.
//!
//! Errors must not leak information to unauthorized callers:
//! - An unauthenticated caller learns only that it is unauthenticated.
//! - A consumer learns about the names of its own bindings. For a binding to one secret, "scope not allowed" and
//!   "deleted" are different errors. The operator who made the binding could see that secret.
//! - For a binding to a store, the caller chooses the name of the secret. A forbidden secret and a missing secret give
//!   the same error, so the caller cannot probe for names.
//! - No message has the name of a secret or store that the caller did not send.

use std::time::Duration;

use state::RecordError;
use types::{
    BindingName, ConsumerRef, EnvironmentName, KekEpoch, KeyDomain, NodeName, Position, Scope, SecretName, roughly,
};
use wire::{
    ErrorKind, PublicError,
    frames::FrameError,
    parse::{ConsumerTarget, FieldError, VersionChoice},
    reason,
};

use crate::Age;

/// The retry delay suggested to callers while an edge is catching up. A few replication batches take about this long.
const RETRY_AFTER: Duration = Duration::from_millis(100);
const MAY_BE_NEW: &str = "If it was just created, it may not have replicated to this node yet: retry, or set \
     `min_position` to the position returned when it was created";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    #[error(
        "the request has no credentials: send the header `authorization: Bearer cbc_...`, use a client \
         certificate, or connect to the UNIX socket as a user with a [[peer]] rule in this node's configuration"
    )]
    Unauthenticated,
    /// The text that was sent as a token is not a token.
    #[error("the credential is {reason}")]
    NotAToken {
        /// What is wrong. Never contains the text itself.
        reason: String,
    },
    /// The configuration does not let this uid act as the requested consumer.
    #[error("uid {uid} may not act as {}. Check the spelling. If it is right, add a [[peer]] rule with `cinnabar app \
         allow APP --user USER`, or send the consumer's token",
        wanted.as_deref().map_or("any consumer".to_owned(), describe_target))]
    PeerNotMapped { uid: u32, wanted: Option<Box<ConsumerTarget>> },
    #[error(
        "this machine's rule is for another app that was called {consumer}: if the present one should be read here, run \
         `cinnabar app allow` again"
    )]
    RuleForEarlierApp { consumer: ConsumerRef },
    /// The uid may act as several consumers, and the request does not name one.
    #[error("uid {uid} may act as more than one consumer: specify the consumer and its account id in the request")]
    PeerAmbiguous { uid: u32 },
    /// The request names one consumer, but the credential belongs to another.
    #[error(
        "the credential belongs to {proven}, but the request is for {}: correct or omit the consumer and account \
         in the request, or use that consumer's credential",
        describe_target(wanted)
    )]
    OtherConsumer { proven: ConsumerRef, wanted: Box<ConsumerTarget> },
    /// The credential maps to no consumer. It was revoked, or is newer than this replica.
    #[error("{what} (at position {position}). {MAY_BE_NEW}")]
    Revoked {
        /// For example "this token is unknown or revoked".
        what: String,
        position: Position,
    },
    #[error("{what} has expired: replace it")]
    Expired { what: &'static str },
    /// The JWT is signed with an unknown key, which the issuer may have just added. `is_callers` is true if the JWT is
    /// the caller's own credential. It is false if the caller is a proxy that is verifying a client's JWT.
    #[error("the token's signing key is not among the issuer's known keys yet: retry shortly")]
    UnknownSigningKey { is_callers: bool },
    /// The credential names a consumer that this replica does not have.
    #[error("{consumer} does not exist in account {} (at position {position}). {MAY_BE_NEW}", consumer.account)]
    NoConsumer { consumer: ConsumerRef, position: Position },
    #[error("{consumer} has no binding {binding} (at position {position}), and no variable of that name")]
    NotBound { consumer: ConsumerRef, binding: BindingName, position: Position },
    /// The name is that of a variable that conflicts or is withheld. `cause` says which.
    #[error("{consumer} does not get the variable {variable}, because {cause}: read the secret as STORE/NAME")]
    NotPassed { consumer: ConsumerRef, variable: BindingName, cause: &'static str },
    #[error("{consumer} has no binding to this path, or to the store that holds it")]
    PathNotBound { consumer: ConsumerRef },
    #[error("nothing readable exists at this path")]
    NoSuchPath,
    /// The secret lacks the scope that this kind of consumer needs.
    #[error("{consumer} cannot read the secret bound as {binding}: the secret needs the scope {scope}")]
    ScopeNotAllowed { consumer: ConsumerRef, binding: BindingName, scope: Scope },
    /// The bound secret or store was deleted. A new one with the same name is not bound.
    #[error(
        "{consumer} cannot read {binding}: the bound secret or store was deleted. Undelete it, or bind {binding} \
         again; recreating it with the same name does not restore the binding"
    )]
    Deleted { consumer: ConsumerRef, binding: BindingName },
    /// The bound store has no secret of this name that the consumer may read.
    #[error("the store bound as {binding} has no secret {secret} with the scope {scope}: check its name and scopes")]
    NoSuchSecret {
        binding: BindingName,
        secret: SecretName,
        /// The scope that the consumer needs.
        scope: Scope,
    },
    #[error(
        "the secret bound as {binding}{} has no {}",
        secret.as_ref().map(|name| format!("/{name}")).unwrap_or_default(),
        describe_version(wanted)
    )]
    NoSuchVersion {
        /// The binding that leads to the secret.
        binding: BindingName,
        /// The name of the requested secret, if the binding refers to a whole store. `None` if it refers to one secret.
        secret: Option<SecretName>,
        wanted: VersionChoice,
    },
    /// The caller reported that a rollout candidate failed, but this node never served it that candidate.
    #[error(
        "the failure was not recorded: this node has not served that version to this consumer as a candidate in \
         an active rollout"
    )]
    NoCandidateServed,
    /// The consumer has access to more secrets than fit in one list response.
    #[error(
        "{consumer} may read more than {max} secrets, the most that a list or a watch can have: request each \
         secret by name, or bind individual secrets instead of whole stores"
    )]
    TooManyNames { consumer: ConsumerRef, max: usize },
    #[error("the values of {consumer} have more than {max_mib} MiB together: request each secret by name")]
    VariablesTooLarge { consumer: ConsumerRef, max_mib: usize },
    /// Without its store, an app would get only shared values.
    #[error("the store of the app {consumer} was deleted: restore it with `cinnabar store undelete`")]
    OwnStoreDeleted { consumer: ConsumerRef },
    /// This node has no state yet.
    #[error("this node has not finished its initial sync: retry shortly")]
    NotSynced,
    /// The state is older than the request or the cluster allows.
    #[error(
        "this node's replica is stale: its age is {age}, and the limit is {} ({bound})",
        roughly(Duration::from_millis(*allowed))
    )]
    TooStale {
        age: Age,
        /// The limit in milliseconds.
        allowed: u64,
        /// The name of the limit: `max_age` or `edge_offline_max`.
        bound: &'static str,
    },
    /// The state has not reached the position that the request demands.
    #[error("this node is at position {position}, but the request needs {wanted}: retry shortly")]
    BehindPosition { position: Position, wanted: Position },
    #[error("a restore has discarded the write at {wanted}: write it again, or ask without that position")]
    PositionLost { wanted: Position },
    /// This node does not have the key that opens the value.
    #[error(
        "this node does not have the key for this value yet (epoch {epoch} of key domain {domain}): retry once it \
         has reached a control node, or use another node"
    )]
    KeyMissing {
        domain: KeyDomain,
        /// The KEK epoch that wraps the data key.
        epoch: KekEpoch,
    },
    /// This edge does not get the keys of the value's domain. The message does not say which domains it holds.
    #[error("the value is encrypted in the key domain {domain}, which this edge does not hold")]
    ForeignDomain { domain: KeyDomain },
    /// The message has the command, because many readers only write it to a log.
    #[error(
        "the edge {edge} is not in the environment {environment}. If it should be, an administrator runs `cinnabar \
         environment set {environment} --add-edge {edge}{account_option}`"
    )]
    ForeignEnvironment { environment: EnvironmentName, edge: NodeName, account_option: String },
    /// The record cannot be decrypted with its own keys, so this replica or its keys are corrupt.
    #[error("cannot decrypt the value because this node's replica or keys are corrupt: use another node")]
    Corrupt,
    /// The value is on this node's disk and cannot be read now.
    #[error("this edge cannot read its replica from disk: retry shortly, or use another node")]
    Unreadable,
    #[error("this edge is overloaded, or its disk does not respond: reconnect, or use another edge")]
    WatchStalled,
    /// This node was revoked, and must not serve any more.
    #[error("this edge has been revoked; use another edge")]
    NodeRevoked,
    #[error("this control node's disk has stalled, or it has lost history; use another node")]
    Suspended,
    #[error(
        "this value was withdrawn, and this edge cannot store its replacement: fix the edge's disk, or use another edge"
    )]
    Unstored,
    #[error("this node is a relay and does not serve lookups; use an edge")]
    OnlyRelay,
    #[error("this edge is shutting down; reconnect or use another edge")]
    Stopping,
    /// This node has reached its limit of watches, streams or reply bytes.
    #[error("too many {what}: the limit is {max} {whose}")]
    Busy {
        /// The exhausted resource.
        what: &'static str,
        /// The scope of the limit: "on this edge" or "per caller".
        whose: &'static str,
        max: usize,
    },
    /// A framed connection sent an invalid frame.
    #[error("invalid request: {reason}")]
    BadFrame { reason: FrameError },
    #[error("this connection has reached its maximum age: reconnect")]
    ConnectionOld,
    /// The request itself is wrong.
    #[error(transparent)]
    Invalid(#[from] FieldError),
}

impl LookupError {
    /// Logs what is wrong with the replica, and where that was found. The reader learns neither.
    #[cold]
    #[track_caller]
    pub(crate) fn corrupt(cause: &'static str) -> Self {
        let location = std::panic::Location::caller();
        tracing::error!(%location, cause, "the replica is inconsistent");
        Self::Corrupt
    }

    /// Returns the kind of the error in the table of `wire`, which says what the caller should do.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::Unauthenticated | Self::NotAToken { .. } => ErrorKind::Unauthenticated,
            Self::PeerNotMapped { .. } | Self::RuleForEarlierApp { .. } | Self::OtherConsumer { .. } => {
                ErrorKind::Denied
            }
            Self::PeerAmbiguous { .. } | Self::BadFrame { .. } | Self::Invalid(_) => ErrorKind::InvalidArgument,
            Self::Revoked { .. } | Self::Expired { .. } | Self::NoConsumer { .. } => ErrorKind::Revoked,
            Self::NotBound { .. }
            | Self::NotPassed { .. }
            | Self::PathNotBound { .. }
            | Self::OwnStoreDeleted { .. } => ErrorKind::NotBound,
            Self::ScopeNotAllowed { .. } => ErrorKind::ScopeNotAllowed,
            Self::Deleted { .. } | Self::NoSuchSecret { .. } | Self::NoSuchVersion { .. } | Self::NoSuchPath => {
                ErrorKind::Absent
            }
            Self::NotSynced | Self::BehindPosition { .. } | Self::UnknownSigningKey { is_callers: true } => {
                ErrorKind::NotSynced
            }
            Self::UnknownSigningKey { is_callers: false } => ErrorKind::Unavailable,
            Self::NoCandidateServed | Self::PositionLost { .. } => ErrorKind::Precondition,
            Self::TooStale { .. } => ErrorKind::TooStale,
            Self::TooManyNames { .. } | Self::VariablesTooLarge { .. } => ErrorKind::TooLarge,
            Self::KeyMissing { .. }
            | Self::Unreadable
            | Self::WatchStalled
            | Self::Suspended
            | Self::Unstored
            | Self::NodeRevoked
            | Self::OnlyRelay
            | Self::Stopping
            | Self::ConnectionOld => ErrorKind::Unavailable,
            Self::ForeignDomain { .. } | Self::ForeignEnvironment { .. } => ErrorKind::ForeignDomain,
            Self::Busy { .. } => ErrorKind::Busy,
            Self::Corrupt => ErrorKind::Internal,
        }
    }

    pub fn public(&self) -> PublicError {
        let error = PublicError::new(self.kind(), self.to_string());
        match self {
            Self::Invalid(field) => field.clone().into(),
            Self::NotSynced | Self::BehindPosition { .. } | Self::Busy { .. } => error.with_retry_after(RETRY_AFTER),
            Self::PeerNotMapped { wanted: Some(wanted), .. } | Self::OtherConsumer { wanted, .. } => {
                let error = error.with_reason(reason::CONSUMER_NOT_ALLOWED);
                wanted.account.iter().fold(error, |error, account| error.with_argument("account", account))
            }
            Self::NoConsumer { consumer, .. } => {
                error.with_reason(reason::CONSUMER_ABSENT).with_argument("consumer", consumer)
            }
            Self::Deleted { consumer, binding } => error
                .with_reason(reason::BINDING_TARGET_DELETED)
                .with_argument("consumer", consumer)
                .with_argument("binding", binding),
            Self::PositionLost { .. } => error.with_reason(reason::POSITION_LOST),
            Self::NoSuchSecret { .. } => error.with_reason(reason::NOT_IN_BOUND_STORE),
            Self::NotPassed { consumer, .. } => {
                error.with_reason(reason::VARIABLE_NOT_PASSED).with_argument("consumer", consumer)
            }
            Self::UnknownSigningKey { is_callers: true } => {
                error.with_reason(reason::SIGNING_KEY_UNKNOWN).with_retry_after(RETRY_AFTER)
            }
            Self::ForeignEnvironment { environment, edge, .. } => error
                .with_reason(reason::EDGE_LACKS_ENVIRONMENT)
                .with_argument("environment", environment)
                .with_argument("edge", edge),
            Self::KeyMissing { .. } => error.with_reason(reason::KEY_MISSING),
            _ => error,
        }
    }

    /// Returns true if waiting for replication cannot fix the error. That is the case if the caller is not identified,
    /// the request is invalid, or this node has stopped serving.
    pub const fn is_final(&self) -> bool {
        match self.kind() {
            ErrorKind::Unauthenticated | ErrorKind::Denied | ErrorKind::InvalidArgument | ErrorKind::Revoked => true,
            _ => matches!(self, Self::NodeRevoked | Self::Suspended | Self::OnlyRelay | Self::Stopping),
        }
    }
}

/// An undecodable record means that this replica is corrupt. The details are logged.
impl From<RecordError> for LookupError {
    fn from(error: RecordError) -> Self {
        match &error {
            RecordError::Format { source, .. } => {
                tracing::error!(%error, cause = %source, "cannot read a record: the replica is corrupt");
                Self::Corrupt
            }
            RecordError::Read(_) => Self::Unreadable,
        }
    }
}

fn describe_target(wanted: &ConsumerTarget) -> String {
    let account = wanted.account.as_ref().map(|account| format!(" of account {account}")).unwrap_or_default();
    format!("{}/{}{account}", wanted.kind, wanted.name)
}

/// Names the requested version in words.
fn describe_version(which: &VersionChoice) -> String {
    match which {
        VersionChoice::Current => "current value".to_owned(),
        VersionChoice::Previous => "previous value".to_owned(),
        VersionChoice::Exact(version) => {
            format!("version {version}: it never existed, is no longer retained, or is not live yet")
        }
    }
}
