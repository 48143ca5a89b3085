//! Records the verified reports of nodes behind relays, and marks their streams as closed.
//!
//! A relay may delay a report, so the time of signing is unknown: it lies between the time at which the report's
//! challenge was issued and the report's arrival. Each rule here picks one of these two bounds, such that a relay
//! cannot harm a node by delaying its reports.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use seams::mutation::{self, Mutation};
use types::{FeatureLevel, NodeId, Position};
use wire::internal::{EndedStream, NodeReport};

use super::{
    Acks,
    moment::{Moment, ago, to_moment},
    raise_duplicate_alert, raise_went_back_alert,
    row::{NodeReports, ReceivedCondition, SignedAt, StreamReport},
};
use crate::reports::{truncate_condition, truncate_keepers};

/// Identifies a relay's stream to this process. It is recorded with each report, so that a relay can declare a node
/// disconnected only if it forwarded that node's report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Carrier(u64);

/// A report whose signature and challenge were verified.
pub(crate) struct RelayedReport {
    pub(crate) report: NodeReport,
    /// The position that counts for receipts.
    pub(crate) durable: Option<Position>,
    /// When the report's challenge was issued.
    pub(crate) signed_after: Duration,
}

/// The newest stream of a node that is connected to this process through relays.
pub(super) struct RelayedStream {
    pub(super) last: StreamReport,
    carrier: Carrier,
    sequence: u64,
    /// The time at which the last report arrived.
    arrived: Moment,
}

impl RelayedStream {
    fn new(carrier: Carrier, relayed: RelayedReport, now: Moment) -> Self {
        let report = relayed.report;
        let after = to_moment(relayed.signed_after);
        let last = StreamReport {
            durable: relayed.durable,
            connected: true,
            last_message_at: now,
            claimed_at: ago(now, Duration::from_millis(report.stream_age_ms)),
            signed: Some(SignedAt { relay: NodeId::new(report.upstream), stream: report.stream, after }),
            level: FeatureLevel::new(report.feature_level),
            keepers: report.keepers.map(|keepers| Arc::new(truncate_keepers(keepers))),
            condition: report
                .condition
                .map(|condition| ReceivedCondition { condition: truncate_condition(condition), arrived: now }),
        };

        Self { last, carrier, sequence: report.sequence, arrived: now }
    }

    /// Whether this report was signed after `other`. Sequence numbers start from the node's wall clock, which may be
    /// set back across a restart. So a report also counts as later if its challenge was issued after `other` arrived.
    fn follows(&self, other: &Self) -> bool {
        self.sequence > other.sequence
            || self.last.newest_at() > other.arrived
            || mutation::is_on(Mutation::ReportRepeated)
    }
}

impl Acks {
    pub(crate) fn open_carrier(&self) -> Carrier {
        let mut inner = self.lock();
        inner.streams += 1;
        Carrier(inner.streams)
    }

    /// Counts the nodes that are connected to this process through relays.
    pub(crate) fn count_relayed_here(&self) -> usize {
        self.lock().relayed_here
    }

    pub(crate) fn is_carried_by(&self, carrier: Carrier, node: NodeId) -> bool {
        let inner = self.lock();
        inner
            .rows
            .get(&node)
            .and_then(|row| row.relayed.as_ref())
            .is_some_and(|known| known.carrier == carrier && known.last.connected)
    }

    /// Whether the table has this report, or a later one of the same stream.
    pub(crate) fn has_report(&self, node: NodeId, stream: u64, sequence: u64) -> bool {
        let inner = self.lock();
        let known = inner.rows.get(&node).and_then(|row| row.relayed.as_ref());
        let is_known = known.is_some_and(|known| {
            known.sequence >= sequence && known.last.signed.is_some_and(|signed| signed.stream == stream)
        });
        is_known && !mutation::is_on(Mutation::ReportRepeated)
    }

    pub(crate) fn record_relayed(&self, carrier: Carrier, reports: Vec<RelayedReport>) {
        if reports.is_empty() {
            return;
        }

        let now = self.now();
        for relayed in reports {
            let node = NodeId::new(relayed.report.node);
            let held = relayed.report.position.map(Position::from);

            let mut inner = self.lock();
            let row = inner.row(node, self.options.nodes_max);
            let was_open = row.is_relayed_here();
            if relayed.report.evicted {
                row.clones.record_proof(to_moment(relayed.signed_after));
            }
            let (is_duplicate, went_back_from) =
                row.merge_relayed(RelayedStream::new(carrier, relayed, now), held, now);
            let has_opened = !was_open && row.is_relayed_here();
            inner.relayed_here += usize::from(has_opened);
            inner.touch(node);
            drop(inner);

            if is_duplicate {
                raise_duplicate_alert(node);
            }
            if let Some(from) = went_back_from {
                raise_went_back_alert(node, from, held);
            }
        }

        self.wake_reporters();
    }

