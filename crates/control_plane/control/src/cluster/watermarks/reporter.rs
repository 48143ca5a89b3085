//! Builds the messages in which this node reports its subscribers' acknowledgements to another control node.

use std::{sync::Arc, time::Duration};

use feed::Changes;
use seams::timeout;
use wire::internal::WatermarksReply;

use super::{Exchange, HEARTBEAT, INTERVAL, INTERVAL_IN_DEMAND, ROWS_MAX};

/// Streams this node's acknowledgement table to one other control node: first all rows, then the rows that change.
pub(crate) struct Reporter {
    exchange: Arc<Exchange>,
    changes: Changes<u64>,
    /// Connectivity changes are sent as promptly as subscriber changes.
    peer_changes: Changes<u64>,
    /// The version of the acknowledgement table up to which changes have been sent.
    sent_version: u64,
    /// The time of the last message.
    last_sent: Option<Duration>,
    /// True if the last message was full, so that more rows are waiting.
    has_more_rows: bool,
}

impl Reporter {
    /// Creates a reporter that begins by sending the acknowledgements of all subscribers.
    pub(crate) fn new(exchange: Arc<Exchange>) -> Self {
        Self {
            changes: exchange.acks.subscribe_own(),
            peer_changes: exchange.peer_reports.subscribe(),
            exchange,
            sent_version: 0,
            last_sent: None,
            has_more_rows: false,
        }
    }

    /// Returns the next message. The first message, and any that follows a full one, is returned immediately. Others
    /// wait for a change, for at most [`HEARTBEAT`]. Cancel safe.
    pub(crate) async fn next(&mut self) -> WatermarksReply {
        let clock = self.exchange.clock.clone();
        if !self.has_more_rows
            && let Some(last_sent) = self.last_sent
        {
            tokio::select! {
                biased;
                () = self.changes.changed() => {}
                () = self.peer_changes.changed() => {}
                () = clock.sleep(HEARTBEAT) => {}
            }
            self.pause_after(last_sent).await;
        }

        // Mark the changes as seen before reading the rows. A change in between then comes with the next message.
        self.changes.read_latest();
        self.peer_changes.read_latest();
        let (reply, sent_version) = self.exchange.build_report(self.sent_version);

        self.has_more_rows = reply.rows.len() >= ROWS_MAX;
        self.sent_version = sent_version;
        self.last_sent = Some(clock.monotonic());
        reply
    }

    /// Waits out the minimum interval after the message that was sent at `last_sent`. The interval is shorter while a
    /// caller is waiting for a receipt.
    async fn pause_after(&self, last_sent: Duration) {
        let acks = &self.exchange.acks;
        let clock = &self.exchange.clock;
        let mut demand = acks.subscribe_demand();
        loop {
            let pause = if acks.is_in_demand() { INTERVAL_IN_DEMAND } else { INTERVAL };
            let remaining = (last_sent + pause).saturating_sub(clock.monotonic());
            if remaining.is_zero() || timeout(&**clock, remaining, demand.changed()).await.is_none() {
                return;
            }
        }
    }
}
