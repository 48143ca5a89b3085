//! Audit notes for API calls that produce no command: authenticated reads, and requests rejected before proposal.
//!
//! Each control node aggregates similar calls, and stores the resulting notes in its own hash chain.
//! [`CommandBody::NoteCalls`](crate::CommandBody::NoteCalls) then copies a note into the audit log, so one command
//! covers many calls.

use serde::{Deserialize, Serialize};
use types::{AccountId, Hash, NodeId, PrincipalName, StoreId, TokenId, UnixMillis};

use crate::{RejectionKind, digest::hash_parts, format::stored};

/// Maximum number of rows in one note.
pub const NOTE_ROWS_MAX: usize = 256;
/// Maximum length of each string in a row.
pub const NOTE_TEXT_BYTES_MAX: usize = 128;

/// The calls that one control node saw in a period of time. Notes are numbered and chained by hashes, so a missing note
/// is noticed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallNotes {
    /// The note's sequence number on its node, starting at 1. A gap means that the node had no space to store a note.
    pub number: u64,
    /// The hash of the node's previous note; [`Hash::ZERO`] for the first.
    pub previous: Hash,
    /// Aggregated calls, in at most [`NOTE_ROWS_MAX`] rows.
    pub rows: Vec<CallRow>,
    /// The number of calls that are not listed, because this note reached its row limit or an earlier note was dropped.
    pub left_out: u64,
}
stored!(CallNotes, "a note of calls");

/// Similar calls by one caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallRow {
    pub principal: NotedPrincipal,
    /// The operation, such as `secrets.list`.
    pub call: String,
    /// The account that the calls were about, if it was known.
    pub account: Option<AccountId>,
    pub store: Option<StoreId>,
    /// Why the calls were rejected; `None` if they succeeded.
    pub rejected: Option<RejectionKind>,
    pub count: u64,
    /// The time of the first call. `first_call` and `last_call` use the node's own clock.
    pub first_call: UnixMillis,
    pub last_call: UnixMillis,
    /// The peer address of the last call.
    pub peer: String,
    /// The label of the last call in logs.
    pub request: String,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NotedPrincipal {
    Operator { token: TokenId, name: PrincipalName },
    Node { node: NodeId },
}

impl CallNotes {
    /// The hash of a note's stored bytes. The node's next note contains it as `previous`.
    pub fn hash_of(stored: &[u8]) -> Hash {
        hash_parts("cinnabar note of calls v1", &[stored])
    }

    /// Returns whether the row count and string lengths are within their limits.
    pub fn is_within_bounds(&self) -> bool {
        let fits =
            |row: &CallRow| [&row.call, &row.peer, &row.request].iter().all(|text| text.len() <= NOTE_TEXT_BYTES_MAX);
        self.rows.len() <= NOTE_ROWS_MAX && self.rows.iter().all(fits)
    }
}
