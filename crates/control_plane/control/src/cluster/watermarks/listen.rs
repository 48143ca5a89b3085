//! The listening side: opens a stream to each other control node, and merges all reports into one table.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use seams::{Entropy, timeout};
use tokio_util::sync::CancellationToken;
use types::{Backoff, NodeId, jitter_between};

use super::{Exchange, PeerCalls, SILENCE_MAX};

/// How often to check for membership changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The backoff range for reopening a stream. Jitter shortens a pause by up to a half.
const RETRY_FIRST: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(2);

/// Listens to all other control nodes until `stop` is cancelled.
pub(crate) async fn listen(
    exchange: Arc<Exchange>,
    calls: Arc<dyn PeerCalls>,
    entropy: Arc<dyn Entropy>,
    stop: CancellationToken,
) {
    let mut listening: BTreeMap<NodeId, CancellationToken> = BTreeMap::new();
    let mut streams: FuturesUnordered<BoxFuture<'static, NodeId>> = FuturesUnordered::new();
    loop {
        // Refresh the expiry of this node's own certificate, which may have been renewed.
        exchange.peer_reports.record_certificate(exchange.node, (exchange.own)().certificate_ends);

        // Start a listener for each new member, and stop those of former members.
        let others = calls.other_members();
        for node in others.iter().filter(|node| **node != exchange.node) {
            listening.entry(*node).or_insert_with(|| {
                let cancel = stop.child_token();
                let listener = PeerListener {
                    exchange: exchange.clone(),
                    calls: calls.clone(),
                    entropy: entropy.clone(),
                    node: *node,
                };
                streams.push(Box::pin(listener.listen(cancel.clone())));
                cancel
            });
        }
        for (node, cancel) in &listening {
            if !others.contains(node) {
                cancel.cancel();
            }
        }

        let silent = listening.keys().filter(|node| !exchange.peer_reports.is_connected(**node)).count();
        metrics::gauge!("cinnabar_control_peers_silent").set(silent as f64);

        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            Some(finished) = streams.next(), if !streams.is_empty() => {
                listening.remove(&finished);
            }
            () = exchange.clock.sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Listens to one other control node.
struct PeerListener {
    exchange: Arc<Exchange>,
    calls: Arc<dyn PeerCalls>,
    entropy: Arc<dyn Entropy>,
    node: NodeId,
}

impl PeerListener {
    /// Listens until `stop` is cancelled, reconnecting after each failure.
    async fn listen(self, stop: CancellationToken) -> NodeId {
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
        loop {
            let outcome = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                outcome = self.read_stream() => outcome,
            };

            self.exchange.mark_silent(self.node);
            if outcome.has_received {
                tracing::warn!(
                    node = %self.node,
                    reason = outcome.reason,
                    "a control node stopped responding; showing the last reported positions of its edges"
                );
                backoff.reset();
            } else {
                tracing::debug!(node = %self.node, reason = outcome.reason, "cannot reach a control node; retrying");
            }

            let pause = backoff.next_pause();
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = self.exchange.clock.sleep(jitter_between(pause / 2, pause, self.entropy.number())) => {}
            }
        }

        self.exchange.mark_silent(self.node);
        self.node
    }

    /// Opens a stream and reads it until it closes or times out.
    async fn read_stream(&self) -> StreamEnd {
        let clock = &self.exchange.clock;
        let mut has_received = false;
        let mut stream = match timeout(&**clock, OPEN_TIMEOUT, self.calls.watermarks(self.node)).await {
            Some(Ok(stream)) => stream,
            Some(Err(error)) => return StreamEnd { has_received, reason: format!("{error}: {}", error.source) },
            None => return StreamEnd { has_received, reason: "no response".to_owned() },
        };

        loop {
            match timeout(&**clock, SILENCE_MAX, stream.recv()).await {
                Some(Ok(reply)) => self.exchange.merge_report(self.node, reply),
                Some(Err(closed)) => return StreamEnd { has_received, reason: closed.to_string() },
                None => return StreamEnd { has_received, reason: "it stopped responding".to_owned() },
            }
            if !has_received {
                tracing::info!(node = %self.node, "receiving subscriber reports from another control node");
            }
            has_received = true;
        }
    }
}

struct StreamEnd {
    /// True if at least one message arrived.
    has_received: bool,
    /// Why the stream closed, for the log.
    reason: String,
}
