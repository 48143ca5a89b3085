//! Signatures on audit log exports and on cuts (removals of old entries). They make the audit log verifiable without
//! its cluster.

use types::{ClusterId, Hash, NodeId};

use super::AuditCut;

/// Signs the record that is written when old audit entries are removed, using the node's own signing key.
pub trait CutSigner: Send + Sync + 'static {
    /// Returns the cluster id to include in the signed bytes.
    fn cluster(&self) -> ClusterId;

    /// Returns the node that signs.
    fn node(&self) -> NodeId;

    /// Returns an Ed25519 signature of `bytes`, which already include the domain separation label.
    fn sign(&self, bytes: &[u8]) -> [u8; 64];
}

/// A node's signature on the record that it removed old audit entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CutSignature {
    /// The node that removed the entries.
    pub node: NodeId,
    /// Its Ed25519 signature over [`AuditCut::signing_bytes`].
    pub signature: [u8; 64],
}

const LABEL: &[u8] = b"cinnabar audit cut v1\0";

impl AuditCut {
    /// Returns the bytes that are signed.
    ///
    /// ```text
    /// offset  bytes  content; numbers are big-endian
    /// 0       22     "cinnabar audit cut v1" and a zero byte
    /// 22      16     cluster
    /// 38      8      node
    /// 46      8      sequence
    /// 54      32     hash
    /// 86      8      index in the Raft log
    /// 94      8      log time
    /// ```
    pub fn signing_bytes(&self, cluster: ClusterId, node: NodeId) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(102);
        bytes.extend_from_slice(LABEL);
        bytes.extend_from_slice(cluster.as_bytes());
        bytes.extend_from_slice(&node.get().to_be_bytes());
        bytes.extend_from_slice(&self.sequence.to_be_bytes());
        bytes.extend_from_slice(self.hash.as_bytes());
        bytes.extend_from_slice(&self.index.get().to_be_bytes());
        bytes.extend_from_slice(&self.time.get().to_be_bytes());
        bytes
    }

    /// Adds a signature to the record.
    pub(super) fn signed(self, signer: &dyn CutSigner) -> Self {
        let node = signer.node();
        let signature = signer.sign(&self.signing_bytes(signer.cluster(), node));
        Self { signature: Some(CutSignature { node, signature }), ..self }
    }

    /// Signs the record again with the node's current key if `is_previous` reports that the previous key signed it.
    /// This keeps a whole export verifiable with one key after a key rotation.
    #[must_use]
    pub fn with_current_signature(
        self,
        cluster: ClusterId,
        is_previous: impl FnOnce(&[u8], &[u8; 64]) -> bool,
        sign: impl FnOnce(&[u8]) -> [u8; 64],
    ) -> Self {
        let Some(CutSignature { node, signature }) = self.signature else { return self };

        let bytes = self.signing_bytes(cluster, node);
        if is_previous(&bytes, &signature) {
            Self { signature: Some(CutSignature { node, signature: sign(&bytes) }), ..self }
        } else {
            self
        }
    }

    /// Checks that a node of the cluster signed this record. `verifies` checks a node's signature, so the caller
    /// chooses which key to trust: one from the signer sets, or one supplied by the operator.
    pub fn verify(
        &self,
        cluster: ClusterId,
        verifies: impl FnOnce(NodeId, &[u8], &[u8; 64]) -> bool,
    ) -> Result<(), CutVerifyError> {
        let CutSignature { node, signature } =
            self.signature.ok_or(CutVerifyError::Unsigned { sequence: self.sequence })?;

        let is_valid = verifies(node, &self.signing_bytes(cluster, node), &signature);
        if is_valid { Ok(()) } else { Err(CutVerifyError::Signature { sequence: self.sequence, node }) }
    }
}

/// What the signature of an export says about its lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportFormat {
    /// The writer may not have known `changes` and `reason`.
    V1,
    /// Each line has those fields if its entry has them.
    V2,
}

impl ExportFormat {
    const fn label(self) -> &'static [u8] {
        match self {
            Self::V1 => b"cinnabar audit head v1\0",
            Self::V2 => b"cinnabar audit head v2\0",
        }
    }
}

/// Returns the bytes that a node signs for an export of its audit log. They identify the first and last entry.
///
/// ```text
/// offset  bytes  content; numbers are big-endian
/// 0       23     "cinnabar audit head v1" or "… v2", and a zero byte
/// 23      16     cluster
/// 39      8      node
/// 47      8      sequence of the first entry; 0 for none
/// 55      32     hash that this entry names as the previous one
/// 87      8      sequence of the last
/// 95      32     its hash
/// ```
pub fn audit_head_signing_bytes(
    format: ExportFormat,
    cluster: ClusterId,
    node: NodeId,
    first: (u64, Hash),
    last: (u64, Hash),
) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(127);
    bytes.extend_from_slice(format.label());
    bytes.extend_from_slice(cluster.as_bytes());
    bytes.extend_from_slice(&node.get().to_be_bytes());
    for (sequence, hash) in [first, last] {
        bytes.extend_from_slice(&sequence.to_be_bytes());
        bytes.extend_from_slice(hash.as_bytes());
    }
    bytes
}

/// Why the record of removed audit entries failed verification.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CutVerifyError {
    /// The record has no signature.
    #[error("entries up to {sequence} were removed, but the truncation record is not signed")]
    Unsigned {
        /// The last entry that was removed.
        sequence: u64,
    },
    /// The signature is not the node's.
    #[error("entries up to {sequence} were removed, but the truncation record has no valid signature from node {node}")]
    Signature {
        /// The last entry that was removed.
        sequence: u64,
        /// The node that the record names.
        node: NodeId,
    },
}
