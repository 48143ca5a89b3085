//! Reports to the edge which values a service is using. These can differ from the values that `exec` or `render` last
//! fetched: a restart may be pending, or a reload may have failed. A lost report never delays the service.

use std::{
    convert::Infallible,
    ffi::OsString,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, RandomState},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use sha2::{Digest, Sha256};
use tokio::{
    sync::{Mutex, watch},
    time::timeout,
};
use wire::v1;

use crate::edge_reader::EdgeReader;

const REPEAT_INTERVAL: Duration = Duration::from_secs(10);
const REPEAT_CANDIDATES_INTERVAL: Duration = Duration::from_secs(1);
/// How long a report may delay the start or exit of a command.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a last report with a problem. No later instance repeats it, and a rotator must know of it.
const SEND_PROBLEM_TIMEOUT: Duration = Duration::from_secs(10);
const PATH_BYTES_MAX: usize = 128;

#[derive(Default)]
pub(crate) struct InUse {
    /// The current usage report, or `None` before the first [`Self::set`].
    report: watch::Sender<Option<v1::ReportUseRequest>>,
    /// While this is set, it is sent instead of the report's own problem.
    is_restart_blocked: AtomicBool,
    /// Held until the edge has responded. It may apply concurrent reports in any order, even cancelled ones.
    sending: Mutex<()>,
}

impl InUse {
    pub(crate) fn set(&self, report: v1::ReportUseRequest) {
        self.set_restart_blocked(false);
        self.replace_report(report);
    }

    fn replace_report(&self, report: v1::ReportUseRequest) {
        self.report.send_if_modified(|current| {
            let previous = current.replace(report);
            previous != *current
        });
    }

    /// Reports the service as unable to restart while `attempt` is a failure that waiting for the edge will not fix.
    pub(crate) fn note_restart<T>(&self, attempt: Result<T, cli_core::Failure>) -> Result<T, cli_core::Failure> {
        self.set_restart_blocked(attempt.as_ref().is_err_and(|failure| !failure.is_transient()));
        attempt
    }

    pub(crate) fn set_restart_blocked(&self, is_blocked: bool) {
        let was_blocked = self.is_restart_blocked.swap(is_blocked, Ordering::Relaxed);
        self.report.send_if_modified(|_| was_blocked != is_blocked);
    }

    pub(crate) fn note_problem(&self, problem: v1::ReaderProblem) {
        self.edit(|report| report.set_problem(problem));
    }

    fn problem(&self) -> i32 {
        self.report.borrow().as_ref().map_or(0, |report| report.problem)
    }

    pub(crate) fn note_left_out(&self, variables: Option<u32>) {
        self.edit(|report| report.variables_left_out = variables);
    }

    /// Makes the service a holder of values that it may have to return to, so that a rotator keeps their user.
    pub(crate) fn keep_values(&self, tags: &[u64]) {
        self.edit(|report| report.pending_tags.extend(tags));
    }

    pub(crate) fn release_values(&self, tags: &[u64]) {
        self.edit(|report| report.pending_tags.retain(|tag| !tags.contains(tag)));
    }

    fn edit(&self, change: impl FnOnce(&mut v1::ReportUseRequest)) {
        let Some(mut report) = self.report.borrow().clone() else { return };
        change(&mut report);
        self.replace_report(report);
    }

    /// Marks every value in the report as pending, which means that the service is not yet known to work with it.
    pub(crate) fn mark_all_pending(&self) {
        self.report.send_modify(|current| {
            if let Some(report) = current {
                report.pending_tags.append(&mut report.tags);
            }
        });
    }

    /// Marks these values as known to work, or as pending.
    pub(crate) fn mark(&self, tags: &[u64], is_working: bool) {
        self.report.send_if_modified(|current| {
            let Some(v1::ReportUseRequest { tags: working, pending_tags: pending, .. }) = current else { return false };
            let (from, to) = if is_working { (pending, working) } else { (working, pending) };

            let count = to.len();
            to.extend(from.extract_if(.., |tag| tags.contains(tag)));
            to.len() != count
        });
    }

