//! `[access_log]`: where a node records its lookups.

use std::{path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

use super::{ByteSize, InvalidSetting, check_range, check_range_ms, units::duration};

/// The access log records who read which secret on this node, and who was denied. It never delays a lookup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AccessLogConfig {
    /// Write the access log if this node serves lookups. `secret usage` and rollouts work without it.
    pub enabled: bool,
    /// Directory for the log files, or `"-"` for stdout. Defaults to the systemd unit's `LogsDirectory`, or else to
    /// `access-log` in `node.data_dir`.
    ///
    /// Example: `"/var/log/cinnabar-edge"`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<PathBuf>,
    /// Maximum total size of the 16 log files. The oldest file is deleted first.
    pub bytes_max: ByteSize,
    /// Repeated identical lookups are logged as one line with a count, at this interval.
    #[serde(with = "duration")]
    pub every: Duration,
}

impl Default for AccessLogConfig {
    fn default() -> Self {
        Self { enabled: true, path: None, bytes_max: ByteSize::from_mib(256), every: Duration::from_mins(10) }
    }
}

impl AccessLogConfig {
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        if self.path.as_ref().is_some_and(|path| path.as_os_str().is_empty()) {
            return Err(("access_log.path", "is empty: specify a directory, or set enabled = false".into()));
        }
        check_range("access_log.bytes_max", self.bytes_max, ByteSize::from_mib(1), ByteSize::from_bytes(1 << 50))?;
        check_range_ms("access_log.every", self.every, 1000, 86_400_000)
    }
}
