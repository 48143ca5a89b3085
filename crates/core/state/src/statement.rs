//! Statements are the bytes that nodes sign. Each type has its own label, so a signature of one type is never valid for
//! another.
//!
//! A signature covers the label and the fields in order, each with its length in front (4 bytes, big-endian). `feed`
//! creates and verifies signatures. A signed statement names its signer, and the version of the signer set that has the
//! signer's key.
//!
//! ```text
//! offset  bytes  content of an encoded signed statement; numbers are big-endian
//! 0       1      format: 1
//! 1       1      type: 1 batch, 2 checkpoint, 5 backup, 6 access, 7 revocation
//!                (3 is reserved; 4 is in `generation.rs`)
//! 2       n      fields: cluster 16, chain 4, generation 4, revision 8, hash 32, and then
//!                batch: state root 32; checkpoint: state root 32, time 8;
//!                backup: state root 32, header 32
//!                revocation: cluster 16 and node 8, nothing else
//! 2+n     8      signer's node id
//! 10+n    4      version of the signer set
//! 14+n    64     Ed25519 signature
//! ```

use std::fmt;

use bytes::Bytes;
use types::{ChainId, ClusterId, Generation, Hash, NodeId, Position, Revision, TokenId, UnixMillis};

use crate::record::SignerSetRecord;

/// A type of statement.
pub trait Statement: Sized + Copy {
    /// Provides domain separation in the signed bytes.
    const LABEL: &'static str;
    /// The type tag in the stored bytes. 3 is unused: it belonged to a type that was never stored.
    const TYPE: u8;

    /// Calls `field` with each field's bytes, in order.
    fn fields(&self, field: &mut dyn FnMut(&[u8]));

    /// Reads the fields from stored bytes. Returns `None` if they are truncated.
    fn read(fields: &mut Fields<'_>) -> Option<Self>;

    /// The bytes that are signed.
    fn signing_bytes(&self) -> Vec<u8> {
        let mut bytes = start_with_label(Self::LABEL);
        self.fields(&mut |field| push_part(&mut bytes, field));
        bytes
    }
}

fn start_with_label(label: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256);
    push_part(&mut bytes, label.as_bytes());
    bytes
}

fn push_part(bytes: &mut Vec<u8>, part: &[u8]) {
    bytes.extend_from_slice(&(part.len() as u32).to_be_bytes());
    bytes.extend_from_slice(part);
}

/// A cursor over the unread bytes of a statement.
#[derive(Debug)]
pub struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    /// Checks the format and the type of a stored statement, and returns the rest.
    pub(crate) const fn after_header<T: Statement>(bytes: &'a [u8]) -> Result<Self, StatementError> {
        match bytes {
            [] | [_] => Err(StatementError::Length { bytes: bytes.len() }),
            [1, kind, rest @ ..] if *kind == T::TYPE => Ok(Self(rest)),
            [1, kind, ..] => Err(StatementError::Type { got: *kind, expected: T::TYPE }),
            [got, ..] => Err(StatementError::Newer { got: *got }),
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*taken)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_be_bytes)
    }

    pub(crate) fn position(&mut self) -> Option<Position> {
        Some(Position::new(Generation::new(self.u32()?), Revision::new(self.u64()?)))
    }
}

/// States the hash of the chain at a position, and the state root there. This covers every change set up to the
/// position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchStatement {
    pub cluster: ClusterId,
    pub chain: ChainId,
    pub position: Position,
    /// The hash of the change set at that position.
    pub chain_hash: Hash,
    /// The state root at `position`.
    pub state_root: Hash,
}

impl Statement for BatchStatement {
    const LABEL: &'static str = "cinnabar seal v1";
    const TYPE: u8 = 1;

    fn fields(&self, field: &mut dyn FnMut(&[u8])) {
        field(self.cluster.as_bytes());
        field(&self.chain.get().to_be_bytes());
        field(&self.position.generation.get().to_be_bytes());
        field(&self.position.revision.get().to_be_bytes());
        field(self.chain_hash.as_bytes());
        field(self.state_root.as_bytes());
    }

    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self {
            cluster: ClusterId::from_bytes(fields.take()?),
            chain: ChainId::new(fields.u32()?),
            position: fields.position()?,
            chain_hash: Hash::from_bytes(fields.take()?),
            state_root: Hash::from_bytes(fields.take()?),
        })
    }
}

/// A batch statement with a timestamp, attesting that the state was still current at that log time. Only checkpoints
/// establish a replica's age and renew leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointStatement {
    pub cluster: ClusterId,
    pub chain: ChainId,
    pub position: Position,
    /// The hash of the change set at that position.
    pub chain_hash: Hash,
    /// The state root at `position`.
    pub state_root: Hash,
    /// Log time, as advanced by a tick.
    pub time: UnixMillis,
}

