//! `[audit]`: how much of the audit log a control node keeps.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{ByteSize, DurationOrNever, InvalidSetting, check_range};

/// Audit log retention on this node. When old entries are deleted, the node records where the hash chain continues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditConfig {
    /// Maximum size of the audit log. Above it, the oldest entries are deleted, one sixteenth of the log at a time. 1
    /// GiB holds about three million entries.
    pub bytes_max: ByteSize,
    /// Maximum age of an entry. With `"never"`, only the size limit applies.
    pub age_max: DurationOrNever,
}

/// 1 GiB, which holds about three million changes.
const DEFAULT_BYTES_MAX: ByteSize = ByteSize::from_mib(1024);
/// 90 days, which covers a quarterly review.
const DEFAULT_AGE_MAX: DurationOrNever = DurationOrNever::after(Duration::from_secs(90 * 86_400));
/// The lowest allowed `bytes_max`. Below it, each log segment would hold only a few entries.
const BYTES_MAX_FLOOR: ByteSize = ByteSize::from_mib(1);
/// The lowest allowed `age_max`. Below it, entries would be deleted before anyone could read them.
const AGE_MAX_FLOOR: Duration = Duration::from_secs(3600);

impl Default for AuditConfig {
    fn default() -> Self {
        Self { bytes_max: DEFAULT_BYTES_MAX, age_max: DEFAULT_AGE_MAX }
    }
}

impl AuditConfig {
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        check_range("audit.bytes_max", self.bytes_max, BYTES_MAX_FLOOR, ByteSize::from_bytes(1 << 50))?;
        match self.age_max.duration() {
            Some(age) if age < AGE_MAX_FLOOR => Err(("audit.age_max", "must be at least \"1h\", or \"never\"".into())),
            _ => Ok(()),
        }
    }
}