    /// Closes the streams that a relay has reported as ended, and returns their nodes.
    pub(crate) fn end_named(&self, carrier: Carrier, ended: &[EndedStream]) -> BTreeSet<NodeId> {
        let named: BTreeSet<(NodeId, u64)> =
            ended.iter().map(|ended| (NodeId::new(ended.node), ended.stream)).collect();
        self.end_relayed(carrier, named.iter().map(|(node, _)| *node), |node, signed| {
            named.contains(&(node, signed.stream))
        })
    }

    /// Marks each of `nodes` as disconnected if its upstream is one of `relays`. Returns the nodes that were marked.
    pub(crate) fn end_behind(
        &self,
        carrier: Carrier,
        nodes: impl Iterator<Item = NodeId>,
        relays: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        self.end_relayed(carrier, nodes, |_, signed| relays.contains(&signed.relay))
    }

    /// Marks each of `nodes` as disconnected if the newest challenge that it has signed is older than `within`.
    pub(crate) fn end_unresponsive(&self, carrier: Carrier, nodes: impl Iterator<Item = NodeId>, within: Duration) {
        let oldest = ago(self.now(), within);
        self.end_relayed(carrier, nodes, |_, signed| signed.after < oldest);
    }

    pub(crate) fn end_all(&self, carrier: Carrier, nodes: impl Iterator<Item = NodeId>) {
        self.end_relayed(carrier, nodes, |_, _| true);
    }

    fn end_relayed(
        &self,
        carrier: Carrier,
        nodes: impl Iterator<Item = NodeId>,
        has_ended: impl Fn(NodeId, SignedAt) -> bool,
    ) -> BTreeSet<NodeId> {
        let now = self.now();
        let mut ended = BTreeSet::new();

        let mut inner = self.lock();
        for node in nodes {
            if let Some(stream) = inner.rows.get_mut(&node).and_then(|row| row.relayed.as_mut())
                && stream.carrier == carrier
                && stream.last.connected
                && stream.last.signed.is_some_and(|signed| has_ended(node, signed))
            {
                stream.last.connected = false;
                // Record the node as seen just now. Receipts wait for recently seen nodes, and a relay must not be able
                // to shorten that wait.
                stream.last.last_message_at = now;
                inner.relayed_here -= 1;
                inner.touch(node);
                ended.insert(node);
            }
        }
        drop(inner);

        if !ended.is_empty() {
            self.wake_reporters();
        }
        ended
    }
}

impl NodeReports {
    pub(super) fn is_relayed_here(&self) -> bool {
        self.relayed.as_ref().is_some_and(|relayed| relayed.last.connected)
    }

    /// Stores a report unless it is older than the last one.
    ///
    /// The first result is whether to raise the duplicate identity alert. The second is set if a new stream shows that
    /// the node has lost data, and holds the highest position that the node had acknowledged.
    fn merge_relayed(
        &mut self,
        mut new: RelayedStream,
        held: Option<Position>,
        now: Moment,
    ) -> (bool, Option<Position>) {
        let before = self.relayed.as_ref();
        let overlaps = before.is_some_and(|before| new.last.overlaps(&before.last));
        let mut went_back_from = None;

        if before.is_none_or(|before| new.follows(before)) {
            if let Some(before) = before.filter(|before| before.last.is_same_relayed_stream(&new.last)) {
                new.last.durable = new.last.durable.max(before.last.durable);
                new.last.claimed_at = new.last.claimed_at.min(before.last.claimed_at);
            } else {
                // A delayed report legitimately has a lower position than the node has acknowledged since. So only the
                // node's latest report can show that it has lost data.
                let is_earlier = |last: &StreamReport| {
                    last.newest_at() <= new.last.newest_at() && !last.is_same_relayed_stream(&new.last)
                };
                let is_latest = !overlaps && self.newest().is_none_or(|(_, last)| is_earlier(last));
                went_back_from = self.highest.filter(|highest| is_latest && held < Some(*highest));
            }

            self.highest = self.highest.max(new.last.durable);
            self.is_diverged &= new.last.durable.is_none();
            self.relayed = Some(new);
        }

        // The signed reports show that the node had two streams open at the same time, so several machines share its
        // identity. A relay cannot fake this by delaying reports.
        if overlaps {
            self.clones.record_proof(now);
        }
        self.clones.record_overlap(self.find_overlap());

        ((overlaps || self.has_two_live_streams()) && self.take_duplicate_alert(now), went_back_from)
    }
}
