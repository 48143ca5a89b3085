//! Persists a node's holders across restarts, and schedules their reports to the control plane.
//!
//! A running node saves them to `holders`. A clean shutdown saves them to `holders.complete`, which the next start
//! renames to `holders`. If `holders.complete` is missing at startup, the node has crashed or was upgraded, so it may
//! have served values to holders that it has no record of.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use lookup::{Holders, Serving};
use prost::Message;
use runtime::jobs::{JobResult, Outcome};
use rustix::{
    io::Errno,
    process::{Pid, test_kill_process},
    time::{ClockId, clock_gettime},
};
use serde::{Deserialize, Serialize};
use types::{Position, UnixMillis, to_millis};
use wire::internal::{HoldersReport, UsageReport};

/// The maximum average write rate for the holders file, so that a long list is saved less often.
const SAVED_BYTES_PER_SECOND: u64 = 16 << 10;
/// How much the computed boot time may differ from the saved one before the machine counts as rebooted.
const BOOT_TIME_TOLERANCE_SECONDS: u64 = 10;
/// The minimum pause between reports, per byte in the report, so that large reports do not saturate slow links.
const REPORT_PAUSE_PER_BYTE: Duration = Duration::from_micros(250);

/// The file's contents. Postcard is positional, so never reorder the fields. [`Holders::list_variables_left_out`]
/// follows them, except in the files of version 0.3.
#[derive(Default, Serialize, Deserialize)]
struct SavedHolders<H> {
    /// When the machine booted, in Unix seconds.
    boot_time: u64,
    progress: ReplicaProgress,
    /// `Holders` when loading, and `&Holders` when saving.
    holders: H,
}

/// How far replication had advanced. Ordered by position first.
#[derive(Default, PartialEq, PartialOrd, Serialize, Deserialize)]
struct ReplicaProgress {
    position: Option<Position>,
    checkpoint_time: Option<UnixMillis>,
}

pub(super) struct HolderFile {
    running_path: PathBuf,
    stopped_path: PathBuf,
    /// The value of [`Holders::changes`] at the last save.
    saved_changes: AtomicU64,
}

impl HolderFile {
    /// Loads the saved holders into `serving`. An earlier run may have served values created up to `served_until`.
    pub(super) fn restore(data_dir: &Path, serving: &Serving, served_until: Option<UnixMillis>) -> Self {
        let running_path = data_dir.join("holders");
        let stopped_path = data_dir.join("holders.complete");

        let was_stopped = std::fs::rename(&stopped_path, &running_path).is_ok();
        let saved = read_saved_holders(&running_path);
        let is_complete = was_stopped && saved.is_some();
        let SavedHolders { boot_time, progress, mut holders } = saved.unwrap_or_default();

        // The saved list may lack holders after a crash, or if the replica is newer than the list. A newer replica
        // means that an older release, which does not track holders, has run since the save.
        if !is_complete || read_progress(serving) > progress {
            // A node that has lost its replica does not know which values it served. Assume that any value created
            // until now may have unrecorded holders.
            let fallback = if running_path.exists() { serving.clock().wall() } else { UnixMillis::default() };
            holders.incomplete_until = holders.incomplete_until.max(served_until.unwrap_or(fallback));
        }

        // After a reboot the saved pids belong to other processes, so treat them all as exited. A jump of the wall
        // clock can be mistaken for a reboot. Running processes then become uncertain holders, and gateways and Workers
        // are unlisted until their next read.
        let has_rebooted = boot_time.abs_diff(read_boot_time(serving)) > BOOT_TIME_TOLERANCE_SECONDS;
        if has_rebooted {
            holders.is_running = Some(|_| false);
            holders.retire_exited(serving.clock().monotonic());
        }

        holders.is_running = Some(is_running);
        serving.collect_accesses().holders = holders;
        Self { running_path, stopped_path, saved_changes: u64::MAX.into() }
    }

    /// Saves the holders if they have changed, and always at shutdown.
    pub(super) fn save(&self, serving: &Serving, is_shutdown: bool) -> JobResult {
        if !is_shutdown && serving.collect_accesses().holders.changes == self.saved_changes.load(Ordering::Relaxed) {
            return Ok(Outcome::Done);
        }

        // The buffers take megabytes, which mimalloc would keep for each pooled thread that has done this.
        thread::scope(|scope| {
            let writer = thread::Builder::new().spawn_scoped(scope, || self.write_file(serving, is_shutdown))?;
            writer.join().map_err(|_| "its thread has panicked")?
        })
    }

