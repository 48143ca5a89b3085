//! Sends an edge's reports to the control plane. Each kind of report is a background job in a module below.
//!
//! Calls use end-to-end TLS to a control node, so a relay can neither read nor change a report.

pub(crate) mod history;
pub(crate) mod reads;
pub(crate) mod restores;
pub(crate) mod rollout_health;
pub(crate) mod runners;
pub(crate) mod succession;
pub(crate) mod unknown_keys;

use std::{sync::Arc, time::Duration};

use runtime::{config::HostPort, tls::ClientTls};
use seams::{Clock, timeout};
use tonic::{Status, transport::Channel};
use wire::{
    PublicError,
    internal::{UsageReport, usage_client::UsageClient},
};

use crate::Upstreams;

/// The base timeout for sending a report to one upstream. The report's transfer time on a slow link is added to it.
const DEADLINE: Duration = Duration::from_secs(5);
const SLOW_LINK_BYTES_PER_SECOND: u64 = 4096;

/// The connection that delivered a job's last report. Only jobs that report often keep it, because it occupies a tunnel
/// at each relay.
pub(crate) type Connection = Option<(HostPort, Channel)>;

#[derive(Clone)]
pub(crate) struct Reporter {
    pub(crate) upstreams: Upstreams,
    pub(crate) tls: ClientTls,
    pub(crate) clock: Arc<dyn Clock>,
}

impl Reporter {
    pub(crate) async fn send_usage(&self, report: UsageReport) -> Result<(), String> {
        let call = |channel, report| async { UsageClient::new(channel).report(report).await };
        self.send(&mut None, report, call).await
    }

    /// Tries `connection`, and then each upstream, until one accepts the report. The report may be delivered more than
    /// once.
    pub(crate) async fn send<M, R, F>(
        &self,
        connection: &mut Connection,
        report: M,
        call: fn(Channel, M) -> F,
    ) -> Result<(), String>
    where
        M: prost::Message + Clone,
        F: Future<Output = Result<R, Status>>,
    {
        let deadline = DEADLINE + Duration::from_secs(report.encoded_len() as u64 / SLOW_LINK_BYTES_PER_SECOND);

        let mut endpoints = self.upstreams.list_for_calls();
        // If the cached connection fails, its server may be frozen, so dial the other servers first. Do not skip that
        // server: the failure may only mean that the connection's certificate has expired.
        endpoints.sort_by_key(|endpoint| connection.as_ref().is_some_and(|(kept, _)| kept == endpoint));
        let mut endpoints = endpoints.into_iter();

        let mut error = "no control node is configured".to_owned();
        while let Some((to, channel)) =
            connection.take().or_else(|| endpoints.next().map(|to| (to.clone(), self.tls.channel(&to))))
        {
            error = match timeout(&*self.clock, deadline, call(channel.clone(), report.clone())).await {
                Some(Ok(_)) => {
                    *connection = Some((to, channel));
                    return Ok(());
                }
                Some(Err(status)) => format!("{to}: {}", PublicError::from_status(&status)),
                None => format!("{to}: no response within {deadline:?}"),
            };
        }
        Err(error)
    }
}
