//! Decides which files of a backup directory to delete. Each voter that shares it comes to the same result.
//!
//! **Invariants**
//! 1. A scheduled backup goes no later than when `keep` newer ones were saved.
//! 2. Neither an outage nor a wrong clock deletes any of the [`RECENT`] newest ones.
//! 3. Extra backups evict no scheduled one. Each stays at least until its history has a newer backup.
//! 4. Within the retention, a backup stays while the log continues it and no older backup leads to it.
//! 5. The newest backup, log file and audit file are never deleted for space.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use types::LogIndex;

use super::directory::BackupFile;

const RECENT: usize = 24;

/// How many intervals lie between the backups that are kept at an age, which is also in intervals. Each spacing divides
/// the next, so a backup that will be needed later is not deleted now.
const fn choose_spacing(age: u64) -> u64 {
    match age {
        ..168 => 24,
        168..840 => 168,
        840.. => 672,
    }
}

/// `all` is sorted by date, and includes `newest`.
pub(super) fn select_expired(all: &[BackupFile], newest: &BackupFile, every: Duration, keep: u32) -> Vec<BackupFile> {
    let generation = |file: &BackupFile| file.name.position.generation;
    let mut expired = Vec::new();
    let mut scheduled: Vec<BackupFile> = Vec::new();
    for file in all.iter().rev() {
        // Voters that share a directory can save at the same moment.
        let is_twin = |later: &BackupFile| {
            generation(later) == generation(file) && later.name.saved.since(file.name.saved) < every / 2
        };
        if file.name.is_extra {
            if generation(file) == generation(newest) && file.progress() <= newest.progress() {
                expired.push(*file);
            }
        } else if scheduled.last().is_some_and(is_twin) {
            expired.push(*file);
        } else {
            scheduled.push(*file);
        }
    }
    expired.extend(scheduled.drain(scheduled.len().min(keep as usize)..));

    if let Some([last_recent, older @ ..]) = scheduled.get(RECENT - 1..) {
        let interval = |file: &BackupFile| file.name.saved.get() / types::to_millis(every);
        let mut taken = BTreeSet::new();
        for file in older.iter().rev() {
            let age = interval(last_recent) - interval(file) + RECENT as u64 - 1;
            let spacing = choose_spacing(age);
            if age >= keep.into() || !taken.insert((spacing, interval(file) / spacing)) {
                expired.push(*file);
            }
        }
    }
    expired.retain(|file| file != newest);
    expired
}

/// Takes those out of `expired` from which a part of the log starts. `find_reach` says how far the log leads from a backup.
pub(super) fn spare_starts_of_log(
    all: &[BackupFile],
    expired: &mut Vec<BackupFile>,
    find_reach: impl Fn(&BackupFile) -> LogIndex,
) {
    // Whatever is older than the oldest remaining backup is beyond the retention.
    let mut reached = None;
    for file in all {
        let generation = file.name.position.generation;
        let reach = find_reach(file);
        let starts_log = reach > file.applied && reached.is_some_and(|reached| reached < (generation, file.applied));
        if starts_log {
            expired.retain(|other| other != file);
        }
        if !expired.contains(file) {
            reached = reached.max(Some((generation, reach)));
        }
    }
}

pub(super) struct SizedFile {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
}

/// Selects files of about `bytes` in total. Each kind is sorted by age, and the one that takes more room gives way.
pub(super) fn select_for_space<const N: usize>(mut kinds: [&[SizedFile]; N], mut bytes: u64) -> Vec<&SizedFile> {
    let mut selected = Vec::new();
    while bytes > 0 {
        let spare = kinds.iter_mut().filter(|files| files.len() > 1);
        let larger = spare.max_by_key(|files| files.iter().map(|file| file.bytes).sum::<u64>());
        let Some(oldest) = larger.and_then(|files| files.split_off_first()) else { break };
        bytes = bytes.saturating_sub(oldest.bytes);
        selected.push(oldest);
    }
    selected
}

