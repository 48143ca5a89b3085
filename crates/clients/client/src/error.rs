//! Configuration errors and failed calls.

use std::{error::Error, io, time::Duration};

use tonic::Status;
use types::list_causes;
use wire::{ERROR_METADATA, ErrorKind, PublicError, reason};

use crate::connect::find_connect_error;

/// The configuration cannot be used. The messages never show the contents of files, keys or tokens.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A server address is invalid.
    #[error("{address:?} is not an address: expected HOST:PORT, such as 127.0.0.1:7400 or [::1]:7400")]
    Address {
        /// The address as supplied.
        address: String,
    },
    /// The configuration has no address.
    #[error("no server to connect to: give at least one address")]
    NoAddress,
    /// A PEM input is invalid.
    #[error("cannot use the {what}: {reason}")]
    Pem {
        /// Identifies the input, such as `CA certificate`.
        what: &'static str,
        /// Describes the problem without quoting the input.
        reason: String,
    },
    /// The token has characters that cannot be sent in a header.
    #[error("the token has invalid characters: copy the whole token again, without line breaks")]
    Token,
    /// The CA bundle file cannot be read.
    #[error("cannot read the CA bundle {}", path.display())]
    TrustFile {
        /// The path of the file.
        path: std::path::PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The key does not belong to the certificate, or TLS cannot be set up.
    #[error("cannot set up TLS")]
    Tls(#[source] rustls::Error),
}

/// A call failed.
#[derive(Debug, thiserror::Error)]
#[error("{call} at {server} failed")]
pub struct ClientError {
    /// The name of the call, such as `secrets.write`.
    pub call: &'static str,
    /// The server used for the last attempt.
    pub server: String,
    /// The error returned by the server or detected by the client.
    #[source]
    pub error: PublicError,
    /// The number of attempts.
    pub attempts: u32,
    /// True if the call may have changed something.
    pub is_change: bool,
}

/// Why [`load`](crate::load) or [`write`](fn@crate::write) has failed. It never contains a value or a token.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AppError {
    /// An environment variable is missing or invalid.
    #[error("{0}")]
    Settings(String),
    /// A call has failed. If its kind is [retryable](ErrorKind::retryable), a write may or may not have been applied.
    #[error("{}: {}", .0.server, .0.error)]
    Failed(Box<ClientError>),
    /// The write was committed, and only the wait for it has failed.
    #[error("the write was committed, but the wait has failed: {}: {}", error.server, error.error)]
    Committed {
        /// The position of the write.
        position: types::Position,
        /// Why the values are not live.
        error: Box<ClientError>,
    },
}

impl From<ClientError> for AppError {
    fn from(error: ClientError) -> Self {
        Self::Failed(error.into())
    }
}

impl From<ConfigError> for AppError {
    fn from(error: ConfigError) -> Self {
        Self::Settings(types::with_causes(&error))
    }
}

impl ClientError {
    /// Creates the error for a read-only call with one attempt.
    pub(crate) fn new(call: &'static str, server: &str, error: PublicError) -> Self {
        Self { call, server: server.to_owned(), error, attempts: 1, is_change: false }
    }

    /// Uses the client's own request id if the server gave none.
    pub(crate) fn or_request_id(mut self, id: &str) -> Self {
        if self.error.request_id.is_empty() {
            self.error.request_id = id.to_owned();
        }
        self
    }

    /// Returns the error kind, which indicates how to react.
    pub fn kind(&self) -> ErrorKind {
        self.error.kind
    }

    /// Returns the id that identifies the call in the server log.
    pub fn request_id(&self) -> &str {
        &self.error.request_id
    }
}

/// Returns the error that the server sent. If it sent none, the connection has failed, and the message lists all
/// causes.
pub(crate) fn to_public_error(status: &Status) -> PublicError {
    let error = PublicError::from_status(status);
    if status.metadata().get_bin(ERROR_METADATA).is_some() || status.source().is_none() {
        return error;
    }

    let mut cause = types::and_causes(error.message, status).replace(": transport error", "");
    if was_closed(status) {
        cause.push_str(
            "; the server closed it. It may be stopping, or have too many connections: see its log or /readyz",
        );
    }

    // The transport reports a broken connection as an internal error. Use `Unavailable` instead, so that the user is
    // not told to report a bug.
    let kind = if error.kind == ErrorKind::Internal { ErrorKind::Unavailable } else { error.kind };
    let reason = find_connect_error(status).and_then(find_reason).unwrap_or(reason::CONNECTION_FAILED);
    PublicError::new(kind, format!("the connection failed: {cause}")).with_reason(reason).with_argument("cause", cause)
}

/// Returns the reason for a permanent connection failure.
fn find_reason(error: &io::Error) -> Option<&'static str> {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => {
            Some(reason::ISSUER_UNKNOWN)
        }
        Some(rustls::Error::InvalidCertificate(_)) => Some(reason::CERTIFICATE_INVALID),
        _ => (error.kind() == io::ErrorKind::PermissionDenied).then_some(reason::CONNECTION_FORBIDDEN),
    }
}

/// Whether the peer closed the connection. A server does so when it has too many connections.
fn was_closed(status: &Status) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    list_causes(status)
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|error| matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof))
}

pub(crate) fn deadline_exceeded(limit: Duration) -> PublicError {
    PublicError::new(ErrorKind::DeadlineExceeded, format!("no response within {limit:?}"))
}
