//! Credentials for joining. A new node and its cluster must authenticate each other. A join token works in both
//! directions. A pod token authenticates only the node, so the node also needs a `JoinPin` to authenticate the cluster.

use std::{fs, path::Path};

use runtime::read_secret_file;
use seal::JoinToken;
use types::{ClusterId, Hash, prefixes};
use wire::internal::JoinRequest;
use zeroize::Zeroizing;

use crate::EnrolError;

/// The public values by which a joining node authenticates its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JoinPin {
    pub cluster: ClusterId,
    /// The fingerprint of the CA.
    pub ca: Hash,
    /// The hash of the first signer set.
    pub signers: Hash,
}

impl JoinPin {
    /// Reads a file with `CLUSTER.CA.SIGNERS` in hex digits.
    pub fn read(path: &Path) -> Result<Self, EnrolError> {
        let text = fs::read_to_string(path).map_err(|source| EnrolError::Io {
            operation: "read",
            path: path.to_owned(),
            source,
        })?;
        Self::from_text(text.trim()).ok_or_else(|| EnrolError::Pin { path: path.to_owned() })
    }

    fn from_text(text: &str) -> Option<Self> {
        let (cluster, rest) = text.split_once('.')?;
        let (ca, signers) = rest.split_once('.')?;
        Some(Self { cluster: cluster.parse().ok()?, ca: ca.parse().ok()?, signers: signers.parse().ok()? })
    }
}

/// The credential that a node presents to join.
#[derive(Clone, Copy)]
pub enum Proof<'a> {
    JoinToken(&'a JoinToken),
    /// The service account token of the edge's pod, which the kubelet keeps in `token_file`.
    Pod {
        token_file: &'a Path,
        pin: JoinPin,
    },
}

impl Proof<'_> {
    pub(crate) fn pin(self) -> JoinPin {
        match self {
            Self::JoinToken(token) => JoinPin { cluster: token.cluster(), ca: token.ca(), signers: token.signers() },
            Self::Pod { pin, .. } => pin,
        }
    }

    /// Adds this credential to a join request. A pod's token is reread each time, because it may expire between
    /// attempts.
    pub(crate) fn add_to(self, request: JoinRequest) -> Result<JoinRequest, EnrolError> {
        match self {
            Self::JoinToken(token) => Ok(JoinRequest { token: token.expose_secret().to_vec(), ..request }),
            Self::Pod { token_file, .. } => {
                let bytes = Zeroizing::new(read_secret_file(token_file)?);
                let text =
                    str::from_utf8(&bytes).map(str::trim).ok().filter(|text| text.starts_with(prefixes::SIGNED_TOKEN));
                let pod_token = text.ok_or_else(|| EnrolError::PodToken { path: token_file.to_owned() })?.to_owned();
                Ok(JoinRequest { pod_token, ..request })
            }
        }
    }
}
