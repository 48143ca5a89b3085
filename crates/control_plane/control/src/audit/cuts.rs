//! A *cut* is a signed record that old entries were truncated from the audit log. The node signs it with the same key
//! that signs the replication stream.

use std::sync::Arc;

use consensus::CutSigner;
use feed::Signers;
use types::{ClusterId, NodeId};

pub(crate) struct Cuts {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) keys: Arc<Signers>,
}

impl CutSigner for Cuts {
    fn cluster(&self) -> ClusterId {
        self.cluster
    }

    fn node(&self) -> NodeId {
        self.node
    }

    fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        self.keys.current().sign_bytes(bytes)
    }
}
