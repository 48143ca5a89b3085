//! The errors of this crate. Each variant says what the caller should do.

use state::Rejection;

/// The first cause that stopped the voter. Operators see it, so it must not hold secret bytes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct StopReason(pub(crate) String);

/// The reason why a proposal returned no reply.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProposeError {
    /// `apply` rejected the command. The rejection is final, because it is part of the replicated outcome.
    #[error("rejected: {0}")]
    Rejected(Rejection),
    /// Nothing was proposed, because no leader was found within the deadline or too many proposals are in flight. Retry
    /// on the same node a little later.
    #[error("nothing was changed: {reason}. Try again")]
    Unavailable { reason: String },
    /// The command was proposed, but its outcome is unknown. It is safe to resend with the same request id: if the
    /// command was applied, the retry returns the original reply.
    #[error("the change may or may not have been applied: {reason}")]
    Unknown { reason: String },
    /// The command is larger than a log entry may be. Nothing was proposed.
    #[error("the command is {bytes} bytes, which exceeds the limit of {max}; split it")]
    TooLarge { bytes: usize, max: usize },
    /// The voter has stopped or is stopping. Try another one.
    #[error("this voter has stopped: {0}")]
    Stopped(StopReason),
}

/// The reason why a read could not return the newest state.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// No quorum confirmed a leader within the deadline, or this node is too far behind the leader.
    #[error("cannot read the latest state: {reason}; try again")]
    Unavailable { reason: String },
    /// The voter has stopped or is stopping. Try another one.
    #[error("this voter has stopped: {0}")]
    Stopped(StopReason),
}

/// The reason why a voter did not start. A retry alone does not help.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot open the Raft log in {dir}")]
    Log {
        dir: String,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// Data is missing or corrupt, and there is no peer to repair it from.
    #[error(
        "{cause}. This node knows no other control node to repair itself from. Put the original files back, \
         replace the node, or see \"Recover from quorum loss\" in the manual"
    )]
    Lost { cause: String },
    #[error(
        "this node has diverged from the other voters: {cause}. Keep its data directory, which may hold the only \
         copy of a write, and see \"Recover from corruption or divergence\" in the manual"
    )]
    Diverged { cause: String },
    /// The integrity marker file cannot be read or written, or the runtime is shutting down.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The snapshot directory cannot be used.
    #[error("cannot use the snapshot directory {dir}")]
    Snapshot {
        dir: String,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// An option is out of range.
    #[error("invalid consensus options: {detail}")]
    Options { detail: String },
    /// The log holds an entry that this voter cannot replay, or the Raft core did not start.
    #[error("the voter did not start: {0}")]
    Stopped(StopReason),
}
