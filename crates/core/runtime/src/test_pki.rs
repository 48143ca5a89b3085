//! Certificates for tests: one CA, and a certificate for each node, all in one directory.
//!
//! The CA's key is in the same directory, so anyone who can read it can impersonate any node. This module is not built
//! into the product. It can also open the CA in a `cinnabar dev` directory.
//!
//! **Invariants**
//! 1. Every file has mode 0600, and the directory has mode 0700.
//! 2. The certificates from [`TestPki::ensure`] are valid for at least another day.
//! 3. Renewing a certificate keeps its key, for nodes and for the CA, because the node registry accepts a node only
//!    with its registered key.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use rcgen::KeyPair;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use types::{ClusterId, ConsumerRef, NodeId, UnixMillis};

use crate::{
    SecretFileError,
    config::TlsFiles,
    tls::{IssueError, Issuer, Leaf, PeerCertificate, PeerIdentity, Validity, certificates_pem, issued_by},
    write_secret_file,
};

/// The lifetime of certificates.
const LIFETIME: Duration = Duration::from_secs(90 * 86_400);
/// Certificates are renewed if they expire sooner than this, so that none expires during a day's work.
const RENEW_BEFORE: Duration = Duration::from_secs(86_400);
/// Certificates are backdated to tolerate clock skew.
const BACKDATED: Duration = Duration::from_secs(3600);

