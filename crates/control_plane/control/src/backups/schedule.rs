//! Scheduled backups. Each voter saves one from its own state when the newest in its directory is old enough. It saves
//! an extra one if the [log](super::log) no longer leads from the newest backup to the present, and after the recovery
//! key was replaced.
//!
//! What is due follows from the directory alone, so voters that share one do not repeat each other's work.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use backup::{BackupError, Origin};
use parking_lot::Mutex;
use runtime::{
    config::ControlConfig,
    jobs::{Job, JobResult, Outcome, step},
};
use state::{
    State,
    record::{LastBackupRecord, RecoveryJobRecord, RecoveryStage},
};
use types::{Backoff, UnixMillis};

use super::{
    audit_files::AuditCopy,
    directory::{BackupFile, BackupName, Directory, remove_file},
    draft_backup, note_saved,
    retention::{select_expired, spare_starts_of_log},
    space::Reserve,
};
use crate::{core::Core, keys::run_blocking};

/// The node checks this often whether a backup is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Some file systems take seconds to report freed space.
const SPACE_INTERVAL: Duration = Duration::from_secs(10);
/// How often new audit entries are copied between backups. A restore gets the later ones from the log.
const AUDIT_INTERVAL: Duration = Duration::from_secs(60);
/// After a failure, the next attempt waits at most this long, or for the interval of the schedule if that is shorter.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);
/// The minimum pause before an extra backup, as a multiple of the time that the previous backup took. Without it, a
/// series of gaps in the log could keep the voters busy.
const COOLDOWN_FACTOR: u32 = 10;

/// Starts the scheduled backups, if they are on.
pub(crate) fn start_jobs(core: &Arc<Core>, config: &ControlConfig) {
    let Some(every) = config.backups.every.duration() else { return };

    // Export the counters as zero, because an alert needs an earlier sample to detect the first failure.
    for outcome in ["ok", "failed"] {
        metrics::counter!("cinnabar_control_snapshots_saved_total", "outcome" => outcome).increment(0);
    }

    let newest = Arc::<Mutex<_>>::default();
    let schedule = Arc::new(Mutex::new(Schedule {
        core: core.clone(),
        directory: Directory::new(core.backups.dir.clone(), core.cluster, core.node),
        reserve: Reserve::new(core.clone(), config),
        every,
        keep: config.backups.keep,
        cooldown_until: Duration::ZERO,
        audit_due_at: Duration::ZERO,
        needs_extra: false,
        newest: newest.clone(),
    }));

    // Separate jobs, so that the failure of one delays no other. They use blocking threads, because a network mount
    // can hang indefinitely.
    let retry = RETRY_DELAY_MAX.min(every);
    let start = |name, interval, work: fn(&mut Schedule) -> JobResult| {
        let job = Job {
            delay: interval,
            backoff: Backoff::new(retry / 8, retry),
            hung_after: Duration::from_secs(600),
            writes_files: true,
            ..Job::new(name, interval)
        };
        core.jobs.start(job, schedule.clone(), move |schedule| {
            let schedule = schedule.clone();
            step(async move { run_blocking(move || work(&mut schedule.lock())).await? })
        });
    };
    start("backup", POLL_INTERVAL, Schedule::save_if_due);
    start("backup_audit", POLL_INTERVAL, Schedule::copy_audit_if_due);
    start("backup_space", SPACE_INTERVAL, Schedule::free_reserve);
    super::log::start_job(core, config);

    // The age must keep growing even if the directory disappears or hangs.
    let core = core.clone();
    core.jobs.clone().watch(Job::new("backup_age", POLL_INTERVAL), move || {
        if let Some(saved) = *newest.lock() {
            let age = if is_voter(&core) { core.clock.wall().since(saved).as_secs_f64() } else { f64::NAN };
            metrics::gauge!("cinnabar_control_snapshot_age_seconds").set(age);
        }
    });
}

