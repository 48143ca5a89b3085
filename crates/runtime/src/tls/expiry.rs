//! Handles expired certificates. They still prove an identity. Other code decides which calls such a peer may make.

use std::time::Duration;

use rustls::{CertificateError, Error, pki_types::UnixTime};
use types::UnixMillis;

use super::PeerCertificate;

/// True if a certificate was rejected only because it has expired.
pub(super) fn has_expired(error: &Error) -> bool {
    matches!(error, Error::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }))
}

/// The last moment at which the certificate was valid. Its chain and key are verified for this time.
pub(super) fn last_moment(certificate: &PeerCertificate) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(certificate.not_after.get()))
}

/// Converts the time of a handshake to our type.
pub(super) fn millis(now: UnixTime) -> UnixMillis {
    UnixMillis::new(now.as_secs().saturating_mul(1000))
}
