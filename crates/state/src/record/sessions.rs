//! Sessions in the dashboard, and the codes that start them. Only control nodes hold these records.

use serde::{Deserialize, Serialize};
use types::{LogIndex, TokenId, UnixMillis};

use crate::format::stored;

/// Stages are stored by their place, so new ones come last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionStage {
    /// A code that has not been spent yet.
    Code,
    SignedIn,
}

/// A session or a code, stored under its SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRecord {
    pub stage: SessionStage,
    pub token: TokenId,
    /// The index of the command that made it.
    pub made: LogIndex,
    /// It is rejected from this moment of log time on.
    pub expires: UnixMillis,
}
stored!(SessionRecord, "a session record");
