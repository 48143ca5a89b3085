//! The row of one node. It combines the reports of the node's streams here, direct or behind a relay, with those from
//! other control nodes, and picks the one that counts.
//!
//! An open stream counts before a closed one, and a newer one before an older one. Times are milliseconds on this
//! process's monotonic clock, and negative before the process started. A report says how long ago something happened,
//! so no two clocks are ever compared.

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

/// Two streams of a node are both alive if the older one was heard this much later than the newer one began. The margin
/// covers the time that a report takes.
const BOTH_LIVE_MS: i64 = 1000;
/// The alarm for two live streams of a node is repeated after this time.
const ALARM_INTERVAL: Duration = Duration::from_secs(600);

/// The last report of one stream of the node.
#[derive(Clone, Debug, Default)]
pub(super) struct StreamReport {
    pub(super) durable: Option<Position>,
    pub(super) connected: bool,
    pub(super) heard: Moment,
    pub(super) claimed: Moment,
    /// This is set if the node follows a relay.
    pub(super) signed: Option<SignedAt>,
    pub(super) level: FeatureLevel,
    pub(super) keepers: Option<Arc<KeeperReport>>,
    /// The condition of the node's machine, and the time at which it arrived.
    pub(super) condition: Option<(NodeCondition, Moment)>,
}

/// The place and the time at which a node behind a relay signed its last report.
#[derive(Clone, Copy, Debug)]
pub(super) struct SignedAt {
    pub(super) relay: NodeId,
    /// The number that the node gave its stream. The stream outlasts a relay's change to another control node.
    pub(super) stream: u64,
    /// The time of the report's challenge. A relay that delays the report cannot make this later.
    pub(super) after: Moment,
}

impl StreamReport {
    /// Returns a time at which this was surely the node's newest stream.
    pub(super) fn newest_at(&self) -> Moment {
        self.signed.map_or(self.claimed, |signed| signed.after)
    }

    fn rank(&self) -> (bool, Moment, Option<Position>) {
        (self.connected, self.newest_at(), self.durable)
    }

    pub(super) fn is_same_relayed_stream(&self, other: &Self) -> bool {
        self.signed.zip(other.signed).is_some_and(|(one, other)| one.stream == other.stream)
    }

    /// Tells if two streams were alive at once: the older one was heard after the newer one began. A relay can make a
    /// stream seem to begin later, so with a relay this must hold both ways.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let outlives_start = |one: &Self, other: &Self| {
            one.signed.map_or(one.heard, |signed| signed.after) > other.claimed.saturating_add(BOTH_LIVE_MS)
        };
        let (older, newer) = if other.claimed < self.claimed { (other, self) } else { (self, other) };
        let is_direct = older.signed.is_none() && newer.signed.is_none();
        outlives_start(older, newer)
            && (is_direct || outlives_start(newer, older))
            && !self.is_same_relayed_stream(other)
    }

    /// Returns the condition, with the time that the node's wall clock shows by now.
    pub(super) fn condition_at(&self, now: Moment) -> Option<NodeCondition> {
        let (mut condition, arrived) = self.condition.clone()?;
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
    /// The numbers that the node gave this stream and the ones before. Older nodes give none.
    pub(super) ids: Option<StreamIds>,
    /// Each stream has its own `Notify`, so that an acknowledgement from one node does not wake the streams of others.
    pub(super) superseded: Arc<Notify>,
}

#[derive(Default)]
pub(super) struct NodeReports {
    pub(super) own: Option<LocalStream>,
    pub(super) relayed: Option<RelayedStream>,
    /// The table's version at the last change of these two, so that other control nodes can ask for what is new.
    pub(super) version: u64,
    /// At most one report from each control node.
    remote: Vec<(NodeId, StreamReport)>,
    /// The highest position that the node ever acknowledged to any control node.
    pub(super) highest: Option<Position>,
    /// The time at which this process began to expect the node, without having seen it.
    pub(super) expected: Option<Moment>,
    /// The time at which the node was last seen, as older processes have told.
    pub(super) recalled: Option<Moment>,
    /// The time of the last alarm for two live streams.
    pub(super) alarmed: Option<Moment>,
    /// See [`AckRow::is_diverged`](super::AckRow::is_diverged).
    pub(super) is_diverged: bool,
    pub(super) clones: CloneEvidence,
}

impl NodeReports {
    /// Returns the position that counts for receipts. A suspicion is enough to withhold it.
    pub(super) fn confirmed_position(&self, now: Moment) -> Option<Position> {
        if self.clones.find_proof_age(now).is_some() || self.find_overlap().is_some() {
            return None;
        }
        self.durable()
    }

    /// Tells the stream at this process that it no longer counts. `notify_one` keeps the signal if the stream does not
    /// listen yet.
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

    /// Returns the report of the stream that counts, and the place of that stream.
    pub(super) fn newest(&self) -> Option<(Via, &StreamReport)> {
        self.reports().max_by_key(|(_, last)| last.rank())
    }

