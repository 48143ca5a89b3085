//! Notes of calls that produced no command: reads by known callers, and calls that a control node rejected before it
//! made a command.
//!
//! Each control node counts similar calls together and stores its notes in a hash chain of its own.
//! [`CommandBody::NoteCalls`](crate::CommandBody::NoteCalls) then copies a note into the audit log, so one command
//! covers many calls.

use serde::{Deserialize, Serialize};
use types::{AccountId, Hash, NodeId, PrincipalName, StoreId, TokenId, UnixMillis};

use crate::{RejectionKind, digest::hash_parts, format::stored};

/// The most rows in one note.
pub const NOTE_ROWS_MAX: usize = 256;
/// The most bytes in each text of a row.
pub const NOTE_TEXT_BYTES_MAX: usize = 128;

/// The calls that one control node saw in a period of time. Notes are numbered and chained by hashes, so a missing note
/// is noticed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallNotes {
    /// Counts the node's notes from 1. A gap means that the node had no room to store a note.
    pub number: u64,
    /// The hash of the node's previous note; [`Hash::ZERO`] for the first.
    pub previous: Hash,
    /// Similar calls, counted together. There are at most [`NOTE_ROWS_MAX`] rows.
    pub rows: Vec<CallRow>,
    /// How many calls are missing: those that found no free row, and those in dropped notes.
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
    /// Why the calls were rejected; `None` if they were answered.
    pub rejected: Option<RejectionKind>,
    pub count: u64,
    /// The times of the first and the last call, by the node's clock.
    pub times: (UnixMillis, UnixMillis),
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

    /// Checks that the number of rows and the lengths of texts are within their bounds.
    pub fn is_within_bounds(&self) -> bool {
        let fits =
            |row: &CallRow| [&row.call, &row.peer, &row.request].iter().all(|text| text.len() <= NOTE_TEXT_BYTES_MAX);
        self.rows.len() <= NOTE_ROWS_MAX && self.rows.iter().all(fits)
    }
}
