//! TLS for browsers. The operator provides the certificate, so it carries no cluster identity. Client certificates are
//! never requested, because a browser may then show a dialog.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::ArcSwapOption;
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio_rustls::TlsAcceptor;
use types::UnixMillis;
use zeroize::Zeroizing;

use super::{TlsError, Validity, material::load_certificates, provider};
use crate::read_secret_file;

/// The configuration of a TLS listener for browsers. Clones share the certificate, even after it was reloaded.
#[derive(Clone, Debug)]
pub struct BrowserTls {
    files: Arc<Files>,
    config: Arc<ServerConfig>,
}

#[derive(Debug)]
struct Files {
    cert: PathBuf,
    key: PathBuf,
    loaded: ArcSwapOption<CertifiedKey>,
}

impl BrowserTls {
    /// Checks that the files can be loaded, and that the certificate is valid now.
    pub fn check_files(cert: &Path, key: &Path, now: UnixMillis) -> Result<Validity, TlsError> {
        let problem = match Validity::read(&load_certified_key(read_chain(cert)?, key)?.cert[0]) {
            None => "contains no X.509 certificate",
            Some(validity) if now < validity.not_before => "contains a certificate that is not valid yet",
            Some(validity) if now >= validity.not_after => "contains a certificate that has expired",
            Some(validity) => return Ok(validity),
        };
        Err(TlsError::OwnFile { path: cert.to_owned(), problem, source: None })
    }

    /// Creates the configuration without reading the files. Handshakes fail until [`Self::reload_if_renewed`] has
    /// succeeded.
    pub fn new(cert: &Path, key: &Path) -> Result<Self, TlsError> {
        let files = Arc::new(Files { cert: cert.to_owned(), key: key.to_owned(), loaded: ArcSwapOption::empty() });
        let builder = ServerConfig::builder_with_provider(provider());
        let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(TlsError::unusable(cert))?;

        let mut config = builder.with_no_client_auth().with_cert_resolver(files.clone());
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self { files, config: Arc::new(config) })
    }

    /// Reloads both files if the certificate has changed, and returns whether it has. On error, the old certificate
    /// stays in use.
    pub fn reload_if_renewed(&self) -> Result<bool, TlsError> {
        let chain = read_chain(&self.files.cert)?;
        if self.files.loaded.load().as_ref().is_some_and(|loaded| loaded.cert == chain) {
            return Ok(false);
        }

        self.files.loaded.store(Some(Arc::new(load_certified_key(chain, &self.files.key)?)));
        Ok(true)
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.config.clone())
    }
}

impl ResolvesServerCert for Files {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.loaded.load_full()
    }
}

fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    load_certificates(path).map_err(|error| match error {
        TlsError::NoPem { path, .. } => {
            TlsError::OwnFile { path, problem: "contains no certificate in PEM format", source: None }
        }
        other => other,
    })
}

fn load_certified_key(chain: Vec<CertificateDer<'static>>, path: &Path) -> Result<CertifiedKey, TlsError> {
    let reject = |problem, source| TlsError::OwnFile { path: path.to_owned(), problem, source };
    let pem = Zeroizing::new(read_secret_file(path)?);
    let key = PrivateKeyDer::from_pem_slice(&pem)
        .map_err(|_| reject("contains no private key in PEM format, or the key is password-protected", None))?;

    let pair = CertifiedKey::from_der(chain, key, &provider())
        .map_err(|error| reject("is not a usable key for the first certificate of the chain", Some(error)))?;
    if pair.key.algorithm() == rustls::SignatureAlgorithm::ED25519 {
        return Err(reject("is an Ed25519 key, which browsers do not accept: use RSA or ECDSA", None));
    }
    Ok(pair)
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SignatureAlgorithm};
    use rustls::{ClientConfig, RootCertStore};
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::write_secret_file;

    const HOST: &str = "secrets.example";

    /// Returns a root CA certificate, a server chain with one intermediate CA, and the server's key.
    fn issue(algorithm: &'static SignatureAlgorithm) -> (CertificateDer<'static>, String, String) {
        let authority = |name: &str| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params
        };

        let root = CertifiedIssuer::self_signed(authority("root"), KeyPair::generate().unwrap()).unwrap();
        let intermediate =
            CertifiedIssuer::signed_by(authority("between"), KeyPair::generate().unwrap(), &root).unwrap();
        let key = KeyPair::generate_for(algorithm).unwrap();
        let leaf = CertificateParams::new([HOST.to_owned()]).unwrap().signed_by(&key, &intermediate).unwrap();
        (root.der().clone(), leaf.pem() + &intermediate.pem(), key.serialize_pem())
    }

    async fn is_accepted(tls: &BrowserTls, root: &CertificateDer<'static>) -> bool {
        let mut roots = RootCertStore::empty();
        roots.add(root.clone()).unwrap();
        let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().unwrap();
        let browser = TlsConnector::from(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()));

        let (near, far) = tokio::io::duplex(1 << 16);
        let (connected, accepted) =
            tokio::join!(browser.connect(HOST.try_into().unwrap(), near), tls.acceptor().accept(far));
        connected.is_ok() && accepted.is_ok()
    }

    #[tokio::test]
    async fn renewed_browser_certificate_requires_its_matching_key() {
        let dir = tempfile::tempdir().unwrap();
        let cert = dir.path().join("a.pem");
        let key = dir.path().join("a.key");
        let write = |path: &Path, text: &str| write_secret_file(path, text.as_bytes()).unwrap();
        let (old_root, chain, private) = issue(&rcgen::PKCS_RSA_SHA256);
        let tls = BrowserTls::new(&cert, &key).unwrap();
        assert!(tls.reload_if_renewed().is_err() && !is_accepted(&tls, &old_root).await);

        write(&cert, &chain);
        write(&key, &private);
        let is_valid_at = |ms| BrowserTls::check_files(&cert, &key, UnixMillis::new(ms)).is_ok();
        assert_eq!([0, 1_800_000_000_000, u64::MAX].map(is_valid_at), [false, true, false]);
        assert!(tls.reload_if_renewed().unwrap());
        assert!(!tls.reload_if_renewed().unwrap());

        let (new_root, chain, private) = issue(&rcgen::PKCS_ECDSA_P256_SHA256);
        write(&cert, &chain);
        assert!(matches!(tls.reload_if_renewed(), Err(TlsError::OwnFile { path, .. }) if path == key));
        assert!(is_accepted(&tls, &old_root).await);

        write(&key, &private);
        assert!(tls.reload_if_renewed().unwrap());
        assert!(is_accepted(&tls, &new_root).await);
    }
}
