//! Tells the edge which values a service has in use. That is not always what `exec` or `render` fetched last: a restart
//! may be pending, or a reload may have failed. A lost report delays no service.

use std::{
    convert::Infallible,
    hash::{BuildHasher, RandomState},
    path::Path,
    time::Duration,
};

use tokio::{sync::watch, time::timeout};
use wire::v1;

use crate::edge_reader::EdgeReader;

const REPEAT_INTERVAL: Duration = Duration::from_secs(10);
const REPEAT_CANDIDATES_INTERVAL: Duration = Duration::from_secs(1);
/// The start or the exit of a command waits this long for a report.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
const PATH_BYTES_MAX: usize = 128;

/// Holds the current report, once there is one.
#[derive(Default)]
pub(crate) struct InUse(watch::Sender<Option<v1::ReportUseRequest>>);

impl InUse {
    pub(crate) fn set(&self, report: v1::ReportUseRequest) {
        self.0.send_if_modified(|known| known.replace(report) != *known);
    }

    /// Marks all values as not known to work.
    pub(crate) fn doubt(&self) {
        self.0.send_modify(|known| known.iter_mut().for_each(|report| report.pending_tags.append(&mut report.tags)));
    }

    /// Sends each change at once, and repeats the report as a sign of life.
    pub(crate) async fn keep_reporting(&self, edge: &EdgeReader, out: cli_core::Output) -> Infallible {
        let mut changes = self.0.subscribe();
        let mut pause = REPEAT_INTERVAL;
        let mut was_rejected = false;
        loop {
            let report = changes.borrow_and_update().clone();
            if let Some(report) = report {
                let reply = edge.report_use(v1::ReportUseRequest { following: true, ..report }).await;
                // The reads already tell of an edge that is down, and an edge of an earlier release takes no reports.
                let rejection = reply
                    .as_ref()
                    .err()
                    .filter(|failure| !failure.may_pass() && failure.kind() != Some(wire::ErrorKind::Unsupported));
                if !std::mem::replace(&mut was_rejected, rejection.is_some())
                    && let Some(failure) = rejection
                {
                    out.warn(&format!("cannot report which values are in use; retrying: {failure}"));
                }
                let is_urgent = reply.map_or_else(|failure| failure.may_pass(), |reply| reply.has_candidate);
                pause = if is_urgent { REPEAT_CANDIDATES_INTERVAL } else { REPEAT_INTERVAL };
            }
            let _ = timeout(pause, changes.changed()).await;
        }
    }
}

/// Sends the last report of this process. An edge of an earlier release rejects it.
pub(crate) async fn report_once(edge: &EdgeReader, report: v1::ReportUseRequest) {
    let _ = timeout(SEND_TIMEOUT, Box::pin(edge.report_use(report))).await;
}

/// Containers share pids, and the containers of a pod share a host name.
pub(crate) fn name_supervisor() -> String {
    format!("{}#{:06x}", name_host(), RandomState::new().hash_one(0_u8) >> 40)
}

/// Rendered files outlive the process, and the next run with the same configuration replaces them.
pub(crate) fn name_rendered_files(config: &Path) -> String {
    let path = std::path::absolute(config)
        .unwrap_or_else(|_| config.into())
        .as_os_str()
        .as_encoded_bytes()
        .escape_ascii()
        .to_string();
    format!("{}:{}", name_host(), &path[path.len().saturating_sub(PATH_BYTES_MAX)..])
}

/// Returns the name of the systemd service whose main process this is. Its next start replaces all processes that got
/// the old values.
pub(crate) fn name_unit() -> Option<String> {
    runtime::text_variable("SYSTEMD_EXEC_PID").filter(|pid| *pid == std::process::id().to_string())?;
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    groups.lines().filter_map(|line| line.rsplit('/').next()).find(|name| name.ends_with(".service")).map(str::to_owned)
}

fn name_host() -> String {
    rustix::system::uname().nodename().to_bytes().escape_ascii().to_string()
}
