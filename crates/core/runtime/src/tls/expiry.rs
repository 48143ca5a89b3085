//! Helpers for expired certificates, which still prove an identity. Callers decide which calls such a peer may make.

use std::time::Duration;

use rustls::{CertificateError, Error, pki_types::UnixTime};
use types::UnixMillis;

use super::PeerCertificate;

/// True if a certificate was rejected only because it has expired.
pub(super) fn has_expired(error: &Error) -> bool {
    matches!(error, Error::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }))
}

/// The time at which to verify the chain of an expired certificate.
pub(super) fn last_valid_time(certificate: &PeerCertificate) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(certificate.not_after.get()))
}

pub(super) fn to_unix_millis(now: UnixTime) -> UnixMillis {
    UnixMillis::new(now.as_secs().saturating_mul(1000))
}
