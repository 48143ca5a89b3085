//! Scheduled backups. The leader saves one when the newest in its directory is old enough, verifies it, and removes the
//! oldest.
//!
//! After a change that [outdates backups](State::last_backup_invalidation), the leader saves an extra one immediately.
//! Extra backups do not count towards `snapshots.keep`, or a series of revocations would evict two weeks of backups.
//! Each is kept only until there is a newer backup of the same history, so the last backup from before a restore is
//! never removed.
//!
//! A file dated in the future was saved with a wrong clock. It is ignored, or it would stop the schedule until that
//! date.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use backup::{BackupError, Origin};
use parking_lot::Mutex;
use runtime::{
    RealDisk,
    config::SnapshotsConfig,
    jobs::{Job, JobResult, Outcome, step},
};
use seams::{Disk, PendingFile};
use state::{
    State,
    record::{BackupInvalidationRecord, LastBackupRecord},
};
use types::{Backoff, LogIndex, Position, UnixMillis};

use super::{draft_backup, note_saved};
use crate::{core::Core, error::IntoApi, keys::run_blocking};

/// The node checks this often whether a backup is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After a failure, the next attempt waits at most this long, or for the interval of the schedule if that is shorter.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// The minimum pause before an unscheduled backup, as a multiple of the time that the previous backup took. Revoking a
/// node triggers such a backup, so without a pause a series of revocations could keep the leader busy.
const COOLDOWN_FACTOR: u32 = 10;
/// The tolerance when comparing the time in a backup's file name with the clock or with log time.
const NAME_TIME_TOLERANCE: Duration = Duration::from_secs(5);

/// A backup in the directory. They sort by age, the oldest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BackupFile {
    saved: UnixMillis,
    position: Position,
    is_extra: bool,
}

impl BackupFile {
    fn is_future(&self, now: UnixMillis) -> bool {
        self.saved > now.plus(NAME_TIME_TOLERANCE)
    }
}

