//! Reports who read which secrets. The rows of a failed report are sent again with the next one.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use lookup::{ReaderTable, SecretReader};
use runtime::jobs::{Job, Jobs, step};
use types::Backoff;
use wire::internal::{ReadsReport, SecretRead, reads_client::ReadsClient};

use super::Reporter;

/// One call has at most this many rows.
const REPORTED_MAX: usize = 1000;

pub(crate) fn start(jobs: &Jobs, reporter: Reporter, served: Arc<ReaderTable>, every: Duration) {
    // A long pause would keep `job_failing` raised after an outage has ended.
    let backoff = Backoff::new(Duration::from_secs(10), every.min(Duration::from_secs(60)));
    let job = Job { backoff, ..Job::new("report_reads", every) };
    jobs.start(job, (reporter, Vec::new()), move |(reporter, waiting)| {
        lookup::queue_readers(waiting, served.take());
        step(send_all(reporter, waiting))
    });
}

async fn send_all(reporter: &Reporter, waiting: &mut Vec<SecretReader>) -> Result<(), String> {
    let mut connection = None;
    while !waiting.is_empty() {
        let report = ReadsReport { reads: waiting.iter().take(REPORTED_MAX).map(encode_read).collect() };
        reporter.send(&mut connection, report, |channel, report| async { ReadsClient::new(channel).report(report).await }).await?;
        waiting.drain(..waiting.len().min(REPORTED_MAX));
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
