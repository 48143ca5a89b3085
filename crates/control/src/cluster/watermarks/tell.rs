//! The reporting side: builds the messages for one listener.

use std::{sync::Arc, time::Duration};

use feed::Changes;
use seams::timeout;
use wire::internal::WatermarksReply;

use super::{Exchange, HEARTBEAT, INTERVAL, INTERVAL_IN_DEMAND, ROWS_MAX};

/// The reports for one listener: first all rows, then those that have changed.
pub(crate) struct Reporter {
    exchange: Arc<Exchange>,
    changes: Changes<u64>,
    /// The listener learns which nodes this node hears as quickly as it learns about its subscribers.
    hears: Changes<u64>,
    /// The listener has the changes up to this version.
    sent_version: u64,
    /// The time of the last message.
    last: Option<Duration>,
    /// True if the last message was full, so that more rows are waiting.
    more: bool,
}

impl Reporter {
    /// Starts with all rows.
    pub(crate) fn new(exchange: Arc<Exchange>) -> Self {
        Self {
            changes: exchange.acks.subscribe_own(),
            hears: exchange.standings.subscribe(),
            exchange,
            sent_version: 0,
            last: None,
            more: false,
        }
    }

    /// Returns the next message. The first one comes at once, and so does one that follows a full message. Any other
    /// waits for a change. It comes at most [`HEARTBEAT`] after the previous one. It is safe to cancel this.
    pub(crate) async fn next(&mut self) -> WatermarksReply {
        let clock = self.exchange.clock.clone();
        if let Some(last) = self.last.filter(|_| !self.more) {
            tokio::select! {
                biased;
                () = self.changes.changed() => {}
                () = self.hears.changed() => {}
                () = clock.sleep(HEARTBEAT) => {}
            }
            self.pause_after(last).await;
        }
        // Mark the changes as seen before reading the rows. A change in between then comes with the next message.
        self.changes.read_latest();
        self.hears.read_latest();
        let (reply, sent_version) = self.exchange.build_report(self.sent_version);
        self.more = reply.rows.len() >= ROWS_MAX;
        self.sent_version = sent_version;
        self.last = Some(clock.monotonic());
        reply
    }

    /// Waits until the next message may follow the one that was sent at `last`. A demand for receipts cuts the pause
    /// short.
    async fn pause_after(&self, last: Duration) {
        let acks = &self.exchange.acks;
        let clock = &self.exchange.clock;
        let mut demand = acks.subscribe_demand();
        loop {
            let pause = if acks.is_in_demand() { INTERVAL_IN_DEMAND } else { INTERVAL };
            let rest = (last + pause).saturating_sub(clock.monotonic());
            if rest.is_zero() || timeout(&**clock, rest, demand.changed()).await.is_none() {
                return;
            }
        }
    }
}
