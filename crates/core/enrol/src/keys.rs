//! A node's identity key and its certificate signing requests.

use std::{io, path::Path};

use rcgen::{CertificateParams, CertificateSigningRequestParams, KeyPair, PublicKeyData, SanType, string::Ia5String};
use runtime::{SecretFileError, read_secret_file, tls::CERTIFICATE_NAMES_MAX, write_secret_file};
use zeroize::Zeroizing;

use crate::EnrolError;

/// The key by which a node is registered: ECDSA on P-256, stored as PKCS#8 in PEM with mode 0600. It has no `Debug`, so
/// it cannot get into a log.
pub struct NodeKey(KeyPair);

impl NodeKey {
    pub fn generate() -> Result<Self, EnrolError> {
        KeyPair::generate().map(Self).map_err(EnrolError::Key)
    }

    /// Reads the key, or generates one if the file does not exist. A corrupt or unreadable file is not replaced,
    /// because its key may be registered.
    pub fn read_or_create(path: &Path) -> Result<Self, EnrolError> {
        match read_secret_file(path) {
            Ok(bytes) => Self::parse(path, &Zeroizing::new(bytes)),
            Err(SecretFileError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                let key = Self::generate()?;
                key.write(path)?;
                Ok(key)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the key durably.
    pub fn write(&self, path: &Path) -> Result<(), EnrolError> {
        Ok(write_secret_file(path, self.expose_pem().as_bytes())?)
    }

    /// Returns the private key in its file format.
    pub fn expose_pem(&self) -> Zeroizing<String> {
        Zeroizing::new(self.0.serialize_pem())
    }

    pub fn read(path: &Path) -> Result<Self, EnrolError> {
        Self::parse(path, &Zeroizing::new(read_secret_file(path)?))
    }

    /// Parses the content of a key's file. `path` appears only in errors.
    pub fn parse(path: &Path, bytes: &[u8]) -> Result<Self, EnrolError> {
        let corrupt = |detail: &str| EnrolError::Corrupt { path: path.to_owned(), detail: detail.to_owned() };
        let pem = std::str::from_utf8(bytes).map_err(|_| corrupt("it is not in PEM format"))?;
        KeyPair::from_pem(pem).map(Self).map_err(|_| corrupt("it contains no PEM private key"))
    }

    /// Returns the public key as DER `SubjectPublicKeyInfo`. It is the node's identity in the registry.
    pub fn public_key(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }

    /// Creates a signed certificate request for these names, as PKCS#10 in DER.
    ///
    /// # Errors
    /// [`EnrolError::Key`] if a name is invalid.
    pub fn request(&self, names: &[String]) -> Result<Vec<u8>, EnrolError> {
        let mut params = CertificateParams::default();
        for name in names.iter().take(CERTIFICATE_NAMES_MAX) {
            params.subject_alt_names.push(match name.parse() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(Ia5String::try_from(name.as_str()).map_err(EnrolError::Key)?),
            });
        }
        Ok(params.serialize_request(&self.0).map_err(EnrolError::Key)?.der().to_vec())
    }
}

/// The content of a request for a certificate. Its signature is verified, so the sender holds the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateRequest {
    /// The public key as DER `SubjectPublicKeyInfo`.
    pub public_key: Vec<u8>,
    /// The requested DNS names and IP addresses. The issuer decides which to grant.
    pub names: Vec<String>,
}

impl CertificateRequest {
    /// Reads a request (PKCS#10 in DER) and verifies its signature.
    pub fn read(der: &[u8]) -> Result<Self, EnrolError> {
        let request = CertificateSigningRequestParams::from_der(&der.into()).map_err(EnrolError::Request)?;

        let name = |name: &SanType| match name {
            SanType::DnsName(name) => Some(name.to_string()),
            SanType::IpAddress(address) => Some(address.to_string()),
            _ => None,
        };
        let names = request.params.subject_alt_names.iter().filter_map(name).take(CERTIFICATE_NAMES_MAX).collect();
        Ok(Self { public_key: request.public_key.subject_public_key_info(), names })
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    #[test]
    fn certificate_request_round_trips_and_resists_tampering() {
        let key = NodeKey::generate().unwrap();
        let names = ["edge-1.example".to_owned(), "10.0.0.7".to_owned(), "fd00::7".to_owned()];
        let request = key.request(&names).unwrap();
        assert_eq!(
            CertificateRequest::read(&request).unwrap(),
            CertificateRequest { public_key: key.public_key(), names: names.into() }
        );

        for at in 0..request.len() {
            let mut changed = request.clone();
            changed[at] ^= 1;
            // If the modified request is still accepted, it must contain the original public key.
            if let Ok(read) = CertificateRequest::read(&changed) {
                assert_eq!(read.public_key, key.public_key(), "byte {at}");
            }
        }

        assert!(CertificateRequest::read(b"").is_err());
    }

    #[test]
    fn existing_node_key_is_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.key");

        let first = NodeKey::read_or_create(&path).unwrap().public_key();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(NodeKey::read_or_create(&path).unwrap().public_key(), first);
        assert_eq!(NodeKey::read(&path).unwrap().public_key(), first);

        write_secret_file(&path, b"nonsense").unwrap();
        assert!(matches!(NodeKey::read_or_create(&path), Err(EnrolError::Corrupt { .. })));
        assert_eq!(fs::read(&path).unwrap(), b"nonsense");
    }
}