#[cfg(test)]
mod tests {
    use types::{Generation, Position, Revision, UnixMillis};

    use super::{super::directory::BackupName, *};

    const HOUR: u64 = 3_600_000;

    fn backup(millis: u64, generation: u32, is_extra: bool) -> BackupFile {
        let saved = UnixMillis::new(millis);
        let position = Position::new(Generation::new(generation), Revision::new(1));
        BackupFile {
            name: BackupName { saved, position, is_extra },
            applied: LogIndex::new(millis),
            time: saved,
            bytes: 1,
        }
    }

    fn save(files: &mut Vec<BackupFile>, new: BackupFile, keep: u32) {
        files.push(new);
        let expired = select_expired(files, &new, Duration::from_millis(HOUR), keep);
        files.retain(|file| !expired.contains(file));
    }

    /// The figures are those of docs/reference/backups.md.
    #[test]
    fn hourly_backups_stay_within_the_documented_size_for_over_a_year() {
        for (keep, files_max, days_min) in [(14, 16, 0), (168, 33, 5), (2160, 41, 61), (8760, 51, 336)] {
            let mut files = Vec::new();
            for hour in 0..400 * 24 {
                // The schedule drifts, a second voter shares the directory, and something is revoked.
                let now = hour * (HOUR + 1000);
                for (delay, is_extra) in [(0, false), (500, false), (9000, true), (19_000, true)] {
                    save(&mut files, BackupFile { bytes: 20_000 - delay, ..backup(now + delay, 1, is_extra) }, keep);
                }

                let age = (now + 500 - files[0].time.get()) / (HOUR + 1000);
                assert!(files.len() <= files_max, "keep {keep}: {} files", files.len());
                assert!(age <= keep.into() && age >= hour.min(days_min * 24), "keep {keep}: {age} hours after {hour}");
            }
        }
    }

    #[test]
    fn long_outage_deletes_no_recent_backup() {
        let mut files = Vec::new();
        for hour in (0..20).chain([100_000]) {
            save(&mut files, backup(hour * HOUR, 1, false), 168);
        }
        assert_eq!(files.len(), 21);
    }

    #[test]
    fn last_backups_before_a_restore_stay() {
        let mut files = vec![backup(0, 1, false), backup(1000, 1, true)];
        save(&mut files, backup(2000, 2, false), 2);
        assert_eq!(files.len(), 3);
    }

    #[test]
    fn backup_after_a_gap_stays_as_long_as_its_log() {
        let all =
            [backup(1, 1, true), backup(10, 1, false), backup(20, 1, true), backup(30, 1, true), backup(40, 1, false)];
        let list_expired =
            |log_begins: u64| {
                let mut expired = select_expired(&all, &all[4], Duration::from_millis(1), 100);
                let is_continued = |file: &BackupFile| file.applied.get() >= log_begins;
                spare_starts_of_log(&all, &mut expired, |file| {
                    if is_continued(file) { LogIndex::new(50) } else { file.applied }
                });
                Vec::from_iter(expired.iter().map(|file| file.applied.get()))
            };

        assert_eq!(list_expired(0), [30, 20, 1]);
        assert_eq!(list_expired(15), [30, 1]);
        assert_eq!(list_expired(35), [30, 20, 1]);
    }

    #[test]
    fn lack_of_space_spares_the_newest_files() {
        let sized = |name: &str, bytes| SizedFile { path: name.into(), bytes };
        let backups = [sized("b1", 10), sized("b2", 10), sized("b3", 10)];
        let audit = [sized("a1", 20), sized("a2", 5)];
        let select = |bytes| -> Vec<_> {
            select_for_space([&backups, &audit], bytes).iter().map(|file| file.path.to_str().unwrap()).collect()
        };

        assert_eq!(select(10), ["b1"]);
        assert_eq!(select(1000), ["b1", "a1", "b2"]);
    }
}
