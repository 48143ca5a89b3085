//! Forwards runner reports to the control plane. Only a runner's latest report matters, and runners repeat theirs every
//! few seconds, so an undelivered report is dropped.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use runtime::jobs::{Job, JobResult, Jobs, Outcome, step};
use seams::timeout;
use tokio::sync::Notify;
use wire::internal::{RunnerReport, runners_client::RunnersClient};

use super::{Connection, Reporter};

/// How long each run of the job waits for a report. Runners report more often than this.
const IDLE_AFTER: Duration = Duration::from_secs(15);

/// The pending reports, keyed by the runner's uid.
#[derive(Default)]
pub(crate) struct RunnerReports {
    waiting: Mutex<BTreeMap<u32, RunnerReport>>,
    added: Notify,
}

impl RunnerReports {
    pub(crate) fn add(&self, report: RunnerReport) {
        self.waiting.lock().insert(report.user, report);
        self.added.notify_one();
    }

    pub(crate) fn start(jobs: &Jobs, reporter: Reporter) -> Arc<Self> {
        let reports = Arc::<Self>::default();
        let job = Job::new("report_workers", Duration::ZERO);
        jobs.start(job, (reports.clone(), reporter, None), |(reports, reporter, connection)| {
            step(reports.send_all(reporter, connection))
        });
        reports
    }

    async fn send_all(&self, reporter: &Reporter, connection: &mut Connection) -> JobResult {
        timeout(&*reporter.clock, IDLE_AFTER, self.added.notified()).await;
        let waiting = std::mem::take(&mut *self.waiting.lock());

        let mut result = Ok(Outcome::Done);
        for report in waiting.into_values() {
            let sent = reporter
                .send(connection, report, |channel, report| async { RunnersClient::new(channel).report(report).await })
                .await;
            result = sent.and(result);
        }
        Ok(result?)
    }
}
