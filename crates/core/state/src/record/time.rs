//! The record that notifies all nodes of a log time reset.

use serde::{Deserialize, Serialize};
use types::{Position, UnixMillis};

use crate::format::stored;

/// The last reset of log time. It is replicated so that edges accept new checkpoints whose timestamps are earlier than
/// those from before the reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeResetRecord {
    /// The number of resets so far.
    pub count: u16,
    /// The position of the reset. Timestamps that were signed for earlier positions are no longer valid.
    pub position: Position,
    pub from: UnixMillis,
    pub to: UnixMillis,
    /// The highest log time reached before any reset. Audit entries with timestamps up to this time may be out of time
    /// order.
    pub peak: UnixMillis,
    /// False while records with future timestamps remain.
    pub is_complete: bool,
}
stored!(TimeResetRecord, "a time reset record");