pub(super) fn is_voter(core: &Core) -> bool {
    core.consensus.is_intact() && core.consensus.membership().votes(core.node) && !core.is_removed()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Due {
    Nothing,
    Scheduled,
    Extra,
}

struct Schedule {
    core: Arc<Core>,
    directory: Directory,
    reserve: Reserve,
    every: Duration,
    keep: u32,
    cooldown_until: Duration,
    audit_due_at: Duration,
    needs_extra: bool,
    newest: Arc<Mutex<Option<UnixMillis>>>,
}

impl Schedule {
    /// Leaves out the files of a restore that has replaced this node.
    fn list_backups(&mut self) -> Vec<BackupFile> {
        let generation = self.core.consensus.local_state().generation();
        let mut files = self.directory.list_backups(self.core.clock.wall());
        files.retain(|file| file.name.position.generation <= generation);
        files
    }

    fn save_if_due(&mut self) -> JobResult {
        let core = self.core.clone();
        let files = self.list_backups();
        let local = core.consensus.local_state();
        if let Some(file) = find_newest(&files, &local) {
            *self.newest.lock() = Some(file.name.saved);
            core.backups.remember(LastBackupRecord { index: file.applied, saved: file.name.saved });
            if self.needs_extra | core.backups.is_log_unchecked.swap(false, Ordering::Relaxed) {
                self.needs_extra = super::log::needs_backup(&self.directory.list_log_files(), file, &local);
            }
        }
        if !is_voter(&core)
            || self.find_due(&files, &local) == Due::Nothing
            || self.directory.sweep_partial_files(core.clock.wall())
        {
            return Ok(Outcome::Done);
        }

        // A node without a quorum saves what it has, but only once: copies of a stale state would evict the history.
        let state = match tokio::runtime::Handle::current().block_on(core.newest_state()) {
            Ok(state) => state,
            Err(_) if files.iter().all(|file| file.progress() < (local.position(), local.applied_index())) => local,
            Err(_) => return Ok(Outcome::Done),
        };
        let files = self.list_backups();
        let due = self.find_due(&files, &state);
        let name = BackupName { saved: core.clock.wall(), position: state.position(), is_extra: due == Due::Extra };
        if due == Due::Nothing || self.directory.locate(name).exists() {
            return Ok(Outcome::Done);
        }

        // The audit entries go first, so that a copy of the directory has them if it has the backup. Their own job
        // reports a failure.
        if self.copy_audit(&state, due == Due::Scheduled).is_err() {
            self.audit_due_at = Duration::ZERO;
        }
        self.save_backup(&state, name, &files)?;
        self.remove_expired(&state)
    }

    fn find_due(&self, files: &[BackupFile], state: &State) -> Due {
        let clock = &self.core.clock;
        let scheduled = files.iter().rfind(|file| !file.name.is_extra && is_in_past(file, state));
        if scheduled.is_none_or(|file| clock.wall().since(file.name.saved) >= self.every) {
            return Due::Scheduled;
        }

        if is_missing_after_new_recovery_key(files, state)
            || self.needs_extra && clock.monotonic() >= self.cooldown_until
        {
            return Due::Extra;
        }
        Due::Nothing
    }

    fn save_backup(&mut self, state: &State, name: BackupName, files: &[BackupFile]) -> Result<(), BackupError> {
        let core = &self.core;
        let began = core.clock.monotonic();
        let path = self.directory.locate(name);
        let verify = |file| backup::open(file, &core.enrolment.envelope_key(), Origin::Unproven).map(drop);
        let saved = draft_backup(core, state.clone()).and_then(|draft| {
            self.reserve.make_room(&self.directory, files, draft.estimate_length())?;
            self.directory.write_file(&path, draft, verify)
        });

        let outcome = if saved.is_ok() { "ok" } else { "failed" };
        metrics::counter!("cinnabar_control_snapshots_saved_total", "outcome" => outcome).increment(1);
        // Do not reword this log message: released alert rules tell operators to search for it.
        saved.inspect_err(|error| {
            tracing::error!(
                path = %path.display(),
                error = types::with_causes(error),
                "scheduled backup failed; retrying"
            );
        })?;
        tracing::info!(path = %path.display(), position = %name.position, "saved and verified a scheduled backup");

        self.cooldown_until = began + core.clock.monotonic().saturating_sub(began) * COOLDOWN_FACTOR;
        note_saved(core, state.applied_index());
        core.backups.is_log_unchecked.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn remove_expired(&mut self, state: &State) -> JobResult {
        let files = self.list_backups();
        if let Some(newest) = find_newest(&files, state) {
            // Two voters that saved at the same moment must not delete each other's file.
            let furthest = files.iter().max_by_key(|file| file.progress());
            let log = self.directory.list_log_files();
            let mut expired = select_expired(&files, newest, self.every, self.keep);
            spare_starts_of_log(&files, &mut expired, |file| super::log::find_reach(&log, file));
            for file in expired {
                if Some(&file) != furthest {
                    remove_file(&self.directory.locate(file.name));
                }
            }
        }
        self.free_reserve()
    }

    fn free_reserve(&mut self) -> JobResult {
        let files = self.list_backups();
        self.reserve.make_room(&self.directory, &files, 0)?;
        Ok(Outcome::Done)
    }

    fn copy_audit_if_due(&mut self) -> JobResult {
        let state = self.core.consensus.local_state();
        let is_due = self.core.clock.monotonic() >= self.audit_due_at;
        if is_due && is_voter(&self.core) {
            self.copy_audit(&state, false)?;
        }
        Ok(Outcome::Done)
    }

    fn copy_audit(&mut self, state: &State, fills_gaps: bool) -> Result<(), BackupError> {
        let files = self.list_backups();
        let make_room = |bytes| self.reserve.make_room(&self.directory, &files, bytes);
        let copy = AuditCopy { core: &self.core, state, directory: &self.directory, make_room: &make_room };
        copy.copy_new_entries()?;
        if fills_gaps {
            copy.fill_gaps()?;
        }

        self.audit_due_at = self.core.clock.monotonic() + AUDIT_INTERVAL;
        Ok(())
    }
}

/// Whether a restore would still need files that the former recovery key opens.
fn is_missing_after_new_recovery_key(files: &[BackupFile], state: &State) -> bool {
    let Ok(Some(RecoveryJobRecord { stage: RecoveryStage::Rotated { index, .. }, .. })) = state.recovery_job() else {
        return false;
    };
    find_newest(files, state).is_none_or(|file| file.applied < index)
}

/// False for a backup from before a restore, and for one with changes that a rollback has lost.
fn is_in_past(file: &BackupFile, state: &State) -> bool {
    let position = file.name.position;
    position.generation == state.generation() && position <= state.position() && file.applied <= state.applied_index()
}

fn find_newest<'a>(files: &'a [BackupFile], state: &State) -> Option<&'a BackupFile> {
    files.iter().filter(|file| is_in_past(file, state)).max_by_key(|file| file.progress())
}
