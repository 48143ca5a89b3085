//! This crate's errors: [`VerifyError`] for input that a follower rejects, [`FeedError`] for anything that aborts an
//! operation.

use std::{error::Error, fmt::Display, io};

use types::{ChainId, ClusterId, Generation, NodeId, Position, UnixMillis};
use wire::internal::RefusedKind;

/// A reason to reject input from a stream or a disk. The follower always reacts in the same way: it keeps the last good
/// state, closes the stream or moves the file aside, and resyncs. Each variant has its own name, so that an alert
/// identifies the failed check.
///
/// In the fields, `got` and `at` describe the rejected input, and `have` and `want` describe this edge. `what` is the
/// kind of data, such as "batch". The follower does not reconnect to the peer for `retry_after_ms`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// The bytes do not decode as a known format.
    #[error("malformed {what}: {detail}")]
    Malformed { what: &'static str, detail: String },
    /// This message is not allowed at this point of the protocol.
    #[error("protocol: {0}")]
    Protocol(&'static str),
    #[error("{what}: got {got} bytes, but at most {max} are allowed")]
    TooLarge { what: &'static str, got: u64, max: u64 },
    /// The new state would exceed this edge's memory limit. The edge continues to serve its current state.
    #[error("the data is signed for cluster {got}, but this node is in cluster {want}")]
    WrongCluster { got: ClusterId, want: ClusterId },
    #[error("it belongs to chain {got}, but this node follows {want}")]
    WrongChain { got: ChainId, want: ChainId },
    /// The received position is in a different generation than the replica. Only a restore signed with the recovery key
    /// can change the generation.
    #[error(
        "{got} belongs to a different generation than {have}; only a signed recovery of the control plane may change it"
    )]
    WrongGeneration { got: Position, have: Position },
    /// The statement that begins this generation is missing, invalid, or not signed by the recovery key.
    #[error("generation {generation} is not trusted: {detail}")]
    UntrustedGeneration { generation: Generation, detail: String },
    /// The upstream is in another generation: either an obsolete one, or a newer one for which it has no recovery key
    /// signature. `at` is this edge's position.
    #[error(
        "the control node is in a different generation than this edge, which is at {at} ({detail}). The edge \
         keeps its state"
    )]
    OtherGeneration { at: Position, detail: String, retry_after_ms: u64 },
    /// At least one change set is missing between the last local one and the received one.
    #[error("gap: expected revision after {have}, got {got}")]
    Gap { have: Position, got: Position },
    /// The local chain already contains the received change set.
    #[error("repeat: {got} arrived again, but the chain is already at {have}")]
    Repeat { have: Position, got: Position },
    /// The change set's predecessor is not the last local change set.
    #[error("wrong previous hash at {at}: the change set does not follow the last one on this edge")]
    WrongPrevious { at: Position },
    /// The change set's bytes do not have the hash that it states, or its changes do not have the stated Merkle root.
    #[error("wrong hash at {at}: {detail}")]
    WrongHash { at: Position, detail: String },
    /// The change set is invalid for a reason that has no variant of its own, such as an unsupported feature level.
    #[error("change set rejected at {at}: {detail}")]
    BadChangeSet { at: Position, detail: String },
    /// Change sets were followed by another kind of message instead of their signature.
    #[error("unsigned: change sets after {have} have no signature")]
    Unsigned { have: Position },
    /// The signing node is not in the signer set that applies at this position.
    #[error("{what} at {at} is signed by node {signer}, which is not in signer set {set}")]
    UnknownSigner { what: &'static str, at: Position, signer: NodeId, set: u32 },
    /// The signing node is in the signer set, but has been revoked.
    #[error("{what} at {at} is signed by node {signer}, which is revoked")]
    RevokedSigner { what: &'static str, at: Position, signer: NodeId },
    /// The statement was signed under a version of the signer set that does not apply at its position.
    #[error("{what} at {at} is signed under signer set {got}, but the current set is {want}")]
    WrongSignerSet { what: &'static str, at: Position, got: u32, want: u32 },
    #[error("{what} at {at}: the signature of node {signer} does not verify")]
    BadSignature { what: &'static str, at: Position, signer: NodeId },
    /// No valid chain of signatures leads to this signer set from the one that the edge pinned when it joined.
    #[error("signer set {version} is not trusted: {detail}")]
    UntrustedSignerSet { version: u32, detail: String },
    /// The signature is for a different position than that of the last change set received.
    #[error("the signature is for {signed}, but the change sets end at {have}")]
    StatementElsewhere { signed: Position, have: Position },
    #[error("the chain hash at {at} does not match the signed hash")]
    SignedChainHash { at: Position },
    #[error("the state root at {at} does not match the signed root")]
    SignedStateRoot { at: Position },
    /// The checkpoint is not newer than the previous one. This happens after a failover to a control node that lags
    /// slightly.
    #[error("the checkpoint at {} ms is not newer than the previous one at {} ms", got.get(), have.get())]
    OldCheckpoint { got: UnixMillis, have: UnixMillis },
    /// The checkpoint covers a position that this follower has not received.
    #[error("the checkpoint is for {got}, but the chain here is at {have}")]
    CheckpointAhead { got: Position, have: Position },
    /// The checkpoint and the replica have the same position, but different chain hashes or state roots. The history
    /// has forked.
    #[error("checkpoint at {at} does not match this edge's state: a fork")]
    CheckpointFork { at: Position },
    /// A chunk of a snapshot does not match the signed state root: a record is missing, changed or added. Chunks count
    /// from 0.
    #[error("chunk {chunk} of the snapshot at {at} does not match what the control plane signed: {detail}")]
    SnapshotChunk { at: Position, chunk: u32, detail: String },
    /// The snapshot as a whole does not match its signed statement, or a part of it is missing.
    #[error("snapshot at {at}: {detail}")]
    SnapshotWhole { at: Position, detail: String },
    #[error("the snapshot at {got} is not newer than this edge's state at {have}")]
    SnapshotBack { got: Position, have: Position },
    /// The upstream and this edge have different chain hashes at the same position. `at` is this edge's position.
    #[error(
        "fork: the control node and this edge have different histories at {at} ({detail}). The edge rejects \
         changes from this control node. Check if one of them was restored from an old backup"
    )]
    Fork { at: Position, detail: String, retry_after_ms: u64 },
}

impl VerifyError {
    pub(crate) fn malformed(what: &'static str, detail: impl Display) -> Self {
        Self::Malformed { what, detail: detail.to_string() }
    }

    pub(crate) fn count_rejection(&self) {
        metrics::counter!("cinnabar_feed_refused_total", "fault" => self.name()).increment(1);
    }

    /// The name of this fault in metrics and logs.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Malformed { .. } => "malformed",
            Self::Protocol(_) => "protocol",
            Self::TooLarge { .. } => "too_large",
            Self::WrongCluster { .. } => "wrong_cluster",
            Self::WrongChain { .. } => "wrong_chain",
            Self::WrongGeneration { .. } => "wrong_generation",
            Self::UntrustedGeneration { .. } => "untrusted_generation",
            Self::OtherGeneration { .. } => "other_generation",
            Self::Gap { .. } => "gap",
            Self::Repeat { .. } => "repeat",
            Self::WrongPrevious { .. } => "wrong_previous",
            Self::WrongHash { .. } => "wrong_hash",
            Self::BadChangeSet { .. } => "bad_change_set",
            Self::Unsigned { .. } => "unsigned",
            Self::UnknownSigner { .. } => "unknown_signer",
            Self::RevokedSigner { .. } => "revoked_signer",
            Self::WrongSignerSet { .. } => "wrong_signer_set",
            Self::BadSignature { .. } => "bad_signature",
            Self::UntrustedSignerSet { .. } => "untrusted_signer_set",
            Self::StatementElsewhere { .. } => "seal_elsewhere",
            Self::SignedChainHash { .. } => "sealed_chain_hash",
            Self::SignedStateRoot { .. } => "sealed_state_root",
            Self::OldCheckpoint { .. } => "old_checkpoint",
            Self::CheckpointAhead { .. } => "checkpoint_ahead",
            Self::CheckpointFork { .. } => "checkpoint_fork",
            Self::SnapshotChunk { .. } => "snapshot_chunk",
            Self::SnapshotWhole { .. } => "snapshot_whole",
            Self::SnapshotBack { .. } => "snapshot_back",
            Self::Fork { .. } => "fork",
        }
    }

    /// Whether an operator should investigate this error, even if reconnecting succeeds. Errors that only concern the
    /// order of messages need no alert.
    pub const fn needs_alert(&self) -> bool {
        !matches!(
            self,
            Self::Gap { .. }
                | Self::Repeat { .. }
                | Self::Protocol(_)
                | Self::OldCheckpoint { .. }
                | Self::CheckpointAhead { .. }
        )
    }
}