#[derive(Debug, thiserror::Error)]
enum ScheduleError {
    #[error("cannot write or verify the backup")]
    Backup(#[from] BackupError),
    #[error("cannot {operation} {}", path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the backup was saved at position {written}, but verification found {read}")]
    Other { written: Position, read: Position },
}

/// Starts the scheduled backups, if they are on.
pub(crate) fn start_jobs(core: &Arc<Core>, config: SnapshotsConfig) {
    let Some(every) = config.every.duration() else { return };

    // Export the counters as zero, because an alert needs an earlier sample to detect the first failure.
    for outcome in ["ok", "failed"] {
        metrics::counter!("cinnabar_control_snapshots_saved_total", "outcome" => outcome).increment(0);
    }

    // Resume from the newest backup on disk.
    let mut warned = Vec::new();
    let mut covered = LogIndex::new(0);
    if let Some(found) = list_past_backups(&config.folder, core.clock.wall(), &mut warned).pop() {
        let older = find_invalidation(core).filter(|change| change.time.plus(NAME_TIME_TOLERANCE) < found.saved);
        covered = older.map_or(covered, |change| change.index);
        core.backups.remember(LastBackupRecord { index: covered, saved: found.saved });
    }

    let core = core.clone();
    let newest = Arc::<Mutex<_>>::default();
    let retry = RETRY_DELAY_MAX.min(every);
    let job = Job {
        delay: POLL_INTERVAL,
        backoff: Backoff::new(retry / 8, retry),
        hung_after: Duration::from_secs(600),
        writes_files: true,
        ..Job::new("backup", POLL_INTERVAL)
    };
    let schedule = Schedule {
        core: core.clone(),
        config,
        every,
        covered,
        cooldown_until: Duration::ZERO,
        warned,
        newest: newest.clone(),
    };
    core.leader_jobs().start(job, schedule, |schedule| step(schedule.save_if_due()));

    // Export the backup's age from a separate job, so that it keeps growing even if the directory disappears or hangs.
    core.jobs.clone().watch(Job::new("backup_age", POLL_INTERVAL), move || {
        if let Some(saved) = *newest.lock() {
            let age = if core.is_leader() { core.clock.wall().since(saved).as_secs_f64() } else { f64::NAN };
            metrics::gauge!("cinnabar_control_snapshot_age_seconds").set(age);
        }
    });
}

struct Schedule {
    core: Arc<Core>,
    config: SnapshotsConfig,
    every: Duration,
    /// The newest backup in the directory holds the log up to this index, or further.
    covered: LogIndex,
    cooldown_until: Duration,
    warned: Vec<BackupFile>,
    newest: Arc<Mutex<Option<UnixMillis>>>,
}

impl Schedule {
    async fn save_if_due(&mut self) -> JobResult {
        let core = &self.core;
        let now = core.clock.wall();
        let began = core.clock.monotonic();

        // List the directory on a blocking thread, because a network mount can hang indefinitely.
        let dir = self.config.folder.clone();
        let mut warned = self.warned.clone();
        let (files, warned) = run_blocking(move || (list_past_backups(&dir, now, &mut warned), warned)).await?;
        self.warned = warned;
        if let Some(file) = files.last() {
            *self.newest.lock() = Some(file.saved);
        }

        let is_due = files.iter().rfind(|file| !file.is_extra).is_none_or(|file| now.since(file.saved) >= self.every);
        let is_extra_due = !is_due
            && began >= self.cooldown_until
            && find_invalidation(core).is_some_and(|change| change.index > self.covered);
        if !is_due && !is_extra_due {
            return Ok(Outcome::Done);
        }

        // This node is the leader, so its local state is the newest, apart from changes in flight.
        let saving = core.clone();
        let config = self.config.clone();
        let state = core.consensus.local_state();
        let index = state.applied_index();
        let saved = run_blocking(move || save_file(&saving, &config, state, is_extra_due)).await?;

        metrics::counter!(
            "cinnabar_control_snapshots_saved_total",
            "outcome" => if saved.is_ok() { "ok" } else { "failed" }
        )
        .increment(1);
        // Do not reword this log message: released alert rules tell operators to search for it.
        let (path, position) = saved.inspect_err(|error| {
            tracing::error!(
                error = types::with_causes(error),
                "scheduled backup failed: no snapshot was saved; retrying"
            );
        })?;
        tracing::info!(path = %path.display(), %position, "saved and verified a scheduled backup");

        self.covered = index;
        self.cooldown_until = began + core.clock.monotonic().saturating_sub(began) * COOLDOWN_FACTOR;
        note_saved(core, index);
        Ok(Outcome::Done)
    }
}

/// Returns the last change that made earlier backups outdated. A read error is logged and ignored, so that regular
/// backups continue.
fn find_invalidation(core: &Core) -> Option<BackupInvalidationRecord> {
    core.consensus.local_state().last_backup_invalidation().into_api().ok().flatten()
}

/// Lists backups, oldest first. Skips files dated in the future, and warns once about each.
fn list_past_backups(dir: &Path, now: UnixMillis, warned: &mut Vec<BackupFile>) -> Vec<BackupFile> {
    let (future, past): (Vec<_>, Vec<_>) =
        list_backups(dir).unwrap_or_default().into_iter().partition(|file| file.is_future(now));
    for file in future.iter().filter(|file| !warned.contains(file)) {
        let path = dir.join(file_name(*file));
        tracing::warn!(
            path = %path.display(),
            "ignoring a backup dated in the future: check the clocks, and move the file elsewhere"
        );
    }

    *warned = future;
    past
}

/// Lists the backups in a directory by the time in their names, oldest first.
fn list_backups(dir: &Path) -> io::Result<Vec<BackupFile>> {
    let mut found: Vec<_> = RealDisk.list(dir)?.iter().filter_map(|name| parse(name)).collect();
    found.sort_unstable();
    Ok(found)
}

/// Returns the newest scheduled backup in `dir`, if it is newer than the given `position` and `saved` time. Reads only
/// the file names, which contain both.
pub fn find_newer_backup(dir: &Path, position: Position, saved: UnixMillis) -> Option<PathBuf> {
    let newest = list_backups(dir).ok()?.into_iter().max_by_key(|file| (file.position, file.saved))?;
    ((newest.position, newest.saved) > (position, saved)).then(|| dir.join(file_name(newest)))
}

/// Selects the backups to delete now that `new` exists: earlier unscheduled backups of the same history, and the oldest
/// scheduled backups beyond `keep`.
fn select_obsolete(all: Vec<BackupFile>, new: BackupFile, keep: u32) -> Vec<BackupFile> {
    let (mut old, regular): (Vec<_>, Vec<_>) =
        all.into_iter().filter(|file| !file.is_future(new.saved)).partition(|file| file.is_extra);
    let is_superseded =
        |file: &BackupFile| file.position.generation == new.position.generation && file.position <= new.position;
    old.retain(|file| is_superseded(file) && file_name(*file) != file_name(new));
    old.extend(regular.iter().take(regular.len().saturating_sub(keep as usize)));
    old
}

/// Writes a backup, verifies it, and removes the oldest ones.
fn save_file(
    core: &Core,
    config: &SnapshotsConfig,
    state: State,
    is_extra: bool,
) -> Result<(PathBuf, Position), ScheduleError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let failed = |operation, path: &Path| {
        let path = path.to_owned();
        move |source| ScheduleError::Io { operation, path, source }
    };
    let draft = draft_backup(core, state)?;
    let position = draft.header().position;

    // Remove partial files left by a crash.
    disk.create_dir_all(&config.folder).map_err(failed("create", &config.folder))?;
    for left in
        disk.list(&config.folder).map_err(failed("list", &config.folder))?.iter().filter(|name| is_left_over(name))
    {
        remove_old(&*disk, &config.folder.join(left));
    }

    let new = BackupFile { saved: draft.header().created, position, is_extra };
    let path = config.folder.join(file_name(new));
    let mut file = PendingFile::create(disk.clone(), &path).map_err(failed("create", &path))?;
    draft.write(&mut |bytes| file.write(&bytes).map_err(BackupError::io("write")))?;
    file.finish().map_err(failed("finish", &path))?;

