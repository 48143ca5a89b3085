//! What receipts need to know about edges that are away. Control only, since feature level 12.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use types::UnixMillis;

use crate::format::stored;

/// A change that took access away, stored under its position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithdrawalRecord {
    /// When the oldest of the withdrawn things was created. An edge that was last seen before then has none of them.
    pub granted: UnixMillis,
    /// Short hashes of their names. An edge may have an earlier thing of the same name.
    pub names: BTreeSet<u64>,
}
stored!(WithdrawalRecord, "a withdrawal record");

/// An edge that is away, stored under its id. Control nodes would otherwise forget it when they restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsenceRecord {
    /// It has had no contact after this time.
    pub last_contact: UnixMillis,
}
stored!(AbsenceRecord, "an absence record");
