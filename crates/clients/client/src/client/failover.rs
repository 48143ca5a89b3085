//! Decides when a call that is still waiting moves to another control node.
//!
//! A missing response is not enough: the link may be slow, or the whole cluster busy, and a new attempt would only add
//! load. So the client probes the node with a cheap read that needs a quorum. The call moves only if the node fails two
//! probes in a row, and another node does better at the same time.

use std::time::Duration;

use tokio::task::JoinSet;
use tonic::transport::Channel;
use wire::{ERROR_METADATA, v1};

use super::Client;
use crate::{connect::Route, error::to_public_error, retry};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Unreachable,
    /// The node responds, but is starting or has no quorum. It can still serve diagnostics.
    Degraded,
    Serving,
}

impl Client {
    /// Waits until another server is healthier than `server`, and returns that server's index. `silence` is how long it
    /// takes to give up on a frozen `server`.
    pub(super) async fn wait_for_healthier_server(&self, server: usize, route: &Route, silence: Duration) -> usize {
        let step = silence / 3;
        loop {
            retry::wait(step).await;
            if self.probe_route(route, step).await == Health::Serving {
                continue;
            }

            // Probe this server again, concurrently with all the others.
            let mut others = JoinSet::new();
            for other in (0..self.count_servers()).filter(|other| *other != server) {
                let client = self.clone();
                let channel = self.contact().routes(|routes| routes.pick(other, 0).channel.clone());
                others.spawn(async move { (client.probe_health(channel, step).await, other) });
            }
            let own = self.probe_route(route, step).await;

            if let Some((health, best)) = others.join_all().await.into_iter().max()
                && health > own
            {
                return best;
            }
        }
    }

    /// Probes a server on both its regular and its upload connection, because on either a probe may be queued behind a
    /// large request or response.
    async fn probe_route(&self, route: &Route, timeout: Duration) -> Health {
        let (calls, uploads) = tokio::join!(
            self.probe_health(route.channel.clone(), timeout),
            self.probe_health(route.uploads.clone(), timeout)
        );
        calls.max(uploads)
    }

    async fn probe_health(&self, channel: Channel, timeout: Duration) -> Health {
        let mut request = self.build_request("", v1::WhoAmIRequest::default());
        request.set_timeout(timeout);
        match tokio::time::timeout(timeout, v1::status_client::StatusClient::new(channel).who_am_i(request)).await {
            Ok(Ok(_)) => Health::Serving,
            // A permanent error counts as healthy. For example, a healthy server rejects every probe from a client that
            // has no token.
            Ok(Err(status)) if !to_public_error(&status).kind.retryable() => Health::Serving,
            Ok(Err(status)) if status.metadata().get_bin(ERROR_METADATA).is_some() => Health::Degraded,
            _ => Health::Unreachable,
        }
    }
}
