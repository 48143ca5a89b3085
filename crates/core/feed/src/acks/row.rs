//! One node's row in the acknowledgement table. It holds reports about the node's streams to this process (direct or
//! through a relay) and to other control nodes, and decides which stream is current.
//!
//! An open stream takes precedence over a closed one, and a newer one over an older one. Times are milliseconds on this
//! process's monotonic clock, and negative before the process started. Reports carry ages instead of timestamps, so no
//! two clocks are ever compared.

use std::{sync::Arc, time::Duration};

use tokio::sync::Notify;
use types::{FeatureLevel, NodeId, Position, to_millis};
use wire::internal::{BehindRelay, KeeperReport, NodeCondition, StreamIds};

use super::{
    Report, Via,
    clones::CloneEvidence,
    moment::{Moment, ago, since},
    relayed::RelayedStream,
};

/// Two streams of a node are both alive if the older one sent a message this long after the newer one began. The margin
/// covers a report's transit time.
const BOTH_LIVE_MS: i64 = 1000;
/// How often the alert for two live streams of a node is repeated.
const ALERT_INTERVAL: Duration = Duration::from_secs(600);

/// The last report of one stream of the node.
#[derive(Clone, Debug, Default)]
pub(super) struct StreamReport {
    pub(super) durable: Option<Position>,
    pub(super) connected: bool,
    pub(super) last_message_at: Moment,
    pub(super) claimed_at: Moment,
    /// Set if the node follows a relay.
    pub(super) signed: Option<SignedAt>,
    pub(super) level: FeatureLevel,
    pub(super) keepers: Option<Arc<KeeperReport>>,
    pub(super) condition: Option<ReceivedCondition>,
}

/// The condition of a node's machine, and the time at which it arrived.
#[derive(Clone, Debug)]
pub(super) struct ReceivedCondition {
    pub(super) condition: NodeCondition,
    pub(super) arrived: Moment,
}

/// Where and when a node behind a relay signed its last report.
#[derive(Clone, Copy, Debug)]
pub(super) struct SignedAt {
    pub(super) relay: NodeId,
    /// The id that the node gave its stream. The stream survives when the relay switches control nodes.
    pub(super) stream: u64,
    /// When the report's challenge was issued, so the earliest possible time of signing. A relay cannot change it by
    /// delaying the report.
    pub(super) after: Moment,
}

impl StreamReport {
    /// Returns a time at which the node had certainly not yet opened a newer stream than this one.
    pub(super) fn newest_at(&self) -> Moment {
        self.signed.map_or(self.claimed_at, |signed| signed.after)
    }

    fn rank(&self) -> (bool, Moment, Option<Position>) {
        (self.connected, self.newest_at(), self.durable)
    }

    pub(super) fn is_same_relayed_stream(&self, other: &Self) -> bool {
        self.signed.zip(other.signed).is_some_and(|(one, other)| one.stream == other.stream)
    }

    /// Whether the two streams were alive at the same time. For direct streams, that means that the older stream sent a
    /// message after the newer stream began. If a relay is involved, each stream must have sent a message after the
    /// other began, because a relay's delay can hide which stream is older.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let outlives_start = |one: &Self, other: &Self| {
            one.signed.map_or(one.last_message_at, |signed| signed.after)
                > other.claimed_at.saturating_add(BOTH_LIVE_MS)
        };

        let (older, newer) = if other.claimed_at < self.claimed_at { (other, self) } else { (self, other) };
        let is_direct = older.signed.is_none() && newer.signed.is_none();
        outlives_start(older, newer)
            && (is_direct || outlives_start(newer, older))
            && !self.is_same_relayed_stream(other)
    }

    /// Returns the condition, with the node's wall clock extrapolated to `now`.
    pub(super) fn condition_at(&self, now: Moment) -> Option<NodeCondition> {
        let ReceivedCondition { mut condition, arrived } = self.condition.clone()?;
        if condition.wall_ms != 0 {
            condition.wall_ms = condition.wall_ms.saturating_add(to_millis(since(now, arrived)));
        }
        Some(condition)
    }
}

/// The newest stream of the node at this process.
pub(super) struct LocalStream {
    pub(super) last: StreamReport,
    pub(super) number: u64,
    /// The ids that the node gave this stream and earlier ones. Older versions send none.
    pub(super) ids: Option<StreamIds>,
    /// Wakes this stream when the same node opens a newer one.
    pub(super) superseded: Arc<Notify>,
}

