//! `[backups]`: scheduled backups of the whole state.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{DurationOrNever, InvalidSetting, check_range, check_range_ms};

/// Scheduled backups. Each voter writes full backups, the log of changes between them and a copy of the audit log, so
/// use the same settings on all of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct BackupsConfig {
    /// Backup directory, created with mode 0700 if missing. If the default directory is missing or not writable, the
    /// node uses `backups` in its data directory. Voters may share one. Keep a copy on another machine with `cinnabar
    /// backup save DIR`. The systemd unit allows writes only to the default directory; to use another, add
    /// `ReadWritePaths=` with `systemctl edit cinnabar-control`.
    pub folder: PathBuf,
    /// The interval between full backups. The log has each change within seconds, and keeps seven days. `"never"`
    /// disables both.
    pub every: DurationOrNever,
    /// For how many intervals backups are kept. With hourly backups, 168 is a week. Beyond the newest 24, they are
    /// thinned out with age. Old ones are deleted sooner if the disk is nearly full.
    pub keep: u32,
}

const DEFAULT_DIR: &str = "/var/backups/cinnabar";

/// The default number of backups to keep: 90 days of hourly backups.
const KEEP: u32 = 2160;
/// The shortest allowed backup interval. Below it, a node would write backups continuously.
const INTERVAL_MIN_MS: u128 = 1000;
const INTERVAL_MAX_MS: u128 = 366 * 86_400_000;

impl Default for BackupsConfig {
    fn default() -> Self {
        Self { folder: DEFAULT_DIR.into(), every: DurationOrNever::after(Duration::from_hours(1)), keep: KEEP }
    }
}

impl BackupsConfig {
    /// The directory that a node with this data directory uses.
    pub fn choose_directory(&self, data: &Path) -> PathBuf {
        let is_usable = || self.folder.is_dir() && crate::check_writable(&self.folder).is_ok();
        if self.folder != Path::new(DEFAULT_DIR) || is_usable() { self.folder.clone() } else { data.join("backups") }
    }

    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        if let Some(every) = self.every.duration() {
            check_range_ms("backups.every", every, INTERVAL_MIN_MS, INTERVAL_MAX_MS)?;
            if !self.folder.is_absolute() {
                return Err(("backups.folder", "must be an absolute path, such as \"/var/backups/cinnabar\"".into()));
            }
        }
        check_range("backups.keep", self.keep, 1, 10_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheduled_backups_are_on_by_default() {
        let config = |every: &str, folder: &str, keep| BackupsConfig {
            folder: folder.into(),
            every: every.parse().unwrap(),
            keep,
        };

        assert_eq!(BackupsConfig::default().every.duration(), Some(Duration::from_hours(1)));
        assert!(config("1h", "/backup", 3).check().is_ok());
        assert_eq!(config("1h", "backup", 3).check().unwrap_err().0, "backups.folder");
        assert_eq!(config("10ms", "/backup", 3).check().unwrap_err().0, "backups.every");
        assert_eq!(config("1h", "/backup", 0).check().unwrap_err().0, "backups.keep");
    }
}
