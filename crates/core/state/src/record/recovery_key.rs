//! Records for replacing the recovery key, since feature level 12.

use serde::{Deserialize, Serialize};
use types::{ClusterId, Generation, Hash, LogIndex, NodeId, Position, UnixMillis};

use crate::{Propagated, RecordError, ReplacementStatement, Statement, format::stored, statement::Fields};

/// States that a recovery key has a successor. The key `from` signs this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkStatement {
    pub cluster: ClusterId,
    /// The Ed25519 public keys.
    pub from: [u8; 32],
    pub to: [u8; 32],
    /// The SHA-256 of the successor's public key for envelopes.
    pub envelope_key: Hash,
}

impl LinkStatement {
    pub fn new(cluster: ClusterId, from: [u8; 32], to: [u8; 32], envelope_key: &[u8]) -> Self {
        Self { cluster, from, to, envelope_key: crate::digest::sha256(envelope_key) }
    }
}

impl Statement for LinkStatement {
    const LABEL: &'static str = "cinnabar recovery link v1";
    const TYPE: u8 = 11;

    fn fields(&self, field: &mut dyn FnMut(&[u8])) {
        field(self.cluster.as_bytes());
        field(&self.from);
        field(&self.to);
        field(self.envelope_key.as_bytes());
    }

    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self {
            cluster: ClusterId::from_bytes(fields.take()?),
            from: fields.take()?,
            to: fields.take()?,
            envelope_key: Hash::from_bytes(fields.take()?),
        })
    }
}

/// States that a generation belongs to the cluster of a recovery key, although a former key has begun it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OriginStatement {
    pub cluster: ClusterId,
    pub generation: Generation,
    /// The hash of that generation's first signer set.
    pub signer_set_hash: Hash,
}

impl OriginStatement {
    /// Names the generation of `state`. Returns `None` if the state is empty.
    pub fn naming(state: &Propagated) -> Result<Option<Self>, RecordError> {
        Ok(ReplacementStatement::naming(state)?.map(|ReplacementStatement { cluster, replaced, signer_set_hash }| {
            Self { cluster, generation: replaced, signer_set_hash }
        }))
    }
}

impl Statement for OriginStatement {
    const LABEL: &'static str = "cinnabar origin v1";
    const TYPE: u8 = 12;

    fn fields(&self, field: &mut dyn FnMut(&[u8])) {
        field(self.cluster.as_bytes());
        field(&self.generation.get().to_be_bytes());
        field(self.signer_set_hash.as_bytes());
    }

    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self {
            cluster: ClusterId::from_bytes(fields.take()?),
            generation: Generation::new(fields.u32()?),
            signer_set_hash: Hash::from_bytes(fields.take()?),
        })
    }
}

/// A link with its signature, which may not be verified yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryLink {
    pub statement: LinkStatement,
    #[serde(with = "crate::packed::vec")]
    pub signature: Vec<u8>,
}

/// The last links that lead to the present recovery key, oldest first. One record, which edges hold too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryLinksRecord {
    pub links: Vec<RecoveryLink>,
}
stored!(RecoveryLinksRecord, "a record of recovery key links");

impl RecoveryLinksRecord {
    /// An edge that has missed more replacements than this must join again after a restore.
    pub const KEPT: usize = 256;

    pub fn push(&mut self, link: RecoveryLink) {
        self.links.push(link);
        self.links.drain(..self.links.len().saturating_sub(Self::KEPT));
    }

    /// The former keys, newest first.
    pub fn list_former_keys(&self) -> impl DoubleEndedIterator<Item = [u8; 32]> {
        self.links.iter().rev().map(|link| link.statement.from)
    }
}

/// Exists once `token recover` may have used the present key. It names who may still replace that key. Control only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryUseRecord {
    /// `None` if the only uses may be those below feature level 12, which left no record.
    pub last: Option<UnixMillis>,
    /// The hashes of the tokens that administered the cluster before the first use.
    pub administrators: Vec<[u8; 32]>,
    /// The control nodes of that time.
    pub nodes: Vec<NodeId>,
}
stored!(RecoveryUseRecord, "a record of the recovery key's use");

/// The last replacement of the recovery key. Control only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryJobRecord {
    pub began: UnixMillis,
    /// The change that gave edges the link.
    pub position: Position,
    /// The nodes that had their old keys when the present stage began.
    pub waiting: Vec<NodeId>,
    /// The newest CA that the old key may have opened.
    pub authority: u32,
    /// Whether a control node's old keys open the present CA, so that it has yet to be replaced.
    pub replaces_authority: bool,
    /// `token recover` may have used a former key, and nobody has confirmed what its tokens did.
    pub needs_review: bool,
    pub stage: RecoveryStage,
}
stored!(RecoveryJobRecord, "a record of the recovery key's replacement");

impl RecoveryJobRecord {
    pub const fn rotated_at(&self) -> Option<UnixMillis> {
        if let RecoveryStage::Rotated { time, .. } = self.stage { Some(time) } else { None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryStage {
    NodeKeys,
    Keks,
    /// The CA is replaced in this stage too.
    Values,
    /// A backup must include the command at `index`.
    Rotated {
        index: LogIndex,
        time: UnixMillis,
    },
}
