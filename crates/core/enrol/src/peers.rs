//! The list of control nodes that a node received when it joined or last renewed its certificate.
//!
//! ```text
//! peers   in the identity directory
//! a line with the checksum of the rest (`runtime::write_checked_file`)
//! offset  bytes  content
//! 0       1      format: 1
//! 1              postcard of a list: node, address, public key
//! ```
//!
//! The node trusts this list until it has the replicated node registry. An edge receives the registry in its first
//! sync. A control node receives it after being added to the cluster.

use std::{io, path::Path};

use serde::{Deserialize, Serialize};
use types::NodeId;

use crate::EnrolError;

const FORMAT: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub node: NodeId,
    /// The address at which other nodes reach this control node, as HOST:PORT.
    pub address: String,
    /// The control node's key in the registry, as DER `SubjectPublicKeyInfo`.
    pub public_key: Vec<u8>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peers(pub Vec<Peer>);

impl Peers {
    pub fn find(&self, node: NodeId) -> Option<&Peer> {
        self.0.iter().find(|peer| peer.node == node)
    }

    pub fn addresses(&self) -> impl Iterator<Item = runtime::config::HostPort> {
        self.0.iter().filter_map(|peer| peer.address.parse().ok())
    }

    /// Writes the file durably.
    pub fn write(&self, path: &Path) -> Result<(), EnrolError> {
        Ok(runtime::write_checked_file(path, &self.encode(path)?)?)
    }

    pub(crate) fn encode(&self, path: &Path) -> Result<Vec<u8>, EnrolError> {
        postcard::serialize_with_flavor(&self.0, vec![FORMAT])
            .map_err(|error| EnrolError::Corrupt { path: path.to_owned(), detail: error.to_string() })
    }

    /// Reads the file. If there is none, the list is empty.
    pub fn read(path: &Path) -> Result<Self, EnrolError> {
        match runtime::read_checked_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(source) => Err(EnrolError::Io { operation: "read", path: path.to_owned(), source }),
            Ok(bytes) => Self::decode(path, &bytes),
        }
    }

    /// Reads the list of discovered control nodes. An unreadable file counts as empty, because the node rebuilds the
    /// list from its state.
    pub fn read_discovered(path: &Path) -> Self {
        Self::read(path).unwrap_or_else(|error| {
            tracing::warn!(
                error = types::with_causes(&error),
                "cannot read the discovered control nodes; rebuilding the list"
            );
            Self::default()
        })
    }

    /// Decodes the bytes of a file. The errors name `path`.
    pub fn decode(path: &Path, bytes: &[u8]) -> Result<Self, EnrolError> {
        let corrupt = |detail: String| EnrolError::Corrupt { path: path.to_owned(), detail };
        match bytes.split_first() {
            Some((&FORMAT, body)) => postcard::from_bytes(body).map(Self).map_err(|error| corrupt(error.to_string())),
            Some((&got, _)) => Err(corrupt(format!("its format is {got}; this version supports {FORMAT}"))),
            None => Err(corrupt("it is empty".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn peers_file_round_trips_and_detects_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("peers");
        assert_eq!(Peers::read(&path).unwrap(), Peers::default());

        let peers = Peers(vec![Peer {
            node: NodeId::new(2),
            address: "control-2.example:7400".into(),
            public_key: vec![1, 2, 3],
        }]);
        peers.write(&path).unwrap();
        assert_eq!(Peers::read(&path).unwrap(), peers);
        assert!(peers.find(NodeId::new(2)).is_some() && peers.find(NodeId::new(1)).is_none());

        for bytes in [&b""[..], b"\x02", b"\x01\x05"] {
            fs::write(&path, bytes).unwrap();
            assert!(matches!(Peers::read(&path), Err(EnrolError::Corrupt { .. })));
        }
    }
}
