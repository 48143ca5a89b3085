//! Gets a cluster's CA certificate from its fingerprint, which is short enough to paste into a command.
//!
//! A control node presents the trusted CAs in the TLS handshake. One is accepted if its key has the fingerprint, and
//! if it verifies the node as it would on any later connection. Nothing is sent but the handshake.

use std::{io, sync::Arc, time::Duration};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, aws_lc_rs, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use sha2::{Digest, Sha256};
use tokio_rustls::TlsConnector;
use x509_parser::parse_x509_certificate;

use crate::{ConfigError, Proxy, connect::Dialler, server};

/// The reason why [`fetch_pinned_authority`] has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PinError {
    /// The address is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The server is reachable, but its certificate is from another CA.
    #[error("the server has no CA with this fingerprint")]
    Mismatch,
    /// The server is unreachable, or is not a control node with this name.
    #[error(transparent)]
    Connect(io::Error),
}

/// Fetches a CA certificate, as PEM, from the control node at `address`. `fingerprint` is the SHA-256 of the CA's
/// `SubjectPublicKeyInfo`, as `cinnabar cluster ca show` prints it.
///
/// # Errors
/// [`PinError`] unless the server proves that this CA has certified it.
pub async fn fetch_pinned_authority(
    address: &str,
    fingerprint: [u8; 32],
    proxy: Option<Proxy>,
    timeout: Duration,
) -> Result<String, PinError> {
    let dialler = Dialler::new(address, None, proxy)?;
    let verifier = Arc::new(PinnedVerifier { fingerprint, provider: Arc::new(aws_lc_rs::default_provider()) });

    let mut config = ClientConfig::builder_with_provider(verifier.provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(ConfigError::Tls)?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone())
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec(), types::ALPN_ALL_AUTHORITIES.to_vec()];

    let dialled = tokio::time::timeout(timeout, dialler.dial(TlsConnector::from(Arc::new(config)))).await;
    let stream = dialled.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(classify_error)?;

    let intermediates = stream.get_ref().1.peer_certificates().and_then(|chain| chain.get(1..)).unwrap_or_default();
    let authority = verifier.find_authority(intermediates).ok_or(PinError::Mismatch)?;
    Ok(crate::trust::encode_certificate(authority))
}

fn classify_error(error: io::Error) -> PinError {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => PinError::Mismatch,
        _ => PinError::Connect(error),
    }
}

#[derive(Debug)]
struct PinnedVerifier {
    fingerprint: [u8; 32],
    provider: Arc<CryptoProvider>,
}

impl PinnedVerifier {
    fn find_authority<'a>(&self, chain: &'a [CertificateDer<'a>]) -> Option<&'a CertificateDer<'a>> {
        // After a rotation, a cross-signed certificate with the same key comes before the CA's own.
        chain.iter().rfind(|der| {
            let Ok((_, certificate)) = parse_x509_certificate(der) else { return false };
            Sha256::digest(certificate.public_key().raw)[..] == self.fingerprint
        })
    }
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut roots = RootCertStore::empty();
        roots.add(self.find_authority(intermediates).ok_or(CertificateError::UnknownIssuer)?.clone())?;

        let verifier = server::verifier(roots, self.provider.clone(), true);
        let verifier = verifier.map_err(|error| Error::General(error.to_string()))?;
        verifier.verify_server_cert(end_entity, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
