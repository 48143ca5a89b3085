//! Verifies server certificates. The cluster's CA must have signed the certificate for the dialled name. A client that
//! requires control nodes also rejects certificates issued to edges and relays.

use std::sync::Arc;

use rustls::{
    DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::ConfigError;

/// The organizational unit of control nodes' certificates.
const CONTROL: &str = "control";

/// Creates a verifier that trusts only these roots.
pub(crate) fn verifier(
    roots: RootCertStore,
    provider: Arc<CryptoProvider>,
    control_only: bool,
) -> Result<Arc<dyn ServerCertVerifier>, ConfigError> {
    let by_name = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
    let by_name = by_name.map_err(|error| ConfigError::Tls(Error::General(error.to_string())))?;
    Ok(if control_only { Arc::new(ControlNodeVerifier(by_name)) } else { by_name })
}

/// Rejects a certificate that the CA issued for another role than control node. A certificate without a role only needs
/// the right name.
#[derive(Debug)]
struct ControlNodeVerifier(Arc<WebPkiServerVerifier>);

fn has_other_role(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return true };
    certificate.subject().iter_organizational_unit().any(|unit| unit.as_str() != Ok(CONTROL))
}

impl ServerCertVerifier for ControlNodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.0.verify_server_cert(end_entity, intermediates, name, ocsp, now)?;
        if has_other_role(end_entity) {
            return Err(Error::General("this server is an edge or relay: use the address of a control node".into()));
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
