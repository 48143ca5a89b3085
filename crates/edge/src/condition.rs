//! Hands the condition of this machine to the follower, which reports it to the control plane.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use runtime::{Sampler, config::Join, jobs::Jobs, tls::ServerTls};
use seams::sleep_to_beat;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use wire::internal::NodeCondition;

use crate::{
    Upstreams,
    status::{EdgeStatus, StatusSource},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Free space changes all the time, so it is reported only this often. The wall clock counts, so that a step of it is
/// reported at once.
const REPEAT_INTERVAL_MS: u64 = 30_000;
/// After a restart, the age is high until the first checkpoint arrives.
const STALE_AFTER_LOOKS: u32 = 3;

pub(crate) struct ConditionWatch {
    pub(crate) source: Arc<StatusSource>,
    pub(crate) data: PathBuf,
    pub(crate) join: Join,
    pub(crate) upstreams: Upstreams,
    pub(crate) tls: ServerTls,
    pub(crate) jobs: Jobs,
}

impl ConditionWatch {
    pub(crate) fn measure(&self) -> NodeCondition {
        enrol::measure_condition(
            &self.data,
            &self.join,
            &self.tls,
            &self.source.entrance,
            !self.source.read_status().keeping,
        )
    }

    /// Says why lookups fail here. An edge without a copy is reported as behind instead.
    fn explain_unready(status: &EdgeStatus) -> Option<&'static str> {
        match status.position {
            _ if status.lost => Some("a UNIX socket file is missing and cannot be recreated"),
            Some(_) if !status.serving => Some("its replica is stale"),
            Some(_) if !status.unlocked => Some("a required key is missing"),
            _ => None,
        }
    }

    /// Keeps `reports` up to date until `stop` is cancelled. The follower is told only of changes that matter, and
    /// twice a minute.
    pub(crate) async fn run(self: Arc<Self>, reports: watch::Sender<NodeCondition>, stop: CancellationToken) {
        let clock = Arc::clone(self.source.lookup.serving().clock());
        let mut told = clock.wall().get();
        let mut unready_before = None;
        let mut stale_looks = 0;
        let mut sampler = Sampler::default();
        while stop.run_until_cancelled(sleep_to_beat(&*clock, POLL_INTERVAL)).await.is_some() {
            let measuring = Arc::clone(&self);
            let measured = sampler.sample(move || measuring.measure()).await;
            let status = self.source.read_status();
            // A reason counts only if it lasts for two looks, so that a healthy start reports none.
            let unready = Self::explain_unready(&status);
            let lasting = std::mem::replace(&mut unready_before, unready).and(unready).unwrap_or_default();
            stale_looks = if status.position.is_none() || status.has_recent_checkpoint() { 0 } else { stale_looks + 1 };
            let cannot_call = self.upstreams.probe().is_failing.load(Ordering::Relaxed);
            let condition = NodeCondition {
                unready: lasting.to_owned(),
                stale: stale_looks >= STALE_AFTER_LOOKS,
                cannot_call,
                failing_jobs: self.jobs.describe_failing(),
                disk_stalled: status.disk_stalled,
                ..measured
            };

            let now = clock.wall().get();
            reports.send_if_modified(|last| {
                (last.disk_free_bytes, last.disk_bytes) = (condition.disk_free_bytes, condition.disk_bytes);
                let is_news = *last != condition || now.abs_diff(told) >= REPEAT_INTERVAL_MS;
                if is_news {
                    (*last, told) = (condition, now);
                }
                is_news
            });
        }
    }
}