#[derive(Default)]
pub(super) struct NodeReports {
    pub(super) own: Option<LocalStream>,
    pub(super) relayed: Option<RelayedStream>,
    /// The table's version when `own` or `relayed` last changed, so that only changes are sent to other control nodes.
    pub(super) version: u64,
    /// At most one report from each control node.
    remote: Vec<(NodeId, StreamReport)>,
    /// The highest position that the node ever acknowledged to any control node.
    pub(super) highest: Option<Position>,
    /// When this process began to treat the node as active without having seen it, so that receipts wait for it.
    pub(super) expected: Option<Moment>,
    /// When the node was last seen, according to control nodes that started before this process.
    pub(super) recalled: Option<Moment>,
    /// When the alert for two live streams was last raised.
    pub(super) alerted_at: Option<Moment>,
    /// Whether the node may be on a fork, as in [`AckRow::is_diverged`](super::AckRow::is_diverged).
    pub(super) is_diverged: bool,
    pub(super) clones: CloneEvidence,
}

impl NodeReports {
    /// Returns the position that counts for receipts, or `None` if several machines may be sharing the node's identity.
    pub(super) fn confirmed_position(&self, now: Moment) -> Option<Position> {
        if self.clones.find_proof_age(now).is_some() || self.find_overlap().is_some() {
            return None;
        }
        self.durable()
    }

    /// Notifies the local stream that it was superseded. `notify_one` stores the signal if the stream is not waiting
    /// yet.
    pub(super) fn supersede(&self) {
        if let Some(own) = &self.own {
            own.superseded.notify_one();
        }
    }

    fn reports_here(&self) -> impl Iterator<Item = &StreamReport> {
        self.own.iter().map(|own| &own.last).chain(self.relayed.iter().map(|relayed| &relayed.last))
    }

    fn reports(&self) -> impl Iterator<Item = (Via, &StreamReport)> {
        let remote = self.remote.iter().map(|(reporter, last)| (Via::Node(*reporter), last));
        self.reports_here().map(|last| (Via::Here, last)).chain(remote)
    }

    /// Returns the location and the last report of the current stream.
    pub(super) fn newest(&self) -> Option<(Via, &StreamReport)> {
        self.reports().max_by_key(|(_, last)| last.rank())
    }

    /// Builds the report about the node's local streams for other control nodes.
    pub(super) fn report_own(&self, node: NodeId, now: Moment) -> Option<Report> {
        let last = self.reports_here().max_by_key(|last| last.rank())?;
        let last_message_at = if last.connected {
            last.last_message_at
        } else {
            self.reports_here().map(|last| last.last_message_at).max()?
        };
        let describe = |signed: SignedAt| BehindRelay {
            relay: signed.relay.get(),
            stream: signed.stream,
            signed_ms_ago: to_millis(since(now, signed.after)),
        };

        Some(Report {
            node,
            durable: last.durable,
            is_diverged: self.is_diverged,
            cloned_ago: self.clones.find_proof_age(now),
            connected: last.connected,
            heard_ago: since(now, last_message_at),
            claimed_ago: since(now, last.claimed_at),
            behind_relay: last.signed.map(describe),
            level: last.level,
            keepers: last.keepers.clone(),
            condition: last.condition_at(now),
        })
    }

    pub(super) fn is_connected(&self) -> bool {
        self.via() != Via::Nowhere
    }

    pub(super) fn durable(&self) -> Option<Position> {
        let (_, newest) = self.newest()?;
        let same_stream = self.reports().filter(|(_, last)| last.is_same_relayed_stream(newest));
        same_stream.map(|(_, last)| last.durable).fold(newest.durable, Ord::max)
    }

    pub(super) fn level(&self) -> FeatureLevel {
        self.newest().map(|(_, last)| last.level).unwrap_or_default()
    }

    pub(super) fn via(&self) -> Via {
        self.newest().filter(|(_, last)| last.connected).map_or(Via::Nowhere, |(via, _)| via)
    }

    /// Returns when any control node last received a message from the node.
    pub(super) fn last_message_at(&self) -> Option<Moment> {
        self.reports().map(|(_, last)| last.last_message_at).max()
    }

    /// Returns the time at which the node was last seen, even if that was before this process started.
    pub(super) fn last_seen(&self) -> Option<Moment> {
        self.last_message_at().max(self.recalled)
    }

    /// Returns when the node was last seen, or when this process began to assume that it is active, whichever is later.
    pub(super) fn last_seen_or_expected(&self) -> Moment {
        self.last_seen().max(self.expected).unwrap_or(Moment::MIN)
    }

    /// Whether the node is active only because it may have been seen shortly before this process started.
    pub(super) fn is_expected(&self, now: Moment, active_for: Duration) -> bool {
        self.via() == Via::Nowhere && self.expected > self.last_seen() && self.is_active(now, active_for)
    }