impl CheckpointStatement {
    /// The same statement without the time.
    pub const fn batch(&self) -> BatchStatement {
        BatchStatement {
            cluster: self.cluster,
            chain: self.chain,
            position: self.position,
            chain_hash: self.chain_hash,
            state_root: self.state_root,
        }
    }
}

impl Statement for CheckpointStatement {
    const LABEL: &'static str = "cinnabar checkpoint v1";
    const TYPE: u8 = 2;

    fn fields(&self, field: &mut dyn FnMut(&[u8])) {
        self.batch().fields(field);
        field(&self.time.get().to_be_bytes());
    }

    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let BatchStatement { cluster, chain, position, chain_hash, state_root } = BatchStatement::read(fields)?;
        Some(Self { cluster, chain, position, chain_hash, state_root, time: UnixMillis::new(fields.u64()?) })
    }
}

/// States that a node has saved the state at a position to the backup with this header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupStatement {
    pub cluster: ClusterId,
    pub chain: ChainId,
    pub position: Position,
    /// The hash of the change set at that position.
    pub chain_hash: Hash,
    /// The state root at `position`.
    pub state_root: Hash,
    /// SHA-256 of the backup's header, which holds the hash of all its records.
    pub header: Hash,
}

impl Statement for BackupStatement {
    const LABEL: &'static str = "cinnabar archive v1";
    const TYPE: u8 = 5;

    fn fields(&self, field: &mut dyn FnMut(&[u8])) {
        let Self { cluster, chain, position, chain_hash, state_root, header } = *self;
        BatchStatement { cluster, chain, position, chain_hash, state_root }.fields(field);
        field(header.as_bytes());
    }

    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let BatchStatement { cluster, chain, position, chain_hash, state_root } = BatchStatement::read(fields)?;
        Some(Self { cluster, chain, position, chain_hash, state_root, header: Hash::from_bytes(fields.take()?) })
    }
}

/// States that a node was revoked. Erasing a node's keys cannot be undone, so the node does so only when it receives
/// this signed statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RevocationStatement {
    pub cluster: ClusterId,
    /// The revoked node. Its number is never used again.
    pub node: NodeId,
}

impl Statement for RevocationStatement {
    const LABEL: &'static str = "cinnabar revocation v1";
    const TYPE: u8 = 7;

    fn fields(&self, field: &mut dyn FnMut(&[u8])) {
        field(self.cluster.as_bytes());
        field(&self.node.get().to_be_bytes());
    }

    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self { cluster: ClusterId::from_bytes(fields.take()?), node: NodeId::new(fields.u64()?) })
    }
}

/// States that a control node has sent these certificates and CAs, to a node that cannot verify its TLS certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RenewalStatement {
    pub cluster: ClusterId,
    /// The hash of the node's challenge and the response.
    pub digest: Hash,
}

impl Statement for RenewalStatement {
    const LABEL: &'static str = "cinnabar renewal v1";
    const TYPE: u8 = 8;

    fn fields(&self, field: &mut dyn FnMut(&[u8])) {
        field(self.cluster.as_bytes());
        field(self.digest.as_bytes());
    }

    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self { cluster: ClusterId::from_bytes(fields.take()?), digest: Hash::from_bytes(fields.take()?) })
    }
}

/// States that the holder of a token may administer the cluster. The offline recovery key signs this when all operators
/// are locked out. It is sent, but never stored. It omits the cluster id, because each cluster is bootstrapped with its
/// own recovery key. Only a restored copy of a cluster has the same key, and accepts the same statements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccessStatement {
    pub token: TokenId,
    /// SHA-256 of the token.
    pub hash: Hash,
    pub expires: UnixMillis,
    /// The time of signing. A statement that is too old is rejected.
    pub signed: UnixMillis,
}

impl Statement for AccessStatement {
    const LABEL: &'static str = "cinnabar access v1";
    const TYPE: u8 = 6;

    fn fields(&self, field: &mut dyn FnMut(&[u8])) {
        field(self.token.as_bytes());
        field(self.hash.as_bytes());
        field(&self.expires.get().to_be_bytes());
        field(&self.signed.get().to_be_bytes());
    }

    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self {
            token: TokenId::from_bytes(fields.take()?),
            hash: Hash::from_bytes(fields.take()?),
            expires: UnixMillis::new(fields.u64()?),
            signed: UnixMillis::new(fields.u64()?),
        })
    }
}

impl SignerSetRecord {
    /// The bytes that members of the previous set sign to approve this one. Each member signs once.
    pub fn signing_bytes(&self, cluster: ClusterId) -> Vec<u8> {
        let mut bytes = start_with_label("cinnabar signer set v1");
        push_part(&mut bytes, cluster.as_bytes());
        push_part(&mut bytes, &self.version.to_be_bytes());
        push_part(&mut bytes, &self.threshold.to_be_bytes());
        for member in &self.keys {
            push_part(&mut bytes, &member.node.get().to_be_bytes());
            push_part(&mut bytes, &member.key);
        }
        bytes
    }
}