    /// Sends the usage report whenever it changes, and repeats it periodically as a heartbeat.
    pub(crate) async fn keep_reporting(&self, edge: &EdgeReader, out: cli_core::Output) -> Infallible {
        let mut changes = self.report.subscribe();
        let mut interval = REPEAT_INTERVAL;
        let mut was_rejected = false;

        loop {
            let report = changes.borrow_and_update().clone();
            if let Some(mut report) = report {
                if self.is_restart_blocked.load(Ordering::Relaxed) {
                    report.set_problem(v1::ReaderProblem::RestartBlocked);
                }
                let reply = self.send(edge, v1::ReportUseRequest { following: true, ..report }).await;

                // Warn only about the first of several consecutive rejections. An edge that is down needs no
                // warning, because reading the secrets already gives one.
                match &reply {
                    Err(failure) if !failure.is_transient() => {
                        if !was_rejected {
                            out.warn(&format!("cannot report which values are in use; retrying: {failure}"));
                        }
                        was_rejected = true;
                    }
                    _ => was_rejected = false,
                }

                // Repeat sooner during a rollout, and after a transient error.
                let is_urgent = match reply {
                    Ok(reply) => reply.has_candidate,
                    Err(failure) => failure.is_transient(),
                };
                interval = if is_urgent { REPEAT_CANDIDATES_INTERVAL } else { REPEAT_INTERVAL };
            }

            let _ = timeout(interval, changes.changed()).await;
        }
    }

    /// Tells the edge that this instance holds no values any more. Its problem stays, because the next instance may
    /// have it too. Keep polling [`Self::keep_reporting`] meanwhile, so that its report can finish first.
    pub(crate) async fn report_exit(&self, edge: &EdgeReader) {
        let problem = self.problem();
        let patience = if problem == 0 { SEND_TIMEOUT } else { SEND_PROBLEM_TIMEOUT };
        let _ = timeout(patience, self.send(edge, v1::ReportUseRequest { problem, ..Default::default() })).await;
    }

    async fn send(
        &self,
        edge: &EdgeReader,
        report: v1::ReportUseRequest,
    ) -> Result<v1::ReportUseReply, cli_core::Failure> {
        let _turn = self.sending.lock().await;
        Box::pin(edge.report_use(report)).await
    }
}

/// Sends this process's final usage report. Errors are ignored, because the values have already been delivered.
pub(crate) async fn report_once(edge: &EdgeReader, report: v1::ReportUseRequest) {
    let _ = timeout(SEND_TIMEOUT, Box::pin(edge.report_use(report))).await;
}

/// Returns the hostname with a random suffix. A PID suffix would not be unique, because a pod's containers share a
/// hostname and may use the same PIDs.
pub(crate) fn new_instance_name() -> String {
    format!("{}#{:06x}", hostname(), RandomState::new().hash_one(0_u8) >> 40)
}

/// Names a `render` instance after its configuration file, so that successive runs count as one instance. Rendered
/// files outlive the process, and the next run with the same configuration replaces them.
pub(crate) fn render_instance_name(config: &Path) -> String {
    let path = std::path::absolute(config).unwrap_or_else(|_| config.into());
    let path = path.as_os_str().as_encoded_bytes().escape_ascii().to_string();
    format!("{}:{}", hostname(), &path[path.len().saturating_sub(PATH_BYTES_MAX)..])
}

/// Returns the unit name if this is the main process of a systemd service. The name can identify the instance, because
/// restarting the unit replaces every process that received the old values.
pub(crate) fn systemd_unit_name() -> Option<String> {
    if runtime::text_variable("SYSTEMD_EXEC_PID")? != std::process::id().to_string() {
        return None;
    }

    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    groups.lines().filter_map(|line| line.rsplit('/').next()).find(|name| name.ends_with(".service")).map(str::to_owned)
}

/// Makes a unit's name unique across machines, which can look alike from behind one address. Clones may share their
/// hostname or their machine id, so both are used. The id is confidential, and is therefore hashed.
pub(crate) fn add_machine_name(unit: &str) -> String {
    name_unit_on(unit, &hostname(), &std::fs::read("/etc/machine-id").unwrap_or_default())
}

fn name_unit_on(unit: &str, hostname: &str, machine_id: &[u8]) -> String {
    let hash = Sha256::new_with_prefix("cinnabar instance name").chain_update(machine_id).finalize();
    format!("{hostname}#{}:{}", types::to_hex(&hash[..3]), &unit[..unit.floor_char_boundary(PATH_BYTES_MAX)])
}

/// Returns a number that is the same for each start of this command, and is never zero.
pub(crate) fn identify_program(command: &[OsString]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(command) | 1
}

fn hostname() -> String {
    rustix::system::uname().nodename().to_bytes().escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_unit_on_another_machine_is_another_instance() {
        let name = |hostname, machine_id: &str| name_unit_on("shop.service", hostname, machine_id.as_bytes());

        assert_eq!(name("web", "1"), name("web", "1"));
        assert_ne!(name("web", "1"), name("web", "2"));
        assert_ne!(name("web-1", "1"), name("web-2", "1"));
    }
}
