//! Reads certificates, keys and CAs from PEM files.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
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
    #[error("{path} holds no {what} in PEM form: put it back as it was, or revoke the node and let it join again")]
    NoPem { path: PathBuf, what: &'static str },
    #[error("the certificate in {path} names no node or consumer: put it back as it was, or revoke the node and let it join again")]
    Identity { path: PathBuf, source: IdentityError },
    /// Key, certificate and CA do not match, or the TLS library refuses them.
    #[error("the certificate, key or CA at {path} is not usable: put it back as it was, or revoke the node and let it join again")]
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

/// The files of a certificate and its CAs, and its private key. A node has the key in memory, because its disk may have only a locked copy.
/// An identity that is made [from files](TlsFiles) reads the key each time.
#[derive(Clone)]
pub struct TlsIdentity {
    pub files: TlsFiles,
    key: Option<Arc<Zeroizing<Vec<u8>>>>,
}

impl TlsIdentity {
    /// Uses this key, in PEM form. `files.key` then appears only in errors.
    pub fn with_key(files: TlsFiles, pem: &[u8]) -> Self {
        Self { files, key: Some(Arc::new(Zeroizing::new(pem.to_vec()))) }
    }

    /// Returns the private key in PEM form.
    pub fn expose_key(&self) -> Result<Arc<Zeroizing<Vec<u8>>>, SecretFileError> {
        self.key.clone().map_or_else(|| Ok(Arc::new(Zeroizing::new(read_secret_file(&self.files.key)?))), Ok)
    }
}

impl From<&TlsFiles> for TlsIdentity {
    fn from(files: &TlsFiles) -> Self {
        Self { files: files.clone(), key: None }
    }
}

impl From<&Self> for TlsIdentity {
    fn from(identity: &Self) -> Self {
        identity.clone()
    }
}

/// A node's certificate with its key, and the identity in it.
#[derive(Debug)]
pub(super) struct OwnCertificate {
    pub(super) key: Arc<CertifiedKey>,
    pub(super) certificate: PeerCertificate,
}

/// Reads the certificate and its key, and checks that they belong together.
pub(super) fn load_own(identity: &TlsIdentity, provider: &CryptoProvider) -> Result<OwnCertificate, TlsError> {
    let files = &identity.files;
    let chain = load_certificates(&files.cert)?;
    let certificate = PeerCertificate::read(&chain[0]).map_err(|source| TlsError::Identity { path: files.cert.clone(), source })?;
    let pem = identity.expose_key()?;
    let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|_| TlsError::NoPem { path: files.key.clone(), what: "private key" })?;
    let key = CertifiedKey::from_der(chain, key, provider).map_err(TlsError::unusable(&files.key))?;
    Ok(OwnCertificate { key: Arc::new(key), certificate })
}

/// Like [`load_own`], but the chain includes the CA. A joining node knows only the fingerprint of the CA, so the server has to show it the
/// certificate.
pub(super) fn load_own_with_authority(identity: &TlsIdentity, provider: &CryptoProvider) -> Result<OwnCertificate, TlsError> {
    let mut own = load_own(identity, provider)?;
    let last = own.key.cert.last().cloned();
    let authorities = load_certificates(&identity.files.ca)?;
    let above = last.and_then(|last| authorities.into_iter().find(|authority| authority != &last && signed_by(&last, authority)));
    if let Some(authority) = above {
        let mut key = CertifiedKey::clone(&own.key);
        key.cert.push(authority);
        own.key = Arc::new(key);
    }
    Ok(own)
}

/// True if a certificate names the authority as its issuer. This does not check the signature, because the other side verifies the chain
/// itself.
fn signed_by(certificate: &CertificateDer<'_>, authority: &CertificateDer<'_>) -> bool {
    let (certificate, authority) = (X509Certificate::from_der(certificate), X509Certificate::from_der(authority));
    matches!((certificate, authority), (Ok((_, one)), Ok((_, other))) if one.issuer() == other.subject() && one.subject() != one.issuer())
}

pub(super) fn load_roots(path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    build_root_store(load_certificates(path)?, path)
}

/// `path` appears only in errors.
pub(super) fn build_root_store(authorities: Vec<CertificateDer<'_>>, path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let mut store = RootCertStore::empty();
    for certificate in authorities {
        store.add(certificate).map_err(TlsError::unusable(path))?;
    }
    Ok(Arc::new(store))
}

/// Reads all certificates of a file, which must contain at least one.
pub(super) fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = read_checked_file(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })?;
    let found = CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>();
    match found {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(TlsError::NoPem { path: path.to_owned(), what: "certificate" }),
    }
}
