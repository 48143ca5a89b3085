//! Saves a node's holders, and decides when to report them.
//!
//! A clean shutdown saves them under another name, which the next start removes. Without that file, the node has crashed or was upgraded,
//! so it may have served values to holders that it does not know.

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

pub(super) struct HolderFile {
    running: PathBuf,
    stopped: PathBuf,
    saved_changes: AtomicU64,
}

impl HolderFile {
    pub(super) fn restore(data: &Path, serving: &Serving, served_until: Option<UnixMillis>) -> Self {
        let (running, stopped) = (data.join("holders"), data.join("holders.complete"));
        let was_stopped = std::fs::rename(&stopped, &running).is_ok();
        let saved: Option<(u64, Holders)> = runtime::read_checked_file(&running).ok().and_then(|bytes| postcard::from_bytes(&bytes).ok());
        let (is_complete, (boot, mut holders)) = (was_stopped && saved.is_some(), saved.unwrap_or_default());
        if !is_complete {
            // A node that has lost its replica cannot tell which values it had.
            let served_until = served_until.or(running.exists().then(|| serving.clock().wall())).unwrap_or_default();
            holders.incomplete_until = holders.incomplete_until.max(served_until);
        }
        // After a reboot, the pids belong to other processes. A step of the clock looks the same, and only makes holders uncertain.
        if boot.abs_diff(read_boot_time(serving)) > 10 {
            holders.is_running = Some(|_| false);
            holders.retire_exited(Duration::ZERO);
        }
        holders.is_running = Some(|pid| Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid) != Err(Errno::SRCH)));
        serving.collect_accesses().holders = holders;
        Self { running, stopped, saved_changes: u64::MAX.into() }
    }

    pub(super) fn save(&self, serving: &Serving, is_last: bool) -> JobResult {
        let accesses = serving.collect_accesses();
        let changes = accesses.holders.changes;
        if is_last || changes != self.saved_changes.load(Ordering::Relaxed) {
            let bytes = postcard::to_allocvec(&(read_boot_time(serving), &accesses.holders))?;
            drop(accesses);
            runtime::write_checked_file(if is_last { &self.stopped } else { &self.running }, &bytes)?;
            self.saved_changes.store(changes, Ordering::Relaxed);
        }
        Ok(Outcome::Done)
    }
}

/// Returns Unix seconds. The systemd units hide the boot id in `/proc`.
fn read_boot_time(serving: &Serving) -> u64 {
    (serving.clock().wall().get() / 1000).saturating_sub(clock_gettime(ClockId::Boottime).tv_sec.unsigned_abs())
}

/// Reports the holders `every` so often, and sooner if they or the state have changed.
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
    pub async fn send_if_due<F: Future<Output = Result<(), String>>>(&mut self, send: impl FnOnce(UsageReport) -> F) -> JobResult {
        let (serving, sent, now) = (self.serving.clone(), self.sent, self.serving.clock().monotonic());
        let build = move || {
            let basis = (serving.collect_accesses().holders.changes, serving.position());
            sent.is_none_or(|(known, due)| known != basis || now >= due).then(|| Some((basis, serving.report_holders()?)))?
        };
        let Some((basis, holders)) = tokio::task::spawn_blocking(build).await? else { return Ok(Outcome::Skipped) };
        // Large reports are sent less often, to spare slow links.
        let pause = self.serving.report_interval().unwrap_or_default().max(Duration::from_millis(30) * holders.holders.len() as u32);
        let (started_ms, uptime_ms, interval_ms) = (self.started.get(), to_millis(now), to_millis(self.every));
        send(UsageReport { started_ms, uptime_ms, interval_ms, holders: Some(holders), ..Default::default() }).await?;
        self.sent = Some((basis, now + self.every));
        Ok(Outcome::RunAgainIn(pause.min(self.every)))
    }
}