/// An error that stops an operation of the feed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FeedError {
    /// The input was rejected. The last good state stays in service.
    #[error("refused ({})", .0.name())]
    VerifyError(#[from] VerifyError),
    #[error("the stream to {peer} closed: {reason}")]
    Closed { peer: String, reason: String },
    /// No new change set or checkpoint came for too long.
    #[error("no data from {peer} for {silent_ms} ms; closing the stream")]
    Silent { peer: String, silent_ms: u64 },
    #[error("{peer} is unresponsive or lagging, and another upstream has newer data")]
    Behind { peer: String },
    #[error("{peer} rejected the subscription ({kind}): {message}")]
    Rejected {
        peer: String,
        /// The kind of rejection, as the protocol names it.
        kind: &'static str,
        message: String,
        /// The backoff that the peer requests.
        retry_after_ms: u64,
    },
    /// The peer has proved with a signature that a node was revoked.
    #[error("{peer} sent proof that node {node} was revoked")]
    Revoked { peer: String, node: NodeId, retry_after_ms: u64 },
    #[error("cannot reach the control plane")]
    Dial(#[source] seams::DialError),
    /// The edge log failed. It is unknown which entries are durable, so the `FollowerCore` must be reopened.
    #[error("the edge log failed while it {operation}")]
    Log {
        operation: &'static str,
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },
    /// The `FollowerCore` must be reopened, which rebuilds the table from the snapshot files and the log.
    #[error("the table cannot be read: {cause}")]
    Table { cause: String },
    /// A snapshot file could not be written or read. A retry may have to download the whole snapshot again, so the
    /// `FollowerCore` stops, and its owner reopens it after a delay.
    #[error("snapshot file: {operation} failed")]
    Snapshot {
        operation: &'static str,
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },
    /// I/O failed on one of the follower's other files, such as the high-water mark.
    #[error("{operation} failed")]
    Disk {
        operation: &'static str,
        #[source]
        source: io::Error,
    },
    /// The thread that did blocking work panicked or was cancelled, and the `FollowerCore` was lost with it.
    #[error("the replication thread exited unexpectedly")]
    Lost,
}

impl FeedError {
    /// Whether the upstream lacks something that this node holds. It may merely lag.
    pub(crate) fn disputes_history(&self) -> bool {
        match self {
            Self::VerifyError(fault) => matches!(fault, VerifyError::Fork { .. } | VerifyError::CheckpointFork { .. }),
            Self::Rejected { kind, .. } => {
                [RefusedKind::Behind, RefusedKind::NotRegistered].iter().any(|lacking| lacking.as_str_name() == *kind)
            }
            _ => false,
        }
    }

    pub(crate) fn log<E: Error + Send + Sync + 'static>(operation: &'static str) -> impl Fn(E) -> Self + Copy {
        move |source| Self::Log { operation, source: Box::new(source) }
    }

    pub(crate) fn snapshot<E: Error + Send + Sync + 'static>(operation: &'static str) -> impl Fn(E) -> Self + Copy {
        move |source| Self::Snapshot { operation, source: Box::new(source) }
    }

    pub(crate) fn disk(operation: &'static str) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::Disk { operation, source }
    }

    /// Whether the follower can retry on a new stream without reopening its files.
    pub const fn retryable(&self) -> bool {
        !self.is_disk_failure() && !matches!(self, Self::Lost)
    }

    pub(crate) const fn is_disk_failure(&self) -> bool {
        matches!(self, Self::Log { .. } | Self::Disk { .. } | Self::Snapshot { .. } | Self::Table { .. })
    }

    /// The backoff that the peer requests, or 0.
    pub const fn retry_after_ms(&self) -> u64 {
        match self {
            Self::Rejected { retry_after_ms, .. }
            | Self::Revoked { retry_after_ms, .. }
            | Self::VerifyError(
                VerifyError::Fork { retry_after_ms, .. } | VerifyError::OtherGeneration { retry_after_ms, .. },
            ) => *retry_after_ms,
            _ => 0,
        }
    }
}
