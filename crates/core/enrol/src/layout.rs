//! The files of a node's identity.
//!
//! ```text
//! DATA/identity/          mode 0700, unless [tls] and [keys] set other paths
//!   node.key              the identity key (PKCS#8, PEM)
//!   node.pem              its certificate, then the CA's (PEM); written last
//!   node.pem.serving      the longer-lived certificate of an edge's listeners (PEM)
//!   ca.pem                the trusted CA certificates (PEM)
//!   envelope.key          opens envelopes of key epochs
//!   signing.key           signs the feed; control nodes only
//!   signers               the first signer set, by record or hash
//!   peers                 the control nodes as of the last join or renewal
//!   peers.discovered      the control nodes in an edge's replica, in the same format
//!   keys.locked           with a keeper, this has the three private keys instead
//! ```

use std::path::{Path, PathBuf};

use runtime::{
    config::{ControlConfig, EdgeConfig, IDENTITY_DIR, TlsFiles},
    tls::PeerCertificate,
};

use crate::EnrolError;

/// The file that an edge leaves in its data directory once it knows that it was removed or revoked.
pub const REVOKED_FILE: &str = "revoked";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Certificate, identity key and CA.
    pub tls: TlsFiles,
    /// The key that opens envelopes.
    pub envelope_key: PathBuf,
    /// The key that signs the feed. Edges have none.
    pub signing_key: Option<PathBuf>,
    pub signers: PathBuf,
    /// The file that lists the control nodes as of the last join or certificate renewal.
    pub peers: PathBuf,
}

impl Layout {
    pub fn control(config: &ControlConfig) -> Self {
        let dir = config.node.data_dir.join(IDENTITY_DIR);
        Self {
            tls: config.tls.clone(),
            envelope_key: config.keys.node.clone(),
            signing_key: Some(config.keys.signing.clone()),
            signers: dir.join("signers"),
            peers: dir.join("peers"),
        }
    }

    pub fn edge(config: &EdgeConfig) -> Self {
        Self {
            tls: config.tls.clone(),
            envelope_key: config.keys.node.clone(),
            signing_key: None,
            signers: config.keys.signers.clone(),
            peers: config.node.data_dir.join(IDENTITY_DIR).join("peers"),
        }
    }

    /// Returns the path of the file that lists the control nodes last seen in the state. `node leave` uses it, as does
    /// a node that has lost its replica or log.
    pub fn discovered_peers(&self) -> PathBuf {
        self.peers.with_extension("discovered")
    }

    /// Returns true if the node has a certificate. The certificate is written last, so the other identity files then
    /// exist too.
    pub fn is_enrolled(&self) -> bool {
        self.tls.cert.exists()
    }

    /// Reads the node's certificate.
    pub fn certificate(&self) -> Result<PeerCertificate, EnrolError> {
        let path = &self.tls.cert;
        PeerCertificate::read_pem(path).map_err(|source| EnrolError::Io {
            operation: "read the certificate",
            path: path.clone(),
            source,
        })
    }

    /// Lists the directories that hold these files, each once.
    pub fn dirs(&self) -> Vec<&Path> {
        let files = [&self.tls.cert, &self.tls.key, &self.tls.ca, &self.envelope_key, &self.signers, &self.peers];
        let mut dirs: Vec<&Path> =
            files.into_iter().chain(&self.signing_key).filter_map(|file| file.parent()).collect();
        dirs.sort_unstable();
        dirs.dedup();
        dirs
    }

    /// Creates the missing directories, accessible only to the owner.
    pub fn make_dirs(&self, disk: &dyn seams::Disk) -> Result<(), EnrolError> {
        for dir in self.dirs() {
            disk.create_dir_all(dir).map_err(|source| EnrolError::Io {
                operation: "create",
                path: dir.to_owned(),
                source,
            })?;
        }
        Ok(())
    }
}
