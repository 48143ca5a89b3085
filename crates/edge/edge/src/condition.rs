//! Samples the condition of this machine for the follower, which reports it to the control plane.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use runtime::{Sampler, config::Join, jobs::Jobs, tls::ServerTls};
use seams::sleep_aligned;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use wire::internal::NodeCondition;

use crate::{
    Upstreams,
    denials::Denials,
    status::{EdgeStatus, StatusSource},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the node's condition is reported when nothing but the space in use has changed. The interval is
/// measured on the wall clock, so a jump of that clock triggers an immediate report.
const REPEAT_INTERVAL_MS: u64 = 30_000;
/// How many polls in a row must find no recent checkpoint before the replica is reported as stale. This gives the first
/// checkpoint after a restart time to arrive.
const STALE_AFTER_POLLS: u32 = 3;

pub(crate) struct ConditionWatch {
    pub(crate) source: Arc<StatusSource>,
    pub(crate) data: PathBuf,
    pub(crate) join: Join,
    pub(crate) upstreams: Upstreams,
    pub(crate) tls: ServerTls,
    pub(crate) denials: Arc<Denials>,
    pub(crate) jobs: Jobs,
}

impl ConditionWatch {
    pub(crate) fn measure(&self) -> NodeCondition {
        let status = self.source.read_status();
        let listeners = &self.source.listener_health;
        let has_write_failed = !status.can_store || status.has_failed_fold;

        NodeCondition {
            revived_tokens: self.denials.summarize(),
            ..enrol::measure_condition(&self.data, &self.join, &self.tls, listeners, has_write_failed)
        }
    }

    /// Returns why lookups fail on this edge. A missing replica is not among the reasons, because such an edge is
    /// already reported as lagging.
    fn explain_unready(status: &EdgeStatus) -> Option<&'static str> {
        match status.position {
            _ if status.socket_lost => Some("a UNIX socket file is missing and cannot be recreated"),
            Some(_) if status.is_unreadable => Some("it cannot read or store its replica"),
            Some(_) if !status.serving => Some("its replica is stale"),
            Some(_) if !status.unlocked => Some("a required key is missing"),
            _ => None,
        }
    }

    /// Keeps `reports` up to date until `stop` is cancelled. The follower is notified of significant changes, and
    /// otherwise twice a minute.
    pub(crate) async fn run(self: Arc<Self>, reports: watch::Sender<NodeCondition>, stop: CancellationToken) {
        let clock = Arc::clone(self.source.lookup.serving().clock());
        let mut reported_at = clock.wall().get();
        let mut unready_before = None;
        let mut stale_polls = 0;
        let mut sampler = Sampler::default();

        while stop.run_until_cancelled(sleep_aligned(&*clock, POLL_INTERVAL)).await.is_some() {
            let measuring = Arc::clone(&self);
            let measured = sampler.sample(move || measuring.measure()).await;
            let status = self.source.read_status();

            // Report why the edge is not ready only after two polls in a row, because every edge is briefly unready at
            // startup.
            let unready = Self::explain_unready(&status);
            let lasting = std::mem::replace(&mut unready_before, unready).and(unready).unwrap_or_default();
            stale_polls = if status.position.is_none() || status.has_recent_checkpoint() { 0 } else { stale_polls + 1 };

            let cannot_call = self.upstreams.probe().is_failing.load(Ordering::Relaxed);
            let condition = NodeCondition {
                unready: lasting.to_owned(),
                stale: stale_polls >= STALE_AFTER_POLLS,
                cannot_call,
                failing_jobs: self.jobs.describe_failing(),
                disk_stalled: status.disk_stalled,
                ..measured
            };

            let now = clock.wall().get();
            reports.send_if_modified(|last| {
                // A change in the space in use alone does not trigger a report.
                last.disk_free_bytes = condition.disk_free_bytes;
                last.disk_bytes = condition.disk_bytes;

                let should_report = *last != condition || now.abs_diff(reported_at) >= REPEAT_INTERVAL_MS;
                if should_report {
                    *last = condition;
                    reported_at = now;
                }
                should_report
            });
        }
    }
}
