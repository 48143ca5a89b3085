//! The requests that a node forwards to the leader, and the encoding of other non-Raft RPCs such as clock readings.
//!
//! | form | bytes after the format byte |
//! |---|---|
//! | propose request | timeout in milliseconds u32, then the encoded command |
//! | all others | postcard of the types below |

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use state::{Rejection, Reply};
use std::time::Duration;
use types::{LogIndex, NodeId};

use crate::{
    format::{self, FormatError, Reader},
    members::{Overview, Progress},
};

/// A command on its way to the leader.
pub(crate) struct ProposeCall {
    pub(crate) within: Duration,
    pub(crate) command: Bytes,
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

impl ProposeCall {
    /// The format byte and the timeout.
    pub(crate) const HEADER_BYTES: usize = 5;

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = format::begin(4 + self.command.len());
        out.put_u32_le(millis(self.within));
        out.put_slice(&self.command);
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, FormatError> {
        let mut reader = Reader::new("propose request", bytes)?;
        Ok(Self { within: Duration::from_millis(u64::from(reader.u32()?)), command: reader.rest() })
    }
}

/// A request, and how many milliseconds the caller waits for the response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Timed<T> {
    within_ms: u32,
    pub(crate) request: T,
}

impl<T> Timed<T> {
    pub(crate) fn new(within: Duration, request: T) -> Self {
        Self { within_ms: millis(within), request }
    }

    pub(crate) fn within(&self) -> Duration {
        Duration::from_millis(u64::from(self.within_ms))
    }
}

/// A membership change or leadership transfer for the leader to carry out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    Add { node: u64, address: String },
    Promote { node: u64 },
    Remove { node: u64, force: bool },
    Transfer { to: Option<u64> },
}

/// The response of the presumed leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum LeaderResponse<T> {
    Done(T),
    /// Nothing was done, because the node is not the leader. Holds the leader's id and address, if known.
    NotLeader(Option<(u64, String)>),
    /// Nothing was done. Try again.
    NotDone(String),
    /// The request may or may not have taken effect.
    Unknown(String),
    /// Nothing was done, and a retry does not help.
    Rejected(String),
    /// Nothing was done, because the learner is behind.
    Behind {
        matched: Option<u64>,
        last: Option<u64>,
    },
}

impl<T> LeaderResponse<T> {
    /// Describes the response for an error message.
    pub(crate) fn into_reason(self) -> String {
        match self {
            Self::Done(_) => "done".to_owned(),
            Self::NotLeader(Some((node, address))) => format!("node {node} at {address} is the leader"),
            Self::NotLeader(None) => "no leader is known".to_owned(),
            Self::NotDone(reason) | Self::Unknown(reason) | Self::Rejected(reason) => reason,
            Self::Behind { .. } => "a learner is behind".to_owned(),
        }
    }
}

/// The response to a proposal: the index of its entry, and what `apply` returned.
pub(crate) type AppliedEntry = (u64, Result<Reply, Rejection>);

/// The members as the leader sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EncodedOverview {
    pub(crate) leader: u64,
    pub(crate) term: u64,
    pub(crate) last_log: Option<u64>,
    pub(crate) progress: Vec<EncodedProgress>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EncodedProgress {
    pub(crate) node: u64,
    /// The index up to which the member's log matches the leader's.
    pub(crate) matched: Option<u64>,
    /// The time since the member last responded.
    pub(crate) contact_ms: Option<u64>,
}

impl From<EncodedOverview> for Overview {
    fn from(encoded: EncodedOverview) -> Self {
        let rows = encoded.progress.into_iter().map(|row| Progress {
            node: NodeId::new(row.node),
            matched: row.matched.map(LogIndex::new),
            contact: row.contact_ms.map(Duration::from_millis),
        });
        Self {
            leader: NodeId::new(encoded.leader),
            term: encoded.term,
            last_log: encoded.last_log.map(LogIndex::new),
            progress: rows.collect(),
        }
    }
}

pub(crate) fn encode_forward<T: Serialize>(value: &T) -> Bytes {
    // Serialization into a growing vector fails only for sequences of unknown length, and none of these types has one.
    postcard::serialize_with_flavor(value, vec![format::FORMAT]).map(Bytes::from).unwrap_or_default()
}

pub(crate) fn decode_forward<T: DeserializeOwned>(form: &'static str, bytes: Bytes) -> Result<T, FormatError> {
    let mut reader = Reader::new(form, bytes)?;
    let rest = reader.rest();
    match postcard::take_from_bytes(&rest) {
        Ok((value, [])) => Ok(value),
        Ok(_) => Err(reader.malformed("trailing bytes")),
        Err(_) => Err(reader.malformed("it cannot be decoded")),
    }
}
