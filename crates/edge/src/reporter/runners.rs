//! Passes the reports of runners on to the control plane. Only the last report of each runner matters, and runners
//! repeat theirs every few seconds. So a report that no control node takes is dropped.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use runtime::jobs::{Job, JobResult, Jobs, Outcome, step};
use seams::timeout;
use tokio::sync::Notify;
use wire::internal::{RunnerReport, runners_client::RunnersClient};

use super::{Connection, Reporter};

/// A run waits this long for a report. Runners repeat theirs sooner.
const IDLE_AFTER: Duration = Duration::from_secs(15);

/// The reports that wait to be sent, by the user of their runner.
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
