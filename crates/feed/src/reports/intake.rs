//! The control node's side of signed reports, for the stream of one subscriber: it asks questions, and puts the
//! responses into [`Acks`].
//!
//! A subscriber gets no questions until it has sent a message with reports, which only a relay does.
//!
//! **Invariants**
//! 1. A report is verified only if its challenge is valid here, and its node has not used up its share of answers. So
//!    the work that a relay can cause grows only with the questions that this node asks, and with the nodes that really
//!    sign for it.
//! 2. Questions are spaced by the number of nodes behind relays, so that answers never keep a whole core busy.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use seams::{
    Entropy,
    mutation::{self, Mutation},
};
use tokio::sync::Notify;
use types::{NodeId, Position};
use wire::internal as proto;

use super::{
    BadReports, CHALLENGE_VALID, Known, ROLL_CALL_INTERVAL, VERIFIED_IN_ONE_TURN, VerifyReport, read_report,
    verify_report,
};
use crate::{
    Acks,
    acks::{Carrier, RelayedReport},
    messages::hash_from_bytes,
};

/// Questions that follow each other within this time share a challenge, which keeps the list of challenges short.
const CHALLENGE_REUSED: Duration = Duration::from_millis(250);
/// Two questions are this far apart for each node behind this control node's relays. A verification takes about half as
/// long.
const PAUSE_PER_NODE: Duration = Duration::from_micros(200);
/// A shorter pause is not worth a timer.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// Each question allows this many reports of each node. An honest node sends up to two answers, and a few reports of
/// its own accord.
const REPORTS_PER_QUESTION: u64 = 8;
/// A node can save up this many, because the responses to many questions may be on their way.
const REPORTS_SAVED_MAX: u64 = 1024;

pub(crate) struct Intake {
    acks: Arc<Acks>,
    entropy: Arc<dyn Entropy>,
    verify: VerifyReport,
    carrier: Carrier,
    inner: Mutex<Inner>,
    began_relaying: Notify,
}

#[derive(Default)]
struct Inner {
    /// None until the subscriber has shown itself to be a relay.
    next_roll_call: Option<Duration>,
    /// No question but a roll call goes out before this time.
    not_before: Duration,
    /// The highest position that was asked for.
    asked: Position,
    /// Each challenge with the time at which it was made, newest at the end.
    challenges: VecDeque<([u8; 16], Duration)>,
    /// The number of reports that each node may have sent by now.
    allowed: u64,
    /// The nodes whose reports came this way, and how much of `allowed` each has used.
    below: BTreeMap<NodeId, u64>,
    /// The nodes that these reports name as their upstream.
    relays: BTreeSet<NodeId>,
}

impl Intake {
    pub(super) fn new(acks: Arc<Acks>, entropy: Arc<dyn Entropy>, verify: VerifyReport) -> Self {
        Self {
            carrier: acks.open_carrier(),
            acks,
            entropy,
            verify,
            inner: Mutex::default(),
            began_relaying: Notify::new(),
        }
    }

    pub(super) fn take_question(&self, head: impl FnOnce() -> Position) -> Option<proto::AckWanted> {
        let due = self.find_due_time()?;
        let now = self.acks.clock().monotonic();
        if now < due {
            return None;
        }
        let head = head();
        let wanted = self.acks.wanted();
        let mut inner = self.inner.lock();
        let roll_call = inner.next_roll_call.is_some_and(|next| next <= now);
        if roll_call {
            (inner.next_roll_call, inner.asked) = (Some(now + ROLL_CALL_INTERVAL), inner.asked.max(head));
            self.forget_silent(&mut inner);
        }
        let pause = PAUSE_PER_NODE.saturating_mul(u32::try_from(self.acks.count_relayed_here()).unwrap_or(u32::MAX));
        inner.not_before = if roll_call || pause < PAUSE_MIN { inner.not_before } else { now + pause };
        inner.asked = inner.asked.max(wanted);
        inner.allowed += REPORTS_PER_QUESTION;
        metrics::counter!("cinnabar_feed_reports_asked_total").increment(1);
        Some(proto::AckWanted {
            challenge: self.make_challenge(&mut inner, now),
            position: Some(inner.asked.into()),
            roll_call,
        })
    }

    /// Ends the streams of nodes that have missed a roll call, and forgets nodes that have been gone for long.
    fn forget_silent(&self, inner: &mut Inner) {
        self.acks.end_unanswered(self.carrier, inner.below.keys().copied(), CHALLENGE_VALID);
        let unused = inner.allowed.saturating_sub(REPORTS_SAVED_MAX);
        inner.below.retain(|node, used| *used > unused || self.acks.is_carried_by(self.carrier, *node));
    }

    /// Returns the time of the next question, or none if the subscriber is no relay.
    fn find_due_time(&self) -> Option<Duration> {
        let inner = self.inner.lock();
        let roll_call = inner.next_roll_call?;
        Some(if self.acks.wanted() > inner.asked { roll_call.min(inner.not_before) } else { roll_call })
    }

