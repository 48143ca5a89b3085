//! Errors of joining, renewing, and reading an identity.

use std::{io, path::PathBuf};

use runtime::{
    SecretFileError,
    tls::{IdentityError, IssueError, TlsError},
};

#[derive(Debug, thiserror::Error)]
pub enum EnrolError {
    #[error("cannot {operation} {}", path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    File(#[from] SecretFileError),
    #[error("{} is corrupt: {detail}. Restore the file, or revoke the node and rejoin it", path.display())]
    Corrupt {
        path: PathBuf,
        /// The kind of corruption, such as "it is empty".
        detail: String,
    },
    #[error("{} has no usable join token: {detail}. Create one with `cinnabar node token create`", path.display())]
    Token {
        path: PathBuf,
        /// The problem, such as "it does not contain text".
        detail: String,
    },
    #[error("{} has no pin: write the `pin` value from `cinnabar issuer audiences` to this file", path.display())]
    Pin { path: PathBuf },
    #[error("{} has no pod token: mount a projected service account token at this path", path.display())]
    PodToken { path: PathBuf },
    #[error("cannot generate a key or a certificate request")]
    Key(#[source] rcgen::Error),
    #[error("the certificate request is malformed or not signed by its own key")]
    Request(#[source] rcgen::Error),
    #[error(transparent)]
    Issue(#[from] IssueError),
    #[error("cannot set up TLS")]
    Tls(#[from] TlsError),
    #[error("the received certificate does not identify a node")]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Keeper(#[from] keeper::KeeperError),
    #[error(transparent)]
    Seal(#[from] seal::SealError),
    #[error("invalid response from {endpoint}: {detail}")]
    Reply {
        endpoint: String,
        /// The problem, such as "it contains no certificate".
        detail: String,
    },
    #[error("{what} failed at every endpoint: {attempts}")]
    Nowhere {
        what: &'static str,
        /// The failure at each endpoint.
        attempts: String,
    },
    #[error("the control plane at {endpoint} refused: {message}")]
    Rejected {
        endpoint: String,
        /// The reason, and what to do next.
        message: String,
    },
}