    // Read the backup back to verify it.
    let written = disk.open(&path, seams::OpenMode::Read).map_err(failed("read back", &path))?;
    let opened =
        backup::open(SequentialReader { file: &*written, offset: 0 }, &core.enrolment.envelope_key(), Origin::Unproven)
            .map_err(ScheduleError::from);
    let checked = opened.and_then(|opened| match opened.checked.header.position {
        read if read == position => Ok(()),
        read => Err(ScheduleError::Other { written: position, read }),
    });
    if let Err(error) = checked {
        // A file that fails verification must not be mistaken for a backup, or evict a good one.
        let _ = disk.remove_file(&path);
        return Err(error);
    }

    let all = list_backups(&config.folder).map_err(failed("list", &config.folder))?;
    for old in select_obsolete(all, new, config.keep) {
        remove_old(&*disk, &config.folder.join(file_name(old)));
    }
    Ok((path, position))
}

/// Removes an obsolete file. A failure is only logged, because the new backup is still valid.
fn remove_old(disk: &dyn Disk, path: &Path) {
    if let Err(error) = disk.remove_file(path) {
        tracing::warn!(path = %path.display(), %error, "cannot remove an old backup; retrying after the next backup");
    }
}

struct SequentialReader<'a> {
    file: &'a dyn seams::DiskFile,
    offset: u64,
}

impl io::Read for SequentialReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.file.len()?.saturating_sub(self.offset);
        let bytes = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        self.file.read_exact_at(&mut buffer[..bytes], self.offset)?;
        self.offset += bytes as u64;
        Ok(bytes)
    }
}

const PREFIX: &str = "cinnabar-";
const EXTRA: &str = "-extra";
const SUFFIX: &str = ".cbsnap";

/// Builds a backup's file name from its UTC time and position, such as `cinnabar-20261122T154500Z-1.42.cbsnap`.
fn file_name(BackupFile { saved, position, is_extra }: BackupFile) -> String {
    let time = runtime::date(saved.get()).replace(['-', ':'], "");
    format!("{PREFIX}{time}-{position}{}{SUFFIX}", if is_extra { EXTRA } else { "" })
}

/// Whether `name` is a partly written backup that a crash left behind. Such files must be deleted explicitly, because
/// each backup attempt uses a new name.
fn is_left_over(name: &str) -> bool {
    name.strip_prefix('.').and_then(|name| name.strip_suffix(".part")).is_some_and(|name| parse(name).is_some())
}

fn parse(name: &str) -> Option<BackupFile> {
    let (time, position) = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.split_once('-')?;
    let (position, is_extra) = position.strip_suffix(EXTRA).map_or((position, false), |position| (position, true));
    let file = BackupFile { saved: runtime::parse_time(time).ok()?, position: position.parse().ok()?, is_extra };
    // Accept only the exact name that this node would generate, so that pruning never deletes an unrelated file.
    (file_name(file) == name).then_some(file)
}

#[cfg(test)]
mod tests {
    use types::{Generation, Revision};

    use super::*;

    #[test]
    fn backup_file_name_round_trips() {
        let saved = UnixMillis::new(1_763_826_300_999);
        let position = Position::new(Generation::new(2), Revision::new(42));
        let text = file_name(BackupFile { saved, position, is_extra: false });
        assert_eq!(text, "cinnabar-20251122T154500Z-2.42.cbsnap");
        assert_eq!(
            parse(&text),
            Some(BackupFile { saved: UnixMillis::new(1_763_826_300_000), position, is_extra: false })
        );

        assert!(is_left_over(".cinnabar-20251122T154500Z-2.42.cbsnap.part"));
        assert!(!is_left_over(&text) && !is_left_over(".notes.part"));

        for other in [
            "cinnabar-20251122T154500Z-2.42.cbsnap.part",
            "notes.cbsnap",
            "cinnabar--2.42.cbsnap",
            "cinnabar-20251322T154500Z-2.42.cbsnap",
        ] {
            assert_eq!(parse(other), None, "{other}");
        }
    }

    #[test]
    fn unscheduled_backup_never_evicts_scheduled_backups() {
        let file = |second: u64, is_extra| BackupFile {
            saved: UnixMillis::new(second * 1000),
            position: Position::default(),
            is_extra,
        };
        assert_eq!(parse(&file_name(file(1, true))), Some(file(1, true)));

        let all = [file(1, false), file(2, false), file(3, true)];
        let old_after = |new| select_obsolete([&all[..], &[new]].concat(), new, 2);
        assert_eq!(old_after(file(4, true)), [file(3, true)]);
        assert_eq!(old_after(file(4, false)), [file(3, true), file(1, false)]);

        let restored = BackupFile { position: Position::new(Generation::new(2), Revision::new(9)), ..file(4, true) };
        assert!(old_after(restored).is_empty(), "the last backup of the lost history stays");
        assert!(
            select_obsolete(vec![file(1, false), file(2, false), file(60, false)], file(2, false), 2).is_empty(),
            "a future one does not count"
        );
    }
}