    fn make_challenge(&self, inner: &mut Inner, now: Duration) -> Bytes {
        while inner.challenges.front().is_some_and(|(_, made)| *made + CHALLENGE_VALID < now) {
            inner.challenges.pop_front();
        }
        let recent =
            inner.challenges.back().filter(|(_, made)| now < *made + CHALLENGE_REUSED).map(|(challenge, _)| *challenge);
        let challenge = recent.unwrap_or_else(|| self.entropy.id());
        if recent.is_none() {
            inner.challenges.push_back((challenge, now));
        }
        Bytes::copy_from_slice(&challenge)
    }

    pub(super) async fn until_question(&self) {
        while self.find_due_time().is_none() {
            self.began_relaying.notified().await;
        }
        let clock = self.acks.clock();
        let mut demand = self.acks.subscribe_demand();
        while let Some(rest) =
            self.find_due_time().map(|due| due.saturating_sub(clock.monotonic())).filter(|rest| !rest.is_zero())
        {
            tokio::select! {
                biased;
                () = demand.changed() => {}
                () = clock.sleep(rest) => {}
            }
        }
    }

    pub(super) async fn receive(&self, reports: proto::Reports, known: &Known<'_>) -> Result<(), BadReports> {
        self.begin_relaying();
        for (turn, some) in reports.signed.chunks(VERIFIED_IN_ONE_TURN).enumerate() {
            if turn > 0 {
                tokio::task::yield_now().await;
            }
            let checked = some.iter().filter_map(|signed| self.check_report(signed, known).transpose());
            self.acks.record_relayed(self.carrier, checked.collect::<Result<_, _>>()?);
        }
        self.end_streams(&reports.ended);
        Ok(())
    }

    fn begin_relaying(&self) {
        let mut inner = self.inner.lock();
        if inner.next_roll_call.is_none() {
            inner.next_roll_call = Some(Duration::ZERO);
            self.began_relaying.notify_one();
        }
    }

    /// Returns none for a report that is ignored. The cheap checks come first.
    fn check_report(
        &self,
        signed: &proto::SignedReport,
        known: &Known<'_>,
    ) -> Result<Option<RelayedReport>, BadReports> {
        let report = read_report(signed)?;
        let node = NodeId::new(report.node);
        let relay = NodeId::new(report.upstream);
        let admitted = self.find_challenge(&report.challenge).zip(self.count_report(node));
        let admitted = admitted.filter(|_| !self.acks.has_report(node, report.stream, report.sequence));
        let Some((signed_after, used)) = admitted else {
            metrics::counter!("cinnabar_feed_reports_ignored_total").increment(1);
            return Ok(None);
        };
        if !verify_report(signed, &report, known, self.verify)? {
            return Ok(None);
        }
        let mut inner = self.inner.lock();
        inner.below.insert(node, used);
        // Only registered nodes are remembered, so that the set cannot grow without bound.
        if !inner.relays.contains(&relay) && known.state.node(relay).is_ok_and(|record| record.is_some()) {
            inner.relays.insert(relay);
        }
        drop(inner);
        Ok(Some(RelayedReport { durable: find_counted_position(&report, known), signed_after, report }))
    }

    /// Returns the time at which a challenge was made, if it is still valid.
    fn find_challenge(&self, challenge: &[u8]) -> Option<Duration> {
        let now = self.acks.clock().monotonic();
        if mutation::is_on(Mutation::ReportRepeated) {
            return Some(now);
        }
        let made =
            self.inner.lock().challenges.iter().rev().find(|(known, _)| known == challenge).map(|(_, made)| *made);
        made.filter(|made| now <= *made + CHALLENGE_VALID)
    }

    /// Returns how much of its share a node has used with one more report, or none if that is too much.
    fn count_report(&self, node: NodeId) -> Option<u64> {
        let inner = self.inner.lock();
        let used = inner.below.get(&node).copied().unwrap_or(0).max(inner.allowed.saturating_sub(REPORTS_SAVED_MAX));
        (used < inner.allowed).then_some(used + 1)
    }

    /// Ends these streams, and those of all nodes below them.
    fn end_streams(&self, ended: &[proto::EndedStream]) {
        if ended.is_empty() {
            return;
        }
        let inner = self.inner.lock();
        let mut cut_off = self.acks.end_named(self.carrier, ended);
        while cut_off.iter().any(|node| inner.relays.contains(node)) {
            cut_off = self.acks.end_behind(self.carrier, inner.below.keys().copied(), &cut_off);
        }
    }
}

impl Drop for Intake {
    fn drop(&mut self) {
        self.acks.end_all(self.carrier, self.inner.get_mut().below.keys().copied());
    }
}

/// Returns the position of a report if it counts for receipts: readers see it, and it belongs to this node's history.
fn find_counted_position(report: &proto::NodeReport, known: &Known<'_>) -> Option<Position> {
    let position = Position::from(report.position?);
    let hash = hash_from_bytes(&report.chain_hash).ok()?;
    if (known.contradicts)(position, hash) {
        metrics::counter!("cinnabar_feed_forks_total").increment(1);
        tracing::error!(
            node = report.node,
            %position,
            "fork: an edge behind a relay has a different history than this control node. Check if one of them \
             was restored from an old backup"
        );
        return None;
    }
    // A relay that has just come from another control node may have brought its edges further than this one is.
    (!report.held_back && position <= known.state.position()).then_some(position)
}