#[derive(Debug, thiserror::Error)]
pub enum TestPkiError {
    #[error("cannot {operation} {path}")]
    Io {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    File(#[from] SecretFileError),
    #[error(transparent)]
    Issue(#[from] IssueError),
    #[error("cannot generate a key for {whom}")]
    Make {
        /// The owner of the key.
        whom: String,
        #[source]
        source: rcgen::Error,
    },
}

#[derive(Clone, Debug)]
pub struct TestPki {
    dir: PathBuf,
    cluster: ClusterId,
    now: UnixMillis,
}

impl TestPki {
    /// Opens the directory. Creates a CA if there is none, or if the existing one belongs to another cluster, is
    /// corrupt or expires soon.
    ///
    /// A renewed CA keeps its key, so older certificates stay valid. After any other change they are invalid, and
    /// [`TestPki::node`] and [`TestPki::consumer`] create new ones.
    pub fn ensure(dir: &Path, cluster: ClusterId, now: UnixMillis) -> Result<Self, TestPkiError> {
        use std::os::unix::fs::DirBuilderExt;
        let created = fs::DirBuilder::new().recursive(true).mode(disk::DIR_MODE).create(dir);
        created.map_err(|source| TestPkiError::Io { operation: "create", path: dir.to_owned(), source })?;

        let pki = Self { dir: dir.to_owned(), cluster, now };
        if !pki.ca_is_usable() {
            pki.create_ca()?;
        }
        Ok(pki)
    }

    /// The file with the CA's certificate. Clients without their own certificate need it to verify servers.
    pub fn ca(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }

    /// The CA's certificate (DER) and private key (PKCS#8 DER). The caller must wipe the key.
    pub fn authority(&self) -> Result<(Vec<u8>, Vec<u8>), TestPkiError> {
        let failed = |source| TestPkiError::Make { whom: self.ca_name(), source };
        let key =
            KeyPair::from_pem(&String::from_utf8_lossy(&crate::read_secret_file(&self.ca_key())?)).map_err(failed)?;
        Ok((self.read_ca()?.to_vec(), key.serialize_der()))
    }

    fn read_ca(&self) -> Result<CertificateDer<'static>, TestPkiError> {
        let read_error =
            |source| TestPkiError::Io { operation: "read", path: self.ca(), source: io::Error::other(source) };
        CertificateDer::from_pem_file(self.ca()).map_err(read_error)
    }

    /// The files of a node. They are created if they are missing or expire soon. The certificate works for servers and
    /// clients. It contains `localhost`, `127.0.0.1` and `::1` in addition to the node's identity.
    pub fn node(&self, node: NodeId) -> Result<TlsFiles, TestPkiError> {
        self.issue(&format!("node-{node}"), &PeerIdentity::Node { cluster: self.cluster, node })
    }

    /// The files of a consumer. They are created if they are missing or expire soon.
    pub fn consumer(&self, consumer: &ConsumerRef) -> Result<TlsFiles, TestPkiError> {
        let stem = format!("consumer-{}-{}-{}", consumer.account, consumer.kind, consumer.name);
        self.issue(&stem, &PeerIdentity::Consumer { cluster: self.cluster, consumer: consumer.clone() })
    }

    fn issue(&self, stem: &str, identity: &PeerIdentity) -> Result<TlsFiles, TestPkiError> {
        let at = |extension: &str| self.dir.join(format!("{stem}.{extension}"));
        let files = TlsFiles { cert: at("pem"), key: at("key"), ca: self.ca() };
        if !self.is_usable(&files, identity) {
            self.create_certificate(&files, identity)?;
        }
        Ok(files)
    }

    /// True if the files contain this identity, signed by this CA and valid for another day.
    fn is_usable(&self, files: &TlsFiles, identity: &PeerIdentity) -> bool {
        let read = || {
            let certificate = CertificateDer::from_pem_file(&files.cert).ok()?;
            let ca = CertificateDer::from_pem_file(self.ca()).ok()?;
            fs::metadata(&files.key).ok()?;
            let signed = issued_by(&certificate, &ca);
            let peer = PeerCertificate::read(&certificate).ok()?;
            Some(signed && peer.identity == *identity && peer.not_after > self.now.plus(RENEW_BEFORE))
        };
        read().unwrap_or(false)
    }

    fn create_certificate(&self, files: &TlsFiles, identity: &PeerIdentity) -> Result<(), TestPkiError> {
        let failed = |source| TestPkiError::Make { whom: identity.to_string(), source };
        let (ca, ca_key) = self.authority()?;
        let key = load_or_generate_key(&files.key).map_err(failed)?;
        let public_key = rcgen::PublicKeyData::subject_public_key_info(&key);

        // Include the control server name, or a control node would renew the certificate immediately.
        let names = &[types::CONTROL_SERVER_NAME.to_owned()];
        let leaf = Leaf { identity, role: None, public_key: &public_key, names, validity: self.validity() };
        let certificate = Issuer::open(&ca, &ca_key)?.issue(&leaf)?;

        write_secret_file(&files.key, key.serialize_pem().as_bytes())?;
        write_secret_file(&files.cert, certificates_pem([certificate.as_slice()]).as_bytes())?;
        Ok(())
    }

    fn ca_key(&self) -> PathBuf {
        self.dir.join("ca.key")
    }

    /// Whether the CA's files are intact, valid for another day, and name this cluster as their subject.
    fn ca_is_usable(&self) -> bool {
        let read = || {
            let der = CertificateDer::from_pem_file(self.ca()).ok()?;
            let (_, ca) = x509_parser::parse_x509_certificate(&der).ok()?;
            let name = ca.subject().iter_common_name().next()?.as_str().ok()?;
            let not_after =
                UnixMillis::new(u64::try_from(ca.validity().not_after.timestamp()).ok()?.checked_mul(1000)?);

            let key =
                KeyPair::from_pem(&String::from_utf8_lossy(&crate::read_secret_file(&self.ca_key()).ok()?)).ok()?;
            let same_key = rcgen::PublicKeyData::subject_public_key_info(&key) == ca.public_key().raw;
            Some(name == self.ca_name() && same_key && not_after > self.now.plus(RENEW_BEFORE))
        };
        read().unwrap_or(false)
    }

    fn ca_name(&self) -> String {
        format!("cinnabar CA {}", self.cluster)
    }

    fn create_ca(&self) -> Result<(), TestPkiError> {
        let failed = |source| TestPkiError::Make { whom: self.ca_name(), source };
        let key = load_or_generate_key(&self.ca_key()).map_err(failed)?;
        let pem = key.serialize_pem();
        let issuer = Issuer::self_signed(&self.ca_name(), self.validity(), key)?;

        write_secret_file(&self.ca_key(), pem.as_bytes())?;
        write_secret_file(&self.ca(), certificates_pem([issuer.certificate()]).as_bytes())?;
        Ok(())
    }

    fn validity(&self) -> Validity {
        let from = self.now.get().saturating_sub(BACKDATED.as_millis() as u64);
        Validity { not_before: UnixMillis::new(from), not_after: self.now.plus(LIFETIME) }
    }
}

/// Returns the key in the file. Creates a new one if the file is missing, corrupt, or readable for others.
fn load_or_generate_key(path: &Path) -> Result<KeyPair, rcgen::Error> {
    let existing =
        crate::read_secret_file(path).ok().and_then(|bytes| KeyPair::from_pem(&String::from_utf8_lossy(&bytes)).ok());
    existing.map_or_else(KeyPair::generate, Ok)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
    const NOW: UnixMillis = UnixMillis::new(1_800_000_000_000);

    #[test]
    fn test_pki_renews_only_unusable_certificates() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("pki");
        let ensure = |cluster, now| {
            let pki = TestPki::ensure(&dir, cluster, now).unwrap();
            let files = pki.node(NodeId::new(7)).unwrap();
            (fs::read(pki.ca()).unwrap(), fs::read(&files.cert).unwrap())
        };

        let first = ensure(CLUSTER, NOW);
        assert_eq!(ensure(CLUSTER, NOW.plus(LIFETIME / 2)), first, "still good");

        let later = ensure(CLUSTER, NOW.plus(LIFETIME));
        assert!(later.0 != first.0 && later.1 != first.1, "about to expire");

        let other = ensure(ClusterId::from_bytes([2; 16]), NOW.plus(LIFETIME));
        assert!(other.0 != later.0 && other.1 != later.1, "another cluster");

        fs::write(dir.join("node-7.pem"), b"damaged").unwrap();
        assert_eq!(
            ensure(ClusterId::from_bytes([2; 16]), NOW.plus(LIFETIME)).0,
            other.0,
            "a damaged certificate leaves the CA alone"
        );
    }

    /// Certificates issued before the renewal therefore stay valid.
    #[test]
    fn renewing_test_certificates_keeps_their_keys() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("pki");
        let ensure = |now| {
            let pki = TestPki::ensure(&dir, CLUSTER, now).unwrap();
            let files = pki.node(NodeId::new(7)).unwrap();
            (CertificateDer::from_pem_file(&files.cert).unwrap(), CertificateDer::from_pem_file(&files.ca).unwrap())
        };

        let (first, _) = ensure(NOW);
        let (second, ca) = ensure(NOW.plus(LIFETIME));
        assert_ne!(first, second, "about to expire, so renewed");
        let key = |certificate: &CertificateDer<'_>| PeerCertificate::read(certificate).unwrap().public_key;
        assert_eq!(key(&first), key(&second), "the registry holds the node to its key");

        let mut roots = rustls::RootCertStore::empty();
        roots.add(ca).unwrap();
        let verifier =
            rustls::server::WebPkiClientVerifier::builder_with_provider(roots.into(), crate::tls::provider())
                .build()
                .unwrap();
        let at = |now: UnixMillis| rustls::pki_types::UnixTime::since_unix_epoch(Duration::from_millis(now.get()));
        verifier.verify_client_cert(&first, &[], at(NOW.plus(LIFETIME / 2))).unwrap();
        verifier.verify_client_cert(&second, &[], at(NOW.plus(LIFETIME))).unwrap();
    }

    #[test]
    fn test_pki_files_are_private_and_identify_the_node() {
        let temporary = tempfile::tempdir().unwrap();
        let pki = TestPki::ensure(&temporary.path().join("pki"), CLUSTER, NOW).unwrap();
        let files = pki.node(NodeId::new(7)).unwrap();

        for path in [&files.cert, &files.key, &files.ca, &pki.ca_key()] {
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600, "{}", path.display());
        }

        let peer = PeerCertificate::read(&CertificateDer::from_pem_file(&files.cert).unwrap()).unwrap();
        assert_eq!(peer.identity.to_string(), format!("spiffe://{CLUSTER}/node/7"));
        assert_eq!(peer.not_after, NOW.plus(LIFETIME));
    }
}
