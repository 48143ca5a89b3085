//! The certificate authorities (CAs) that a node trusts, stored in a PEM file that follows the replicated state.
//!
//! ```text
//! cinnabar-check: 64 hex digits    SHA-256 of what follows (`runtime::write_checked_file`)
//! cinnabar-trust-version: 3        present once the CA has been rotated
//! -----BEGIN CERTIFICATE-----      the current CA
//! -----BEGIN CERTIFICATE-----      former CAs that are still trusted, newest first
//! ```
//!
//! **Invariants**
//! 1. [`Trust::write_if_newer`] never replaces a newer version by an older one. A control node may have sent a list
//!    that is ahead of this node's own state.
//! 2. The file is replaced atomically by a rename, and is never empty.

use std::{fs, path::Path};

use runtime::{
    tls::{authority_fingerprint, first_certificate, issued_by, trust_pem, trust_version},
    write_checked_file,
};
use state::record::TrustRecord;
use types::UnixMillis;

use crate::EnrolError;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trust {
    /// The version of the CA list. It starts at 0, and is incremented whenever the list changes.
    pub version: u32,
    /// The certificates as DER, with the current CA first.
    pub certificates: Vec<Vec<u8>>,
}

impl Trust {
    /// Returns the CAs in the state that are still trusted at `now`, by this node's clock. So even a disconnected node
    /// stops trusting a former CA on time.
    pub fn from_record(record: &TrustRecord, now: UnixMillis) -> Self {
        let former = record.former.iter().rev().filter(|former| former.drop_by.is_none_or(|by| now < by));
        let certificates = std::iter::once(&record.certificate).chain(former.map(|former| &former.certificate));
        Self { version: record.version, certificates: certificates.cloned().collect() }
    }

    /// Builds the CA list from a control node's response. Returns `None` if the CA has never been rotated, or if the
    /// response contains no CA certificate.
    pub fn from_reply(version: u32, certificates: impl IntoIterator<Item = Vec<u8>>) -> Option<Self> {
        let certificates: Vec<_> =
            certificates.into_iter().filter(|der| authority_fingerprint(der).is_some()).collect();
        (version > 0 && !certificates.is_empty()).then_some(Self { version, certificates })
    }

    /// Returns the text of the file.
    pub fn pem(&self) -> String {
        trust_pem(self.version, self.certificates.iter().map(Vec::as_slice))
    }

    /// Returns the version of the CA list stored at `path`, or 0 if the file cannot be read.
    pub fn version_in(path: &Path) -> u32 {
        fs::read_to_string(path).map_or(0, |pem| trust_version(&pem))
    }

    /// Returns true if this list should replace a file's content. It must have a later version, or the same version
    /// with fewer CAs left.
    pub fn supersedes(&self, pem: &str) -> bool {
        let version = trust_version(pem);
        let count = pem.matches("-----BEGIN CERTIFICATE-----").count();
        !self.certificates.is_empty()
            && (self.version > version || self.version == version && self.certificates.len() < count)
    }

    /// Writes the file durably, unless its content is at least as new. Returns true if it was written.
    pub fn write_if_newer(&self, path: &Path) -> Result<bool, EnrolError> {
        if !self.supersedes(&fs::read_to_string(path).unwrap_or_default()) {
            return Ok(false);
        }
        write_checked_file(path, self.pem().as_bytes())?;
        Ok(true)
    }

    /// Whether the current CA issued the first certificate in a file.
    pub fn has_issued(&self, certificate: &Path) -> Result<bool, EnrolError> {
        let failed =
            |source| EnrolError::Io { operation: "read the certificate", path: certificate.to_owned(), source };
        let der = first_certificate(certificate).map_err(failed)?;
        Ok(self.certificates.first().is_some_and(|authority| issued_by(&der, authority)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use runtime::{
        read_checked_file,
        tls::{Issuer, Validity, certificates_pem},
        write_secret_file,
    };
    use state::record::FormerAuthority;

    use super::*;

    #[test]
    fn trust_file_is_only_replaced_by_a_newer_list() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ca.pem");
        let validity = Validity::lease(UnixMillis::new(1_800_000_000_000), Duration::from_secs(3600));
        let authority = |name: &str| Issuer::create(name, validity).unwrap().0.certificate().to_vec();
        let old = authority("1");
        let new = authority("2");

        write_secret_file(&path, certificates_pem([old.as_slice()]).as_bytes()).unwrap();
        assert_eq!(Trust::version_in(&path), 0);

        let second = Trust::from_reply(2, [new.clone(), b"no certificate".to_vec()]).unwrap();
        assert_eq!(second.certificates, [new]);
        assert!(second.write_if_newer(&path).unwrap());

        let first = Trust { version: 1, certificates: vec![old] };
        for stale in [&first, &second] {
            assert!(!stale.write_if_newer(&path).unwrap());
            assert_eq!(read_checked_file(&path).unwrap(), second.pem().as_bytes());
        }

        let former = |number: u32, drop_by| FormerAuthority {
            number,
            certificate: authority("former"),
            crossed: Vec::new(),
            keep_until: UnixMillis::new(0),
            drop_by,
        };
        let record = TrustRecord {
            version: 5,
            former: vec![former(1, None), former(2, Some(UnixMillis::new(100)))],
            ..TrustRecord::first(second.certificates[0].clone())
        };

        let trust_at = |now: u64| Trust::from_record(&record, UnixMillis::new(now));
        assert_eq!([trust_at(99), trust_at(100)].map(|trust| trust.certificates.len()), [3, 2]);
        assert!(
            trust_at(99).write_if_newer(&path).unwrap() && trust_at(100).write_if_newer(&path).unwrap(),
            "a former CA expires without a version change"
        );
        assert!(!trust_at(99).write_if_newer(&path).unwrap() && !trust_at(100).write_if_newer(&path).unwrap());

        write_secret_file(&path, second.pem().as_bytes()).unwrap();
        assert!(
            Trust::from_reply(3, Vec::new()).is_none()
                && !Trust { version: 3, certificates: Vec::new() }.write_if_newer(&path).unwrap()
        );
        assert_eq!(
            first_certificate(&path).unwrap(),
            second.certificates[0],
            "the version line is not part of a certificate"
        );
    }
}
