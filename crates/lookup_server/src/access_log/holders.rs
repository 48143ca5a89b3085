//! Saves a node's holders, and decides when to report them.
//!
//! A clean shutdown saves them under another name, which the next start removes. Without that file, the node has
//! crashed or was upgraded, so it may have served values to holders that it does not know.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use lookup::{Holders, Serving};
use runtime::jobs::{JobResult, Outcome};
use rustix::{
    io::Errno,
    process::{Pid, test_kill_process},
    time::{ClockId, clock_gettime},
};
use types::{Position, UnixMillis, to_millis};
use wire::internal::UsageReport;

/// A long list is saved less often.
const SAVED_BYTES_PER_SECOND: u64 = 16 << 10;

pub(super) struct HolderFile {
    running: PathBuf,
    stopped: PathBuf,
    saved_changes: AtomicU64,
}

impl HolderFile {
    pub(super) fn restore(data: &Path, serving: &Serving, served_until: Option<UnixMillis>) -> Self {
        let running = data.join("holders");
        let stopped = data.join("holders.complete");
        let was_stopped = std::fs::rename(&stopped, &running).is_ok();
        let saved: Option<(u64, Progress, Holders)> =
            runtime::read_checked_file(&running).ok().and_then(|bytes| postcard::from_bytes(&bytes).ok());
        let is_complete = was_stopped && saved.is_some();
        let (boot, progress, mut holders) = saved.unwrap_or_default();
        // If the replica has moved on since, an earlier release has run in between.
        if !is_complete || read_progress(serving) > progress {
            // A node that has lost its replica cannot tell which values it had.
            let served_until = served_until.or(running.exists().then(|| serving.clock().wall())).unwrap_or_default();
            holders.incomplete_until = holders.incomplete_until.max(served_until);
        }
        // After a reboot, the pids belong to other processes. A step of the clock looks the same, and only makes
        // holders uncertain.
        if boot.abs_diff(read_boot_time(serving)) > 10 {
            holders.is_running = Some(|_| false);
            holders.retire_exited();
        }
        holders.is_running = Some(is_running);
        serving.collect_accesses().holders = holders;
        Self { running, stopped, saved_changes: u64::MAX.into() }
    }

    pub(super) fn save(&self, serving: &Serving, is_last: bool) -> JobResult {
        let accesses = serving.collect_accesses();
        let changes = accesses.holders.changes;
        if is_last || changes != self.saved_changes.load(Ordering::Relaxed) {
            let bytes = postcard::to_allocvec(&(read_boot_time(serving), read_progress(serving), &accesses.holders))?;
            drop(accesses);
            runtime::write_checked_file(if is_last { &self.stopped } else { &self.running }, &bytes)?;
            self.saved_changes.store(changes, Ordering::Relaxed);
            return Ok(Outcome::RunAgainIn(Duration::from_secs(
                (bytes.len() as u64 / SAVED_BYTES_PER_SECOND).clamp(1, 60),
            )));
        }
        Ok(Outcome::Done)
    }
}

type Progress = (Option<Position>, Option<UnixMillis>);

fn read_progress(serving: &Serving) -> Progress {
    (serving.position(), serving.checkpoint_time())
}

/// A zombie is recognised only if `/proc` shows it.
fn is_running(pid: i32) -> bool {
    let is_zombie = |status: String| status.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('Z'));
    Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid) != Err(Errno::SRCH))
        && !std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(is_zombie)
}

/// Returns Unix seconds. The systemd units hide the boot id in `/proc`.
fn read_boot_time(serving: &Serving) -> u64 {
    (serving.clock().wall().get() / 1000).saturating_sub(clock_gettime(ClockId::Boottime).tv_sec.unsigned_abs())
}

/// Reports the holders at least `every` so often, and sooner in a small fleet.
pub struct HolderReports {
    serving: Arc<Serving>,
    every: Duration,
    started: UnixMillis,
    /// What the last accepted report was based on, and when the next is due.
    sent: Option<((u64, Option<Position>), Duration)>,
}

impl HolderReports {
    pub fn new(serving: Arc<Serving>, every: Duration) -> Self {
        Self { started: serving.clock().wall(), serving, every, sent: None }
    }

    /// One run of the job.
    pub async fn send_if_due<F: Future<Output = Result<(), String>>>(
        &mut self,
        send: impl FnOnce(UsageReport) -> F,
    ) -> JobResult {
        let serving = self.serving.clone();
        let sent = self.sent;
        let now = self.serving.clock().monotonic();
        let build = move || {
            let basis = (serving.collect_accesses().holders.changes, serving.position());
            sent.is_none_or(|(known, due)| known != basis || now >= due)
                .then(|| Some((basis, serving.report_holders()?)))?
        };
        let Some((basis, holders)) = tokio::task::spawn_blocking(build).await? else { return Ok(Outcome::Skipped) };
        // Large reports are sent less often, to spare slow links. So are all, if the operator has raised `every` above
        // its default.
        let pause = self
            .serving
            .report_interval()
            .unwrap_or_default()
            .max(Duration::from_millis(30) * holders.holders.len() as u32);
        let pause = pause.mul_f64((self.every.as_secs_f64() / 60.0).max(1.0)).min(self.every);
        // A control node that restarts knows nothing until the report is repeated.
        let repeat = self.every.min(pause * 3);
        let started_ms = self.started.get();
        let uptime_ms = to_millis(now);
        let interval_ms = to_millis(repeat);
        send(UsageReport { started_ms, uptime_ms, interval_ms, holders: Some(holders), ..Default::default() }).await?;
        self.sent = Some((basis, now + repeat));
        Ok(Outcome::RunAgainIn(pause))
    }
}
