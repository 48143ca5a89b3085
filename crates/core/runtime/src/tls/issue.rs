//! The cluster's own certificate authority. Its key signs the certificates of the cluster's nodes.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, SanType, SubjectPublicKeyInfo, string::Ia5String,
};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use time::OffsetDateTime;
use types::{Hash, UnixMillis};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{CertifiedRole, PeerIdentity};
use crate::{config::CERTIFICATE_NAMES_MAX, files::sha256};

#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    #[error("cannot create a certificate for {whom}")]
    Make { whom: String, source: rcgen::Error },
    #[error("not a CA certificate")]
    NoAuthority,
    #[error("the CA key does not match the CA certificate")]
    OtherKey,
}

/// The period in which a certificate is valid. Only whole seconds are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub not_before: UnixMillis,
    pub not_after: UnixMillis,
}

/// The lifetime of a cluster's CA. Nodes do not check it: they trust the CA's key until an operator rotates it.
pub const AUTHORITY_LIFETIME: Duration = Duration::from_secs(30 * 365 * 86_400);
/// The date to which CA certificates are backdated: 2020-01-01.
const AUTHORITY_NOT_BEFORE: UnixMillis = UnixMillis::new(1_577_836_800_000);
/// Certificates are backdated by up to this much, to tolerate clock skew.
const BACKDATED_MAX: Duration = Duration::from_secs(3600);

impl Validity {
    /// Reads the validity period of a DER certificate.
    pub fn read(certificate: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
        let convert =
            |time: x509_parser::time::ASN1Time| UnixMillis::new(u64::try_from(time.timestamp()).unwrap_or(0) * 1000);
        Some(Self {
            not_before: convert(certificate.validity().not_before),
            not_after: convert(certificate.validity().not_after),
        })
    }

    /// Valid from now for `lifetime`. To tolerate clock skew, the start is backdated by a tenth of the lifetime, up to
    /// an hour.
    pub fn lease(now: UnixMillis, lifetime: Duration) -> Self {
        let backdated = (lifetime / 10).min(BACKDATED_MAX).as_millis() as u64;
        Self { not_before: UnixMillis::new(now.get().saturating_sub(backdated)), not_after: now.plus(lifetime) }
    }
}

/// The content of a certificate for a node or consumer.
#[derive(Clone, Copy, Debug)]
pub struct Leaf<'a> {
    pub identity: &'a PeerIdentity,
    /// The node's role. A consumer has none.
    pub role: Option<CertifiedRole>,
    /// The holder's public key, as a DER `SubjectPublicKeyInfo`.
    pub public_key: &'a [u8],
    /// DNS names and addresses of the holder. Every certificate also contains `localhost`, `127.0.0.1` and `::1`.
    pub names: &'a [String],
    pub validity: Validity,
}

#[derive(Clone, Debug, Default)]
pub struct LeafExtras {
    pub endorsements: super::Endorsements,
    /// The holder cannot use the certificate as a TLS client.
    pub is_server_only: bool,
}

/// A CA certificate and its key. Deliberately not `Debug`: only [`Issuer::create`] ever exposes the key.
pub struct Issuer {
    certificate: CertificateDer<'static>,
    fingerprint: Hash,
    inner: rcgen::Issuer<'static, KeyPair>,
}

impl Issuer {
    /// Creates an authority with this name. Also returns its private key as PKCS#8 DER, which the caller must wipe.
    pub fn create(name: &str, validity: Validity) -> Result<(Self, Vec<u8>), IssueError> {
        let failed = |source| IssueError::Make { whom: name.to_owned(), source };
        let key = KeyPair::generate().map_err(failed)?;
        let bytes = key.serialize_der();
        Ok((Self::self_signed(name, validity, key)?, bytes))
    }

    /// Creates a new certificate for an authority with this name and key.
    pub(crate) fn self_signed(name: &str, validity: Validity, key: KeyPair) -> Result<Self, IssueError> {
        let failed = |source| IssueError::Make { whom: name.to_owned(), source };
        let certificate = authority_params(name, validity).self_signed(&key).map_err(failed)?.der().clone();
        Self::from_parts(certificate, key)
    }

    /// Opens an authority from its certificate (DER) and key (PKCS#8 DER).
    pub fn open(certificate: &[u8], key: &[u8]) -> Result<Self, IssueError> {
        let failed = |source| IssueError::Make { whom: "the CA's key".to_owned(), source };
        let key = KeyPair::try_from(&PrivatePkcs8KeyDer::from(key)).map_err(failed)?;
        Self::from_parts(certificate.to_vec().into(), key)
    }

