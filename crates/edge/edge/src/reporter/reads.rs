//! Reports which consumers have read or still hold which secrets. If a report is not delivered, its read counts are
//! included in the next report.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use lookup::{Lookup, SecretReader, UnreportedReads};
use lookup_server::HolderReports;
use runtime::jobs::{Job, Jobs, step};
use types::Backoff;
use wire::internal::{ReadsReport, SecretRead, reads_client::ReadsClient};

use super::Reporter;

/// The maximum number of rows in one call to the control plane.
const REPORTED_MAX: usize = 1000;

pub(crate) fn start(jobs: &Jobs, reporter: Reporter, lookup: Arc<Lookup>, interval: Duration) {
    // Cap the backoff at a minute. A longer one would keep the `job_failing` alert raised after an outage has ended.
    let backoff = Backoff::new(Duration::from_secs(10), interval.min(Duration::from_secs(60)));

    let job = Job { backoff, ..Job::new("report_holders", Duration::from_secs(1)) };
    jobs.start(
        job,
        (reporter.clone(), HolderReports::new(lookup.serving().clone(), interval)),
        |(reporter, reports)| step(reports.send_if_due(|report| reporter.send_usage(report))),
    );

    let job = Job { backoff, ..Job::new("report_reads", interval) };
    jobs.start(job, (reporter, lookup, UnreportedReads::default()), |(reporter, lookup, waiting)| {
        step(send_all(reporter, lookup, waiting))
    });
}

async fn send_all(reporter: &Reporter, lookup: &Arc<Lookup>, waiting: &mut UnreportedReads) -> Result<(), String> {
    lookup.queue_readers(waiting).await;

    let mut connection = None;
    while !(waiting.readers.is_empty() && waiting.tokens.is_empty()) {
        let tokens = waiting.tokens.iter().take(REPORTED_MAX);
        let report = ReadsReport {
            reads: waiting.readers.iter().take(REPORTED_MAX).map(encode_read).collect(),
            used_tokens: tokens.map(|token| Bytes::copy_from_slice(token.key().as_bytes())).collect(),
        };
        reporter
            .send(&mut connection, report, |channel, report| async { ReadsClient::new(channel).report(report).await })
            .await?;

        waiting.readers.drain(..waiting.readers.len().min(REPORTED_MAX));
        waiting.tokens = std::mem::take(&mut waiting.tokens).into_iter().skip(REPORTED_MAX).collect();
    }
    Ok(())
}

fn encode_read(row: &SecretReader) -> SecretRead {
    SecretRead {
        store_id: Bytes::copy_from_slice(row.store.as_bytes()),
        secret_id: Bytes::copy_from_slice(row.secret.as_bytes()),
        consumer_kind: u8::from(row.reader.kind).into(),
        consumer_name: row.reader.name.to_string(),
    }
}
