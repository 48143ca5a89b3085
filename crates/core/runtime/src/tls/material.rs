//! Reads certificates, keys and CAs from PEM files.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::ArcSwapOption;
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SigningKey},
};

use x509_parser::prelude::{FromDer, X509Certificate};
use zeroize::Zeroizing;

use super::{IdentityError, PeerCertificate};
use crate::{SecretFileError, config::TlsFiles, read_checked_file, read_secret_file};

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file that the operator has provided cannot be used.
    #[error("{path} {problem}")]
    OwnFile { path: PathBuf, problem: &'static str, source: Option<rustls::Error> },
    #[error("cannot read the certificates in {path}")]
    Read { path: PathBuf, source: io::Error },
    /// The file with the private key cannot be used.
    #[error(transparent)]
    KeyFile(#[from] SecretFileError),
    /// The file does not contain the expected kind of PEM data.
    #[error("{path} contains no {what} in PEM format: restore the file, or revoke the node and rejoin")]
    NoPem { path: PathBuf, what: &'static str },
    #[error(
        "the certificate in {path} does not identify a node or consumer: restore the file, or revoke the node and \
         rejoin"
    )]
    Identity { path: PathBuf, source: IdentityError },
    /// Key, certificate and CA do not match, or the TLS library rejects them.
    #[error("the certificate, key or CA at {path} is not usable: restore the file, or revoke the node and rejoin")]
    Unusable {
        /// The file that was read last.
        path: PathBuf,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl TlsError {
    pub(super) fn unusable<E: std::error::Error + Send + Sync + 'static>(path: &Path) -> impl FnOnce(E) -> Self {
        |source| Self::Unusable { path: path.to_owned(), source: Box::new(source) }
    }
}

/// The paths of a certificate and its CAs, plus the private key. A node keeps the key in memory, because it may be
/// encrypted on disk. An identity created [from files](TlsFiles) reads the key on each use.
#[derive(Clone)]
pub struct TlsIdentity {
    pub files: TlsFiles,
    pub unsaved: super::UnsavedFiles,
    /// The private key in PEM form, shared by clones. After a key replacement it contains several keys, newest first.
    key: Arc<ArcSwapOption<Zeroizing<Vec<u8>>>>,
}

impl TlsIdentity {
    /// Uses this key, in PEM form. `files.key` then appears only in errors.
    pub fn with_key(files: TlsFiles, pem: &[u8]) -> Self {
        Self {
            files,
            unsaved: Default::default(),
            key: Arc::new(ArcSwapOption::from_pointee(Zeroizing::new(pem.to_vec()))),
        }
    }

    /// Replaces the private key. The new key takes effect when a certificate is next loaded.
    pub fn set_key(&self, pem: &[u8]) {
        self.key.store(Some(Arc::new(Zeroizing::new(pem.to_vec()))));
    }

    /// Parses the private keys, newest first. Fails if there is none.
    pub(super) fn load_keys(&self) -> Result<Vec<Arc<dyn SigningKey>>, TlsError> {
        let pem = self.expose_key()?;
        let path = &self.files.key;
        let load = |key| super::provider().key_provider.load_private_key(key).map_err(TlsError::unusable(path));

        match PrivateKeyDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>() {
            Ok(keys) if !keys.is_empty() => keys.into_iter().map(load).collect(),
            _ => Err(TlsError::NoPem { path: path.clone(), what: "private key" }),
        }
    }

    /// Returns the private key in PEM form.
    pub fn expose_key(&self) -> Result<Arc<Zeroizing<Vec<u8>>>, SecretFileError> {
        match self.key.load_full() {
            Some(pem) => Ok(pem),
            None => Ok(Arc::new(Zeroizing::new(read_secret_file(&self.files.key)?))),
        }
    }
}

impl From<&TlsFiles> for TlsIdentity {
    fn from(files: &TlsFiles) -> Self {
        Self { files: files.clone(), unsaved: Default::default(), key: Arc::default() }
    }
}

impl From<&Self> for TlsIdentity {
    fn from(identity: &Self) -> Self {
        identity.clone()
    }
}

/// This node's TLS certificate and private key, together with the node identity parsed from the certificate.
#[derive(Debug)]
pub(super) struct OwnCertificate {
    pub(super) key: Arc<CertifiedKey>,
    pub(super) certificate: PeerCertificate,
}

/// Reads the certificate and its key, and checks that they belong together.
pub(super) fn load_own(identity: &TlsIdentity) -> Result<OwnCertificate, TlsError> {
    let files = &identity.files;
    let chain = identity.load_certificates(&files.cert)?;
    let certificate =
        PeerCertificate::read(&chain[0]).map_err(|source| TlsError::Identity { path: files.cert.clone(), source })?;

    // Try every key, because during a key replacement the certificate may still be for the previous one.
    let key = identity
        .load_keys()?
        .into_iter()
        .map(|key| CertifiedKey::new(chain.clone(), key))
        .find(|key| key.keys_match().is_ok());
    let key = key
        .ok_or(rustls::Error::from(rustls::InconsistentKeys::KeyMismatch))
        .map_err(TlsError::unusable(&files.key))?;
    Ok(OwnCertificate { key: Arc::new(key), certificate })
}

/// Returns the path of the certificate that an edge's listeners present. That certificate is for server authentication
/// only, and stays valid through a control plane outage.
pub fn serving_certificate_path(files: &TlsFiles) -> PathBuf {
    files.cert.with_added_extension("serving")
}

impl TlsIdentity {
    pub(super) fn load_certificates(&self, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        parse_certificates(path, self.unsaved.read(path))
    }

    pub(super) fn load_roots(&self) -> Result<Arc<RootCertStore>, TlsError> {
        build_root_store(self.load_certificates(&self.files.ca)?, &self.files.ca)
    }

    pub fn read_certificate_der(&self) -> Result<Vec<u8>, TlsError> {
        Ok(self.load_certificates(&self.files.cert)?[0].to_vec())
    }

    pub fn read_certificate(&self) -> Result<PeerCertificate, TlsError> {
        PeerCertificate::read(&self.read_certificate_der()?)
            .map_err(|source| TlsError::Identity { path: self.files.cert.clone(), source })
    }

    /// Returns the certificate that an edge's listeners present, as DER. Returns `None` unless it was issued together
    /// with the node certificate `own`. The two can differ, because older releases renew only the node certificate.
    pub fn read_serving_certificate(&self, own: &PeerCertificate) -> Option<Vec<u8>> {
        let der = self.load_certificates(&serving_certificate_path(&self.files)).ok()?[0].to_vec();
        let serving = PeerCertificate::read(&der).ok()?;

        // Certificates that were issued together differ only in their expiry.
        let is_match = PeerCertificate { not_after: own.not_after, ..serving } == *own;
        is_match.then_some(der)
    }
}

/// Like [`load_own`], but appends the CA to the chain. A joining node knows only the CA's fingerprint, so the server
/// must present the CA certificate.
pub(super) fn load_own_with_authority(identity: &TlsIdentity) -> Result<OwnCertificate, TlsError> {
    let mut own = load_own(identity)?;
    let last = own.key.cert.last().cloned();
    let authorities = identity.load_certificates(&identity.files.ca)?;
    let issuer = last.and_then(|last| {
        authorities.into_iter().find(|authority| authority != &last && names_issuer(&last, authority))
    });

    let chain = &mut Arc::make_mut(&mut own.key).cert;
    chain.extend(issuer);
    if let Some(serving) = identity.read_serving_certificate(&own.certificate) {
        chain[0] = serving.into();
    }
    Ok(own)
}

/// True if a certificate names the authority as its issuer. This does not check the signature, because the other side
/// verifies the chain itself.
fn names_issuer(certificate: &CertificateDer<'_>, authority: &CertificateDer<'_>) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return false };
    let Ok((_, authority)) = X509Certificate::from_der(authority) else { return false };
    certificate.issuer() == authority.subject() && certificate.subject() != certificate.issuer()
}

pub(super) fn load_roots(path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    build_root_store(load_certificates(path)?, path)
}

/// Builds a trust store from CA certificates. `path` is used only in error messages.
pub(super) fn build_root_store(
    authorities: Vec<CertificateDer<'_>>,
    path: &Path,
) -> Result<Arc<RootCertStore>, TlsError> {
    let mut store = RootCertStore::empty();
    for certificate in authorities {
        store.add(certificate).map_err(TlsError::unusable(path))?;
    }
    Ok(Arc::new(store))
}

/// Reads all certificates of a file, which must contain at least one.
pub(super) fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    parse_certificates(path, read_checked_file(path))
}

fn parse_certificates(path: &Path, read: io::Result<Vec<u8>>) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = read.map_err(|source| TlsError::Read { path: path.to_owned(), source })?;
    let found = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>();
    match found {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(TlsError::NoPem { path: path.to_owned(), what: "certificate" }),
    }
}
