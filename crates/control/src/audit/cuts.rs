//! When old entries are truncated from the audit log, the node signs a record of the cut, with the same key that signs
//! the chain of changes.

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