    /// Returns what other control nodes are told about the node's streams at this process.
    pub(super) fn report_own(&self, node: NodeId, now: Moment) -> Option<Report> {
        let last = self.reports_here().max_by_key(|last| last.rank())?;
        let heard = if last.connected { last.heard } else { self.reports_here().map(|last| last.heard).max()? };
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
            heard_ago: since(now, heard),
            claimed_ago: since(now, last.claimed),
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

    /// Returns the time at which any control node last heard the node, or none.
    pub(super) fn last_heard(&self) -> Option<Moment> {
        self.reports().map(|(_, last)| last.heard).max()
    }

    /// Returns the time at which the node was last seen, even if that was before this process started.
    pub(super) fn last_seen(&self) -> Option<Moment> {
        self.last_heard().max(self.recalled)
    }

    /// Returns the last time at which the node was seen or expected.
    pub(super) fn last_seen_or_expected(&self) -> Moment {
        self.last_seen().max(self.expected).unwrap_or(Moment::MIN)
    }

    /// Tells if the node counts only because it may have been seen shortly before this process started.
    pub(super) fn is_expected(&self, now: Moment, active_for: Duration) -> bool {
        self.via() == Via::Nowhere && self.expected > self.last_seen() && self.is_active(now, active_for)
    }

    pub(super) fn is_active(&self, now: Moment, active_for: Duration) -> bool {
        self.via() != Via::Nowhere || self.last_seen_or_expected() >= ago(now, active_for)
    }

    /// Replaces the last report of `reporter`. Returns true if two streams of the node turn out to be alive at once,
    /// and this was not yet known.
    pub(super) fn merge(&mut self, reporter: NodeId, report: &Report, now: Moment) -> bool {
        let mut last = StreamReport {
            durable: report.durable,
            connected: report.connected,
            heard: ago(now, report.heard_ago),
            claimed: ago(now, report.claimed_ago),
            signed: report.behind_relay.map(|behind| SignedAt {
                relay: NodeId::new(behind.relay),
                stream: behind.stream,
                after: ago(now, Duration::from_millis(behind.signed_ms_ago)),
            }),
            level: report.level,
            keepers: report.keepers.clone(),
            condition: report.condition.clone().map(|condition| (condition, now)),
        };
        self.highest = self.highest.max(report.durable);
        if report.connected && report.durable.is_some() {
            self.is_diverged = false;
        }
        match self.remote.iter_mut().find(|(node, _)| *node == reporter) {
            Some((_, before)) => {
                last.heard = last.heard.max(before.heard);
                *before = last;
            }
            None => self.remote.push((reporter, last)),
        }
        self.is_diverged |= report.is_diverged && self.durable().is_none();
        // Drop reports of closed streams, except the one that counts and the one that was heard last.
        let counts = self.newest().map(|(via, _)| via);
        let heard = self.last_heard();
        self.remote
            .retain(|(node, last)| last.connected || Some(last.heard) == heard || counts == Some(Via::Node(*node)));

        if let Some(age) = report.cloned_ago {
            self.clones.record_proof(ago(now, age));
        }
        self.clones.record_overlap(self.find_overlap());
        self.has_two_live_streams() && self.is_duplicate_news(now)
    }

    /// Discards the position that `reporter` has reported. The node is suspect unless it has moved to another control
    /// node since.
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

        // The node must discard its replica, which is then no reason for an alert.
        self.highest = None;
        self.is_diverged = true;
    }

    /// Tells if a stream here and another one are both alive.
    pub(super) fn has_two_live_streams(&self) -> bool {
        let is_rival = |here: &StreamReport, other: &StreamReport| {
            other.connected && !std::ptr::eq(here, other) && here.overlaps(other)
        };
        self.reports_here().any(|here| here.connected && self.reports().any(|(_, other)| is_rival(here, other)))
    }

    /// Returns the last time at which two open streams were both alive, at any control nodes.
    pub(super) fn find_overlap(&self) -> Option<Moment> {
        let open = || self.reports().map(|(_, report)| report).filter(|report| report.connected);
        let pairs = open().enumerate().flat_map(|(index, one)| open().skip(index + 1).map(move |other| (one, other)));
        pairs.filter(|(one, other)| one.overlaps(other)).map(|(one, other)| one.heard.min(other.heard)).max()
    }

    /// Returns true if the alarm for two live streams is due, and notes that it was raised.
    pub(super) fn is_duplicate_news(&mut self, now: Moment) -> bool {
        let is_news = self.alarmed.is_none_or(|alarmed| since(now, alarmed) >= ALARM_INTERVAL);
        if is_news {
            self.alarmed = Some(now);
        }
        is_news
    }

    /// Marks the stream at `reporter` as closed, because that control node is lost. The rest of its report stays.
    /// Returns true if this changed anything.
    pub(super) fn disconnect_reporter(&mut self, reporter: NodeId, now: Moment) -> bool {
        let last = self.remote.iter_mut().find(|(node, last)| *node == reporter && last.connected);
        let Some((_, last)) = last else { return false };
        last.connected = false;
        last.heard = now;
        true
    }
}
