//! Passes the reports of runners on to the control plane. Only the last report of each runner matters, and runners repeat theirs every few
//! seconds. So a report that no control node takes is dropped.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use runtime::{config::HostPort, tls::ClientTls};
use seams::{Clock, timeout};
use tokio::sync::Notify;
use wire::internal::{RunnerReport, runners_client::RunnersClient};

/// A control node must take a report within this time.
const TAKEN_WITHIN: Duration = Duration::from_secs(3);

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

    /// Sends reports until it is dropped. It stays with one control node for as long as that answers.
    pub(crate) async fn send_all(self: Arc<Self>, endpoints: Vec<HostPort>, tls: ClientTls, clock: Arc<dyn Clock>) {
        let mut clients: Vec<_> = endpoints.into_iter().map(|endpoint| (RunnersClient::new(tls.channel(&endpoint)), endpoint)).collect();
        let mut is_failing = false;
        loop {
            self.added.notified().await;
            let waiting = std::mem::take(&mut *self.waiting.lock());
            for report in waiting.into_values() {
                let result = send_in_turn(&mut clients, &tls, &report, &*clock).await;
                match (&result, is_failing) {
                    (Err(reason), false) => tracing::warn!(reason, "cannot tell the control plane which workers run; will try again"),
                    (Ok(()), true) => tracing::info!("the control plane hears again which workers run"),
                    _ => {}
                }
                is_failing = result.is_err();
            }
        }
    }
}

async fn send_in_turn(
    clients: &mut [(RunnersClient<tonic::transport::Channel>, HostPort)],
    tls: &ClientTls,
    report: &RunnerReport,
    clock: &dyn Clock,
) -> Result<(), String> {
    let mut reason = "no control node is configured".to_owned();
    for _ in 0..clients.len() {
        reason = match timeout(clock, TAKEN_WITHIN, clients[0].0.report(report.clone())).await {
            Some(Ok(_)) => return Ok(()),
            Some(Err(status)) => wire::PublicError::from_status(&status).message,
            None => "no answer in time".to_owned(),
        };
        // The connection may have outlived its certificate or key.
        clients[0].0 = RunnersClient::new(tls.channel(&clients[0].1));
        clients.rotate_left(1);
    }
    Err(reason)
}