    pub(super) fn is_active(&self, now: Moment, active_for: Duration) -> bool {
        self.via() != Via::Nowhere || self.last_seen_or_expected() >= ago(now, active_for)
    }

    /// Replaces the last report from `reporter`. Returns true if the node has two live streams and the alert is due.
    pub(super) fn merge(&mut self, reporter: NodeId, report: &Report, now: Moment) -> bool {
        let mut last = StreamReport {
            durable: report.durable,
            connected: report.connected,
            last_message_at: ago(now, report.heard_ago),
            claimed_at: ago(now, report.claimed_ago),
            signed: report.behind_relay.map(|behind| SignedAt {
                relay: NodeId::new(behind.relay),
                stream: behind.stream,
                after: ago(now, Duration::from_millis(behind.signed_ms_ago)),
            }),
            level: report.level,
            keepers: report.keepers.clone(),
            condition: report.condition.clone().map(|condition| ReceivedCondition { condition, arrived: now }),
        };

        self.highest = self.highest.max(report.durable);
        if report.connected && report.durable.is_some() {
            self.is_diverged = false;
        }

        match self.remote.iter_mut().find(|(node, _)| *node == reporter) {
            Some((_, before)) => {
                last.last_message_at = last.last_message_at.max(before.last_message_at);
                *before = last;
            }
            None => self.remote.push((reporter, last)),
        }
        self.is_diverged |= report.is_diverged && self.durable().is_none();

        // Drop reports about closed streams. Keep the two that determine the node's position and when it was last seen.
        let current = self.newest().map(|(via, _)| via);
        let last_message_at = self.last_message_at();
        self.remote.retain(|(node, last)| {
            last.connected || Some(last.last_message_at) == last_message_at || current == Some(Via::Node(*node))
        });

        if let Some(age) = report.cloned_ago {
            self.clones.record_proof(ago(now, age));
        }
        self.clones.record_overlap(self.find_overlap());
        self.has_two_live_streams() && self.take_duplicate_alert(now)
    }

    /// Discards the position that the control node `reporter` has reported for this node. If that leaves the node
    /// without a position, it is marked as diverged.
    pub(super) fn discard_position_from(&mut self, reporter: NodeId) {
        let Some((_, report)) = self.remote.iter_mut().find(|(node, _)| *node == reporter) else { return };
        report.durable = None;
        if self.durable().is_none() {
            self.mark_diverged();
        }
    }

    pub(super) fn mark_diverged(&mut self) {
        let own = self.own.iter_mut().map(|own| &mut own.last);
        let relayed = self.relayed.iter_mut().map(|relayed| &mut relayed.last);
        for report in own.chain(relayed).chain(self.remote.iter_mut().map(|(_, report)| report)) {
            report.durable = None;
        }

        // A node on a fork must discard its replica. Clear its highest position, so that starting over does not raise
        // the data loss alert.
        self.highest = None;
        self.is_diverged = true;
    }

    /// Whether a local stream and any other stream are both alive.
    pub(super) fn has_two_live_streams(&self) -> bool {
        let is_rival = |here: &StreamReport, other: &StreamReport| {
            other.connected && !std::ptr::eq(here, other) && here.overlaps(other)
        };
        self.reports_here().any(|here| here.connected && self.reports().any(|(_, other)| is_rival(here, other)))
    }

    /// Returns the last time at which the node had two live streams, on the same control node or on different ones.
    pub(super) fn find_overlap(&self) -> Option<Moment> {
        let open = || self.reports().map(|(_, report)| report).filter(|report| report.connected);
        let pairs = open().enumerate().flat_map(|(index, one)| open().skip(index + 1).map(move |other| (one, other)));
        pairs
            .filter(|(one, other)| one.overlaps(other))
            .map(|(one, other)| one.last_message_at.min(other.last_message_at))
            .max()
    }

    /// Returns true if the alert for two live streams is due, and records it as raised.
    pub(super) fn take_duplicate_alert(&mut self, now: Moment) -> bool {
        let is_due = self.alerted_at.is_none_or(|alerted_at| since(now, alerted_at) >= ALERT_INTERVAL);
        if is_due {
            self.alerted_at = Some(now);
        }
        is_due
    }

    /// Marks the stream at the disconnected control node `reporter` as closed, and keeps the rest of its report.
    /// Returns true if this changed anything.
    pub(super) fn disconnect_reporter(&mut self, reporter: NodeId, now: Moment) -> bool {
        let last = self.remote.iter_mut().find(|(node, last)| *node == reporter && last.connected);
        let Some((_, last)) = last else { return false };

        last.connected = false;
        last.last_message_at = now;
        true
    }
}
