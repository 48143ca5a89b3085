//! Requests a refresh of an issuer's keys when a client sends a token signed with an unknown key. The control plane
//! fetches the keys, and they arrive by replication.

use std::{sync::Arc, time::Duration};

use lookup::Serving;
use runtime::jobs::{Job, JobResult, Jobs, Outcome, step};
use wire::internal::{UnknownKeysReport, usage_client::UsageClient};

use super::Reporter;

/// The minimum time between two reports. It is needed because unauthenticated clients can trigger them.
const PAUSE_AFTER_REPORT: Duration = Duration::from_secs(5);

pub(crate) fn start(jobs: &Jobs, reporter: Reporter, serving: Arc<Serving>) {
    let job = Job::new("report_unknown_keys", Duration::from_secs(1));
    jobs.start(job, (reporter, serving), |(reporter, serving)| step(send_if_due(reporter, serving)));
}

/// Reports the issuers whose keys seem outdated. A failed report is not retried, because the client's next attempt
/// triggers another.
async fn send_if_due(reporter: &Reporter, serving: &Serving) -> JobResult {
    let issuers: Vec<String> = serving.take_outdated_issuers().into_iter().map(Into::into).collect();
    if issuers.is_empty() {
        return Ok(Outcome::Done);
    }

    let call = |channel, report| async { UsageClient::new(channel).report_unknown_keys(report).await };
    reporter.send(&mut None, UnknownKeysReport { issuers }, call).await?;
    Ok(Outcome::RunAgainIn(PAUSE_AFTER_REPORT))
}
