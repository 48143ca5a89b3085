//! The bootstrap file, which `cluster init` writes for the first start of the first control node.
//!
//! ```text
//! founding   in the data directory, mode 0600; with a keeper, inside the locked file
//! offset  bytes  content
//! 0       8      magic "CBN-FND\0"
//! 8       1      format: 1
//! 9              postcard of `BootstrapData`: cluster, operator token's hash, CA certificate, CA key, recovery keys
//! ```
//!
//! The file holds the CA's private key in plaintext. The node deletes the file during its first start, once the
//! encrypted CA key is in the Raft log.

use std::convert::Infallible;
use std::path::Path;

use serde::{Deserialize, Serialize};
use types::ClusterId;
use zeroize::{Zeroize, Zeroizing};

use crate::EnrolError;

const MAGIC: &[u8; 8] = b"CBN-FND\0";
const FORMAT: u8 = 1;

/// The inputs to a cluster bootstrap, except the root key and the node's own identity. The CA key is wiped on drop.
/// There is no `Debug`, so it cannot be logged.
#[derive(Serialize, Deserialize)]
pub struct BootstrapData {
    pub cluster: ClusterId,
    /// The hash of the first operator's token.
    pub operator_token: [u8; 32],
    /// The CA's certificate as DER.
    pub authority_certificate: Vec<u8>,
    /// The CA's private key as PKCS#8 DER.
    pub authority_key: Vec<u8>,
    pub recovery: RecoveryKeys,
}

/// The public halves of the offline recovery key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryKeys {
    /// The Ed25519 key that verifies the statement with which a restore starts a new generation.
    pub signing: [u8; 32],
    /// The public key to which KEK epochs are sealed. The crate `seal` defines its encoding.
    pub envelope: Vec<u8>,
    /// The recovery key's signature over the first signer set, which contains only the bootstrap node. Empty if the key
    /// has not signed one.
    pub first_set: Vec<u8>,
}

impl BootstrapData {
    /// Returns the bytes of the file.
    pub fn encode(&self) -> Result<Zeroizing<Vec<u8>>, postcard::SerializerError<Infallible, Infallible>> {
        let body = Zeroizing::new(postcard::to_vec(self)?);
        Ok(Zeroizing::new([&MAGIC[..], &[FORMAT], &body].concat()))
    }

    /// Decodes the bytes of a file. The caller must wipe them. The errors name `path`.
    pub fn decode(path: &Path, bytes: &[u8]) -> Result<Self, EnrolError> {
        let corrupt = |detail: String| EnrolError::Corrupt { path: path.to_owned(), detail };
        match bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first) {
            Some((&FORMAT, body)) => postcard::from_bytes(body).map_err(|error| corrupt(error.to_string())),
            Some((&got, _)) if got > FORMAT => {
                Err(corrupt(format!("its format is {got}; this version supports {FORMAT}")))
            }
            _ => Err(corrupt("it is not a bootstrap (`founding`) file".to_owned())),
        }
    }
}

impl Drop for BootstrapData {
    fn drop(&mut self) {
        self.authority_key.zeroize();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bootstrap_file_round_trips_through_encoding() {
        let bootstrap = BootstrapData {
            cluster: ClusterId::from_bytes([1; 16]),
            operator_token: [2; 32],
            authority_certificate: vec![3; 300],
            authority_key: vec![4; 100],
            recovery: RecoveryKeys { signing: [5; 32], envelope: vec![6; 1218], first_set: vec![7; 64] },
        };

        let read = BootstrapData::decode(Path::new("founding"), &bootstrap.encode().unwrap()).unwrap();

        assert_eq!(
            (read.cluster, read.operator_token, &read.recovery),
            (bootstrap.cluster, [2; 32], &bootstrap.recovery)
        );
        assert_eq!(
            (&read.authority_certificate, &read.authority_key),
            (&bootstrap.authority_certificate, &bootstrap.authority_key)
        );
    }

    #[test]
    fn corrupt_or_newer_bootstrap_file_is_rejected() {
        for bytes in [&b""[..], b"nonsense", b"CBN-FND\0", b"CBN-FND\0\x01\x10\x01", b"CBN-FND\0\x02whatever"] {
            let error = BootstrapData::decode(Path::new("founding"), bytes).err().unwrap().to_string();
            assert!(error.contains("founding is corrupt"), "{error}");
        }
    }
}
