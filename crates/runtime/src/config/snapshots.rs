//! `[snapshots]`: regular archives of the whole state.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{DurationOrNever, Fault, check_range, check_range_ms};

/// Scheduled backups: the leader saves an archive of the whole state, and reads it back to check it. Any control node may become the
/// leader, so set this alike on all of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SnapshotsConfig {
    /// The folder for the archives. Mount another disk there, and copy the files to another place, too. If the folder is missing, the node
    /// creates it with mode 0700. The systemd unit lets the node write only to the default; for another one, add `ReadWritePaths=` with
    /// `systemctl edit cinnabar-control`.
    pub folder: PathBuf,
    /// The time between two archives. A restore loses up to this much. After a revocation or a new CA, an extra one is saved at
    /// once. `"never"` turns backups off.
    pub every: DurationOrNever,
    /// The number of archives to keep. With one an hour, 168 go back a week, and 14 only 14 hours. The oldest is removed when a new one has
    /// been verified.
    pub keep: u32,
}

/// Two weeks, with one archive a day.
const KEEP: u32 = 14;
/// With a shorter interval, the leader would save archives without a pause.
const EVERY_MIN_MS: u128 = 1000;
const EVERY_MAX_MS: u128 = 366 * 86_400_000;

impl Default for SnapshotsConfig {
    fn default() -> Self {
        Self { folder: "/var/backups/cinnabar".into(), every: DurationOrNever::NEVER, keep: KEEP }
    }
}

impl SnapshotsConfig {
    pub(super) fn check(&self) -> Result<(), Fault> {
        if let Some(every) = self.every.duration() {
            check_range_ms("snapshots.every", every, EVERY_MIN_MS, EVERY_MAX_MS)?;
            if !self.folder.is_absolute() {
                return Err(("snapshots.folder", "must be an absolute path, such as \"/var/backups/cinnabar\"".into()));
            }
        }
        check_range("snapshots.keep", self.keep, 1, 10_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_are_saved_only_where_and_when_one_said() {
        let config = |every: &str, folder: &str, keep| SnapshotsConfig { folder: folder.into(), every: every.parse().unwrap(), keep };
        assert_eq!(SnapshotsConfig::default().every.duration(), None);
        assert!(config("1h", "/backup", 3).check().is_ok());
        assert_eq!(config("1h", "backup", 3).check().unwrap_err().0, "snapshots.folder");
        assert_eq!(config("10ms", "/backup", 3).check().unwrap_err().0, "snapshots.every");
        assert_eq!(config("1h", "/backup", 0).check().unwrap_err().0, "snapshots.keep");
    }
}
