//! The record that notifies all nodes of a log time reset.

use serde::{Deserialize, Serialize};
use types::{Position, UnixMillis};

use crate::format::stored;

/// The last reset of log time. Propagated, because edges must stop comparing new checkpoints with older ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeResetRecord {
    /// The number of resets so far.
    pub count: u16,
    /// Times signed for earlier positions are void.
    pub position: Position,
    pub from: UnixMillis,
    pub to: UnixMillis,
    /// The highest `from` of all resets. Only audit entries after this time are sorted by time.
    pub peak: UnixMillis,
    /// False while records with future timestamps remain.
    pub is_complete: bool,
}
stored!(TimeResetRecord, "a time reset record");
