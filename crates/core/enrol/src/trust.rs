//! The certificate authorities (CAs) that a node trusts, stored in a PEM file that follows the replicated state.
//!
//! ```text
//! cinnabar-check: 64 hex digits    SHA-256 of what follows (`runtime::write_checked_file`)
//! cinnabar-trust-version: 3        present once the CA has been rotated
//! -----BEGIN CERTIFICATE-----      the current CA
//! -----BEGIN CERTIFICATE-----      former CAs that are still trusted, newest first
//! ```

use runtime::tls::{TlsIdentity, authority_fingerprint, issued_by, trust_pem, trust_version};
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

    /// Returns true if this list should replace a file's content. It must have a later version, or the same version
    /// with fewer CAs left.
    pub fn supersedes(&self, pem: &str) -> bool {
        let version = trust_version(pem);
        let count = pem.matches("-----BEGIN CERTIFICATE-----").count();
        !self.certificates.is_empty()
            && (self.version > version || self.version == version && self.certificates.len() < count)
    }

    /// Whether the current CA issued the node's certificate.
    pub fn has_issued(&self, identity: &TlsIdentity) -> Result<bool, EnrolError> {
        let der = identity.read_certificate_der()?;
        Ok(self.certificates.first().is_some_and(|authority| issued_by(&der, authority)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use runtime::tls::{Issuer, Validity, certificates_pem};
    use state::record::FormerAuthority;

    use super::*;

    fn create_authority(name: &str) -> Vec<u8> {
        let validity = Validity::lease(UnixMillis::new(1_800_000_000_000), Duration::from_secs(3600));
        Issuer::create(name, validity).unwrap().0.certificate().to_vec()
    }

    #[test]
    fn only_a_later_list_with_certificates_supersedes() {
        let old = create_authority("1");
        let new = create_authority("2");
        let second = Trust::from_reply(2, [new.clone(), b"no certificate".to_vec()]).unwrap();
        assert_eq!(second.certificates, [new]);
        assert!(second.supersedes(&certificates_pem([old.as_slice()])));

        let first = Trust { version: 1, certificates: vec![old] };
        let empty = Trust { version: 3, certificates: Vec::new() };
        for other in [&first, &second, &empty] {
            assert!(!other.supersedes(&second.pem()));
        }
        assert_eq!(Trust::from_reply(3, Vec::new()), None);
    }

    #[test]
    fn former_authority_expires_without_a_version_change() {
        let former = |number: u32, drop_by| FormerAuthority {
            number,
            certificate: create_authority("former"),
            crossed: Vec::new(),
            keep_until: UnixMillis::new(0),
            drop_by,
        };
        let record = TrustRecord {
            version: 5,
            former: vec![former(1, None), former(2, Some(UnixMillis::new(100)))],
            ..TrustRecord::first(create_authority("current"))
        };

        let [before, after] = [99, 100].map(|now| Trust::from_record(&record, UnixMillis::new(now)));
        assert_eq!([before.certificates.len(), after.certificates.len()], [3, 2]);
        assert!(after.supersedes(&before.pem()));
        assert!(!before.supersedes(&after.pem()));
    }
}