    fn write_file(&self, serving: &Serving, is_shutdown: bool) -> JobResult {
        let accesses = serving.collect_accesses();
        let changes = accesses.holders.changes;

        // Encode under the lock, and write without it.
        let saved = SavedHolders {
            boot_time: read_boot_time(serving),
            progress: read_progress(serving),
            holders: &accesses.holders,
        };
        let bytes = postcard::to_vec(&(saved, accesses.holders.list_variables_left_out()))?;
        drop(accesses);

        let path = if is_shutdown { &self.stopped_path } else { &self.running_path };
        runtime::write_checked_file(path, &bytes)?;
        self.saved_changes.store(changes, Ordering::Relaxed);

        let pause_seconds = (bytes.len() as u64 / SAVED_BYTES_PER_SECOND).clamp(1, 60);
        Ok(Outcome::RunAgainIn(Duration::from_secs(pause_seconds)))
    }
}

/// Returns `None` if the file is missing, unreadable or corrupt.
fn read_saved_holders(path: &Path) -> Option<SavedHolders<Holders>> {
    let bytes = runtime::read_checked_file(path).ok()?;
    let (mut saved, rest) = postcard::take_from_bytes::<SavedHolders<Holders>>(&bytes).ok()?;
    saved.holders.restore_variables_left_out(postcard::from_bytes(rest).unwrap_or_default());
    Some(saved)
}

fn read_progress(serving: &Serving) -> ReplicaProgress {
    ReplicaProgress { position: serving.position(), checkpoint_time: serving.checkpoint_time() }
}

/// Whether the process exists and is not a zombie. Zombies are detected only if they are visible in `/proc`.
fn is_running(pid: i32) -> bool {
    let is_zombie = |status: String| status.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('Z'));
    let exists = Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid) != Err(Errno::SRCH));
    exists && !std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(is_zombie)
}

/// Returns the boot time in Unix seconds. The boot id is unavailable, because our systemd units hide it in `/proc`.
fn read_boot_time(serving: &Serving) -> u64 {
    let now_seconds = serving.clock().wall().get() / 1000;
    let uptime_seconds = clock_gettime(ClockId::Boottime).tv_sec.unsigned_abs();
    now_seconds.saturating_sub(uptime_seconds)
}

/// Reports the holders at least once per `interval_max`, and more often in a small fleet.
pub struct HolderReports {
    serving: Arc<Serving>,
    interval_max: Duration,
    started: UnixMillis,
    /// The last report that the control plane accepted.
    last_sent: Option<SentReport>,
}

#[derive(Clone, Copy)]
struct SentReport {
    basis: ReportBasis,
    /// When to repeat the report even if nothing has changed, by the monotonic clock.
    repeat_at: Duration,
}

/// The inputs of a report. A new report is due when they change.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ReportBasis {
    changes: u64,
    position: Option<Position>,
}

impl HolderReports {
    pub fn new(serving: Arc<Serving>, interval_max: Duration) -> Self {
        Self { started: serving.clock().wall(), serving, interval_max, last_sent: None }
    }

    /// Runs the reporting job once.
    pub async fn send_if_due<F: Future<Output = Result<(), String>>>(
        &mut self,
        send: impl FnOnce(UsageReport) -> F,
    ) -> JobResult {
        let serving = self.serving.clone();
        let last_sent = self.last_sent;
        let now = self.serving.clock().monotonic();
        let build = move || build_report_if_due(&serving, last_sent, now);
        let Some((basis, report)) = tokio::task::spawn_blocking(build).await? else { return Ok(Outcome::Skipped) };

        // Unchanged reports are repeated, because a control node forgets them when it restarts.
        let pause = self.choose_pause(report.encoded_len());
        let repeat_interval = self.interval_max.min(pause * 3);

        let usage = UsageReport {
            started_ms: self.started.get(),
            uptime_ms: to_millis(now),
            interval_ms: to_millis(repeat_interval),
            holders: Some(report),
            ..Default::default()
        };
        send(usage).await?;

        self.last_sent = Some(SentReport { basis, repeat_at: now + repeat_interval });
        Ok(Outcome::RunAgainIn(pause))
    }

    /// Returns the minimum time until the next report.
    fn choose_pause(&self, report_bytes: usize) -> Duration {
        let fleet_interval = self.serving.report_interval().unwrap_or_default();
        let pause = fleet_interval.max(REPORT_PAUSE_PER_BYTE * report_bytes as u32);

        // Raising the interval above its default of 60 seconds slows all reports in proportion.
        let slowdown = (self.interval_max.as_secs_f64() / 60.0).max(1.0);
        pause.mul_f64(slowdown).min(self.interval_max)
    }
}

/// Returns `None` if no report is due, or if the node has no state yet. May block.
fn build_report_if_due(
    serving: &Serving,
    last_sent: Option<SentReport>,
    now: Duration,
) -> Option<(ReportBasis, HoldersReport)> {
    let basis = ReportBasis { changes: serving.collect_accesses().holders.changes, position: serving.position() };
    if let Some(sent) = last_sent
        && sent.basis == basis
        && now < sent.repeat_at
    {
        return None;
    }

    Some((basis, serving.report_holders()?))
}
