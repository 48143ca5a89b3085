//! A stream's parameters, and the reasons for which it closes.

use std::time::Duration;

use seams::LinkClosed;
use types::{NodeId, Position};
use wire::internal::RefusedKind;

use crate::fanout::CannotServe;

/// The subscriber's identity and timeouts.
#[derive(Clone, Debug)]
pub struct Session {
    /// The node that the transport has authenticated.
    pub node: NodeId,
    /// The key with which the node authenticated. The stream closes if the registry lists a different key for the node.
    pub public_key: Option<Vec<u8>>,
    /// The first message must arrive within this time.
    pub hello_timeout: Duration,
    /// A send may wait this long for a subscriber that does not read.
    pub send_timeout: Duration,
}

impl Session {
    pub const fn new(node: NodeId) -> Self {
        Self { node, public_key: None, hello_timeout: Duration::from_secs(10), send_timeout: Duration::from_secs(60) }
    }
}

/// Why a stream closed.
#[derive(Debug, thiserror::Error)]
pub enum ServeEnd {
    /// The subscriber or the network closed the stream.
    #[error("the subscriber disconnected")]
    Closed(#[source] LinkClosed),
    /// The stream was only a probe, and the response was sent.
    #[error("probe completed")]
    Probed,
    /// This node rejected the subscription or closed the stream, and notified the subscriber.
    #[error("rejected ({}): {message}", .kind.as_str_name())]
    Rejected {
        kind: RefusedKind,
        /// The explanation sent to the subscriber.
        message: String,
    },
}

impl From<CannotServe> for ServeEnd {
    fn from(error: CannotServe) -> Self {
        reject(RefusedKind::Unavailable, error.to_string())
    }
}

pub(super) fn reject(kind: RefusedKind, message: impl Into<String>) -> ServeEnd {
    ServeEnd::Rejected { kind, message: message.into() }
}

pub(super) fn reject_fork(position: Position) -> ServeEnd {
    metrics::counter!("cinnabar_feed_forks_total").increment(1);
    tracing::error!(
        %position,
        "fork: an edge has a different history than this node. Check if one of them was restored from an old backup"
    );
    reject(RefusedKind::Fork, format!("histories differ at {position}"))
}

/// Returns how many milliseconds a rejected subscriber should wait before it reconnects to this node.
pub(super) const fn retry_after(kind: RefusedKind) -> u64 {
    match kind {
        RefusedKind::Revoked | RefusedKind::Generation | RefusedKind::WrongCluster | RefusedKind::UnknownChain => {
            60_000
        }
        RefusedKind::Fork | RefusedKind::NotRegistered | RefusedKind::FeatureLevel | RefusedKind::Duplicate => 10_000,
        _ => 0,
    }
}