/// A statement with a signature, which may not be verified yet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Signed<T> {
    pub statement: T,
    pub signer: NodeId,
    /// The version of the signer set that has the signer's key.
    pub signer_set: u32,
    /// Ed25519 over [`Statement::signing_bytes`].
    pub signature: [u8; 64],
}

/// The bytes are not a signed statement of the wanted type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StatementError {
    #[error("signed statement has format {got}, but this build supports up to 1; a newer Cinnabar wrote it")]
    Newer { got: u8 },
    #[error("signed statement of type {got}, expected {expected}")]
    Type { got: u8, expected: u8 },
    #[error("signed statement of {bytes} bytes is truncated or too long")]
    Length { bytes: usize },
}

impl<T: Statement> Signed<T> {
    /// Returns the stored bytes, in the layout described in the module docs.
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(256);
        bytes.extend_from_slice(&[1, T::TYPE]);
        self.statement.fields(&mut |field| bytes.extend_from_slice(field));
        bytes.extend_from_slice(&self.signer.get().to_be_bytes());
        bytes.extend_from_slice(&self.signer_set.to_be_bytes());
        bytes.extend_from_slice(&self.signature);
        bytes.into()
    }

    /// Decodes stored bytes. This does not verify the signature.
    pub fn decode(bytes: &[u8]) -> Result<Self, StatementError> {
        let length = StatementError::Length { bytes: bytes.len() };
        let mut fields = Fields::after_header::<T>(bytes)?;
        let signed = Self::read_fields(&mut fields).ok_or(length)?;
        if fields.is_empty() { Ok(signed) } else { Err(length) }
    }

    fn read_fields(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self {
            statement: T::read(fields)?,
            signer: NodeId::new(fields.u64()?),
            signer_set: fields.u32()?,
            signature: fields.take()?,
        })
    }
}

impl<T: fmt::Debug> fmt::Debug for Signed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Signed({:?} by node {}, set {})", self.statement, self.signer, self.signer_set)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch() -> BatchStatement {
        BatchStatement {
            cluster: ClusterId::from_bytes([1; 16]),
            chain: ChainId::new(0),
            position: Position::new(Generation::new(2), Revision::new(3)),
            chain_hash: Hash::from_bytes([4; 32]),
            state_root: Hash::from_bytes([5; 32]),
        }
    }

    fn checkpoint() -> CheckpointStatement {
        let BatchStatement { cluster, chain, position, chain_hash, state_root } = batch();
        CheckpointStatement { cluster, chain, position, chain_hash, state_root, time: UnixMillis::new(6) }
    }

    fn signed<T>(statement: T) -> Signed<T> {
        Signed { statement, signer: NodeId::new(7), signer_set: 8, signature: [9; 64] }
    }

    #[test]
    fn signed_statement_survives_encoding_and_decoding() {
        assert_eq!(Signed::decode(&signed(batch()).encode()), Ok(signed(batch())));
        assert_eq!(Signed::decode(&signed(checkpoint()).encode()), Ok(signed(checkpoint())));
        assert_eq!(signed(batch()).encode().len(), 2 + 96 + 76);
        assert_eq!(signed(checkpoint()).encode().len(), 2 + 104 + 76);
    }

    #[test]
    fn decoding_rejects_malformed_signed_statements() {
        let bytes = signed(batch()).encode();
        assert_eq!(Signed::<CheckpointStatement>::decode(&bytes), Err(StatementError::Type { got: 1, expected: 2 }));

        for length in 0..bytes.len() {
            assert_eq!(
                Signed::<BatchStatement>::decode(&bytes[..length]),
                Err(StatementError::Length { bytes: length }),
                "{length}"
            );
        }

        let mut long = bytes.to_vec();
        long.push(0);
        assert!(Signed::<BatchStatement>::decode(&long).is_err());

        long[0] = 2;
        assert_eq!(Signed::<BatchStatement>::decode(&long), Err(StatementError::Newer { got: 2 }));
    }

    #[test]
    fn signature_covers_label_and_every_field() {
        let base = batch().signing_bytes();
        assert!(base.starts_with(b"\0\0\0\x10cinnabar seal v1\0\0\0\x10"));

        let others = [
            BatchStatement { cluster: ClusterId::from_bytes([2; 16]), ..batch() },
            BatchStatement { chain: ChainId::new(1), ..batch() },
            BatchStatement { position: Position::new(Generation::new(3), Revision::new(3)), ..batch() },
            BatchStatement { position: Position::new(Generation::new(2), Revision::new(4)), ..batch() },
            BatchStatement { chain_hash: Hash::from_bytes([6; 32]), ..batch() },
            BatchStatement { state_root: Hash::from_bytes([6; 32]), ..batch() },
        ];
        for other in others {
            assert_ne!(other.signing_bytes(), base, "{other:?}");
        }

        assert!(!checkpoint().signing_bytes().starts_with(&base));
        assert_eq!(checkpoint().batch(), batch());
    }
}
