//! Sessions in the dashboard, and the codes that start them. Only control nodes hold these records.

use serde::{Deserialize, Serialize};
use types::{LogIndex, TokenId, UnixMillis};

use crate::format::stored;

/// Whether a record is a sign-in code or a session. Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionStage {
    /// A sign-in code that has not been redeemed yet.
    Code,
    SignedIn,
}

/// A dashboard session or a sign-in code, stored under its SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRecord {
    pub stage: SessionStage,
    pub token: TokenId,
    /// The log index at creation.
    pub made: LogIndex,
    /// When the session or code expires, in log time.
    pub expires: UnixMillis,
}
stored!(SessionRecord, "a session record");