    fn from_parts(certificate: CertificateDer<'static>, key: KeyPair) -> Result<Self, IssueError> {
        let fingerprint = authority_fingerprint(&certificate).ok_or(IssueError::NoAuthority)?;
        if fingerprint != sha256(&rcgen::PublicKeyData::subject_public_key_info(&key)) {
            return Err(IssueError::OtherKey);
        }

        let inner = rcgen::Issuer::from_ca_cert_der(&certificate, key).map_err(|_| IssueError::NoAuthority)?;
        Ok(Self { certificate, fingerprint, inner })
    }

    /// The CA's certificate in DER form.
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// The SHA-256 of the CA's `SubjectPublicKeyInfo`, which join tokens contain.
    pub fn fingerprint(&self) -> Hash {
        self.fingerprint
    }

    /// Cross-signs the next CA, so that a node that trusts this CA also trusts its successor. Returns DER.
    pub fn cross_sign(&self, next: &Self, validity: Validity) -> Result<Vec<u8>, IssueError> {
        let (_, certificate) = X509Certificate::from_der(&next.certificate).map_err(|_| IssueError::NoAuthority)?;
        let name = read_common_name(&certificate).ok_or(IssueError::NoAuthority)?;
        let failed = |source| IssueError::Make { whom: name.to_owned(), source };
        let key = SubjectPublicKeyInfo::from_der(certificate.public_key().raw).map_err(failed)?;

        let mut params = authority_params(name, validity);
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(&key, &self.inner).map_err(failed)?.der().to_vec())
    }

    pub fn name(&self) -> String {
        let Ok((_, certificate)) = X509Certificate::from_der(&self.certificate) else { return String::new() };
        read_common_name(&certificate).unwrap_or_default().to_owned()
    }

    /// Issues a DER certificate for both server and client authentication.
    pub fn issue(&self, leaf: &Leaf<'_>) -> Result<Vec<u8>, IssueError> {
        self.issue_with(leaf, &LeafExtras::default())
    }

    pub fn issue_with(&self, leaf: &Leaf<'_>, extras: &LeafExtras) -> Result<Vec<u8>, IssueError> {
        let failed = |source| IssueError::Make { whom: leaf.identity.to_string(), source };
        let key = SubjectPublicKeyInfo::from_der(leaf.public_key).map_err(failed)?;
        let mut params = certificate_params(&format!("cinnabar {}", leaf.identity), leaf.validity);
        if let Some(role) = leaf.role {
            params.distinguished_name.push(DnType::OrganizationalUnitName, role.name());
        }

        let identity = SanType::URI(Ia5String::try_from(leaf.identity.to_string()).map_err(failed)?);
        let loopback = [
            SanType::DnsName(Ia5String::try_from("localhost").map_err(failed)?),
            SanType::IpAddress(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            SanType::IpAddress(IpAddr::V6(Ipv6Addr::LOCALHOST)),
        ];
        params.subject_alt_names = std::iter::once(identity).chain(loopback).collect();
        for name in leaf.names.iter().take(CERTIFICATE_NAMES_MAX) {
            let name = match name.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(Ia5String::try_from(name.as_str()).map_err(failed)?),
            };
            if !params.subject_alt_names.contains(&name) {
                params.subject_alt_names.push(name);
            }
        }

        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        if !extras.is_server_only {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        }
        params.custom_extensions.extend(extras.endorsements.to_extension());
        params.use_authority_key_identifier_extension = true;

        Ok(params.signed_by(&key, &self.inner).map_err(failed)?.der().to_vec())
    }
}

/// The SHA-256 of the `SubjectPublicKeyInfo` in a CA's certificate (DER), or `None` if this is not a CA's certificate.
pub fn authority_fingerprint(certificate: &[u8]) -> Option<Hash> {
    let (rest, certificate) = X509Certificate::from_der(certificate).ok()?;
    (rest.is_empty() && certificate.is_ca()).then(|| sha256(certificate.public_key().raw))
}

/// Prefix of the version line in a trust bundle. PEM readers skip the line (RFC 7468, section 2).
const TRUST_VERSION: &str = "cinnabar-trust-version: ";

/// Encodes trusted CAs (DER) as a trust bundle: the version line, then the certificates in order.
pub fn trust_pem<'a>(version: u32, certificates: impl IntoIterator<Item = &'a [u8]>) -> String {
    format!("{TRUST_VERSION}{version}\n{}", certificates_pem(certificates))
}

/// Returns a trust bundle's version, or 0 if it has none, as before the first CA rotation.
pub fn trust_version(text: &str) -> u32 {
    text.lines().find_map(|line| line.strip_prefix(TRUST_VERSION)?.trim().parse().ok()).unwrap_or(0)
}

/// The first certificate of a PEM file, in DER form.
pub fn first_certificate(path: &std::path::Path) -> std::io::Result<Vec<u8>> {
    use rustls::pki_types::pem::PemObject;
    CertificateDer::from_pem_slice(&crate::read_checked_file(path)?)
        .map(|der| der.to_vec())
        .map_err(std::io::Error::other)
}

/// True if the certificate names the CA's key as its issuer's key. This does not check the signature.
pub fn issued_by(certificate: &[u8], authority: &[u8]) -> bool {
    use x509_parser::{extensions::ParsedExtension, parse_x509_certificate};
    let Ok((_, certificate)) = parse_x509_certificate(certificate) else { return false };
    let Ok((_, ca)) = parse_x509_certificate(authority) else { return false };

    let authority = certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(found) => found.key_identifier.as_ref().map(|id| id.0.to_vec()),
        _ => None,
    });
    let subject = ca.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(found) => Some(found.0.to_vec()),
        _ => None,
    });
    authority.is_some() && authority == subject
}

/// Writes DER certificates as one PEM text, in their order.
pub fn certificates_pem<'a>(certificates: impl IntoIterator<Item = &'a [u8]>) -> String {
    let lines = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    let block = |der: &[u8]| pem::encode_config(&pem::Pem::new("CERTIFICATE", der), lines);
    certificates.into_iter().map(block).collect()
}

fn read_common_name<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a str> {
    certificate.subject().iter_common_name().next()?.as_str().ok()
}

fn certificate_params(common_name: &str, validity: Validity) -> CertificateParams {
    let date = |time: UnixMillis| {
        OffsetDateTime::from_unix_timestamp((time.get() / 1000) as i64).unwrap_or(OffsetDateTime::UNIX_EPOCH)
    };

    let mut params = CertificateParams::default();
    params.not_before = date(validity.not_before);
    params.not_after = date(validity.not_after);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

fn authority_params(name: &str, validity: Validity) -> CertificateParams {
    // Start the validity period far in the past. If this machine's clock is ahead, some clients would otherwise reject
    // the CA certificate as not yet valid, and that certificate is never renewed.
    let mut params =
        certificate_params(name, Validity { not_before: validity.not_before.min(AUTHORITY_NOT_BEFORE), ..validity });
    // The path length is unlimited, because an authority also signs the certificate of its successor.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

#[cfg(test)]
mod tests {
    use types::{ClusterId, NodeId};

    use super::*;
    use crate::tls::PeerCertificate;

    const VALIDITY: Validity =
        Validity { not_before: UnixMillis::new(1_800_000_000_000), not_after: UnixMillis::new(1_800_086_400_000) };

    #[test]
    fn reloaded_ca_issues_certificates_as_the_same_authority() {
        let (created, key) = Issuer::create("a CA", VALIDITY).unwrap();
        let opened = Issuer::open(created.certificate(), &key).unwrap();
        assert_eq!(opened.fingerprint(), created.fingerprint());
        assert_eq!(authority_fingerprint(created.certificate()), Some(created.fingerprint()));

        let holder = KeyPair::generate().unwrap();
        let identity = PeerIdentity::Node { cluster: ClusterId::from_bytes([1; 16]), node: NodeId::new(7) };
        let public_key = rcgen::PublicKeyData::subject_public_key_info(&holder);
        let names = ["control-1.example".to_owned(), "10.0.0.1".to_owned()];
        let leaf =
            |role| Leaf { identity: &identity, role, public_key: &public_key, names: &names, validity: VALIDITY };

        for role in [CertifiedRole::Control, CertifiedRole::Edge, CertifiedRole::Relay] {
            let peer = PeerCertificate::read(&opened.issue(&leaf(Some(role))).unwrap()).unwrap();
            assert_eq!(
                (&peer.identity, peer.role, peer.may_control()),
                (&identity, Some(role), role == CertifiedRole::Control)
            );
        }

        // Older certificates do not contain a role.
        let peer = PeerCertificate::read(&opened.issue(&leaf(None)).unwrap()).unwrap();
        assert_eq!((peer.role, peer.may_control()), (None, true));
        assert_eq!((peer.identity, peer.public_key, peer.not_after), (identity, public_key, VALIDITY.not_after));
        assert_eq!(peer.names, ["localhost", "127.0.0.1", "::1", "control-1.example", "10.0.0.1"]);
    }

    #[test]
    fn loading_a_ca_rejects_mismatched_key_or_invalid_certificate() {
        let (one, key) = Issuer::create("one", VALIDITY).unwrap();
        let (other, _) = Issuer::create("two", VALIDITY).unwrap();

        assert!(matches!(Issuer::open(other.certificate(), &key), Err(IssueError::OtherKey)));
        assert!(matches!(Issuer::open(b"nonsense", &key), Err(IssueError::NoAuthority)));
        assert!(Issuer::open(one.certificate(), b"nonsense").is_err());
    }
}
