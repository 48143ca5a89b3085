//! The control node's side of signed reports, for one subscriber's stream: it sends requests, and records the responses
//! in [`Acks`].
//!
//! A subscriber gets no requests until it has sent a message with reports, which only a relay does.
//!
//! **Invariants**
//! 1. A report is verified only if its challenge is valid here, and its node is within its quota. So the work that a
//!    relay can cause is limited by the number of requests, and of nodes that really sign reports through it.
//! 2. Requests are spaced in proportion to the number of nodes behind relays, so that responses never saturate a core.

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
    BadReports, CHALLENGE_TTL, ROLL_CALL_INTERVAL, VERIFICATIONS_PER_YIELD, VerifyContext, VerifyReport, read_report,
    verify_report,
};
use crate::{
    Acks,
    acks::{Carrier, RelayedReport},
    messages::hash_from_bytes,
};

/// Requests within this time share a challenge, which keeps the list of challenges short.
const CHALLENGE_REUSE_WINDOW: Duration = Duration::from_millis(250);
/// The minimum time between two requests for reports is this value times the number of nodes behind relays. Verifying
/// one report takes about half this value, so verification uses at most half a CPU core.
const PAUSE_PER_NODE: Duration = Duration::from_micros(200);
/// The shortest pause between two requests that is enforced. A shorter one is not worth a timer.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// Each request adds this much to every node's quota. An honest node sends up to two responses, and a few unsolicited
/// reports.
const REPORTS_PER_REQUEST: u64 = 8;
/// A node's unused quota accumulates up to this limit, because the responses to many requests may be in flight.
const REPORT_BURST_MAX: u64 = 1024;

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
    /// When to next request a report from all nodes behind this subscriber. `None` until it has identified itself as a
    /// relay.
    next_roll_call: Option<Duration>,
    /// The earliest time for the next on-demand request. The periodic request to all nodes is exempt.
    not_before: Duration,
    /// The highest position requested so far.
    requested: Position,
    /// The challenges that were recently sent on this stream, newest last. A node includes a challenge in its report to
    /// prove that the report is recent.
    challenges: VecDeque<IssuedChallenge>,
    /// The total number of reports that each node is allowed to send. It grows with each request.
    allowed: u64,
    /// The nodes whose reports arrived on this stream, and how much of `allowed` each has used.
    below: BTreeMap<NodeId, u64>,
    /// The relays that the nodes in `below` name as their upstream.
    relays: BTreeSet<NodeId>,
}

struct IssuedChallenge {
    nonce: [u8; 16],
    issued_at: Duration,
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

    pub(super) fn take_request(&self, head: impl FnOnce() -> Position) -> Option<proto::AckWanted> {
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
            inner.next_roll_call = Some(now + ROLL_CALL_INTERVAL);
            inner.requested = inner.requested.max(head);
            self.forget_silent(&mut inner);
        }

        let pause = PAUSE_PER_NODE.saturating_mul(u32::try_from(self.acks.count_relayed_here()).unwrap_or(u32::MAX));
        if !roll_call && pause >= PAUSE_MIN {
            inner.not_before = now + pause;
        }
        inner.requested = inner.requested.max(wanted);
        inner.allowed += REPORTS_PER_REQUEST;

        metrics::counter!("cinnabar_feed_reports_asked_total").increment(1);
        Some(proto::AckWanted {
            challenge: self.make_challenge(&mut inner, now),
            position: Some(inner.requested.into()),
            roll_call,
        })
    }

    /// Marks nodes that have stopped responding to requests as disconnected, and stops tracking the report quota of
    /// nodes that have long been absent.
    fn forget_silent(&self, inner: &mut Inner) {
        self.acks.end_unresponsive(self.carrier, inner.below.keys().copied(), CHALLENGE_TTL);
        let unused = inner.allowed.saturating_sub(REPORT_BURST_MAX);
        inner.below.retain(|node, used| *used > unused || self.acks.is_carried_by(self.carrier, *node));
    }

    /// Returns when the next request is due, or `None` if the subscriber is not a relay.
    fn find_due_time(&self) -> Option<Duration> {
        let inner = self.inner.lock();
        let roll_call = inner.next_roll_call?;
        Some(if self.acks.wanted() > inner.requested { roll_call.min(inner.not_before) } else { roll_call })
    }

    fn make_challenge(&self, inner: &mut Inner, now: Duration) -> Bytes {
        while inner.challenges.front().is_some_and(|oldest| oldest.issued_at + CHALLENGE_TTL < now) {
            inner.challenges.pop_front();
        }

        if let Some(newest) = inner.challenges.back()
            && now < newest.issued_at + CHALLENGE_REUSE_WINDOW
        {
            return Bytes::copy_from_slice(&newest.nonce);
        }

        let nonce = self.entropy.id();
        inner.challenges.push_back(IssuedChallenge { nonce, issued_at: now });
        Bytes::copy_from_slice(&nonce)
    }

    pub(super) async fn until_request(&self) {
        while self.find_due_time().is_none() {
            self.began_relaying.notified().await;
        }

        let clock = self.acks.clock();
        let mut demand = self.acks.subscribe_demand();
        while let Some(due) = self.find_due_time() {
            let remaining = due.saturating_sub(clock.monotonic());
            if remaining.is_zero() {
                return;
            }

            tokio::select! {
                biased;
                () = demand.changed() => {}
                () = clock.sleep(remaining) => {}
            }
        }
    }

    pub(super) async fn receive(&self, reports: proto::Reports, context: &VerifyContext<'_>) -> Result<(), BadReports> {
        self.begin_relaying();

        for (index, chunk) in reports.signed.chunks(VERIFICATIONS_PER_YIELD).enumerate() {
            if index > 0 {
                tokio::task::yield_now().await;
            }
            let checked = chunk.iter().filter_map(|signed| self.check_report(signed, context).transpose());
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

    /// Verifies a signed report, or returns `None` if the report is to be ignored. The cheap checks come before the
    /// signature.
    fn check_report(
        &self,
        signed: &proto::SignedReport,
        context: &VerifyContext<'_>,
    ) -> Result<Option<RelayedReport>, BadReports> {
        let report = read_report(signed)?;
        let node = NodeId::new(report.node);
        let relay = NodeId::new(report.upstream);

        let (signed_after, used) = match (self.find_challenge(&report.challenge), self.count_report(node)) {
            (Some(issued_at), Some(used)) if !self.acks.has_report(node, report.stream, report.sequence) => {
                (issued_at, used)
            }
            // The challenge is invalid, the node is over its quota, or the report is a replay.
            _ => {
                metrics::counter!("cinnabar_feed_reports_ignored_total").increment(1);
                return Ok(None);
            }
        };
        if !verify_report(signed, &report, context, self.verify)? {
            return Ok(None);
        }

        let mut inner = self.inner.lock();
        inner.below.insert(node, used);
        // Add the reported upstream to `relays` only if it is a registered node, so that made-up ids cannot grow the
        // set without bound.
        if !inner.relays.contains(&relay) && context.state.node(relay).is_ok_and(|record| record.is_some()) {
            inner.relays.insert(relay);
        }
        drop(inner);

        Ok(Some(RelayedReport { durable: find_counted_position(&report, context), signed_after, report }))
    }

    /// Returns when a challenge was issued, if it is still valid.
    fn find_challenge(&self, challenge: &[u8]) -> Option<Duration> {
        let now = self.acks.clock().monotonic();
        if mutation::is_on(Mutation::ReportRepeated) {
            return Some(now);
        }

        let issued_at = self.inner.lock().challenges.iter().rev().find(|issued| issued.nonce == *challenge)?.issued_at;
        (now <= issued_at + CHALLENGE_TTL).then_some(issued_at)
    }

    /// Returns a node's quota usage after one more report, or `None` if that would exceed the quota.
    fn count_report(&self, node: NodeId) -> Option<u64> {
        let inner = self.inner.lock();
        let used = inner.below.get(&node).copied().unwrap_or(0).max(inner.allowed.saturating_sub(REPORT_BURST_MAX));
        (used < inner.allowed).then_some(used + 1)
    }

    /// Closes these streams, and those of all nodes below them.
    fn end_streams(&self, ended: &[proto::EndedStream]) {
        if ended.is_empty() {
            return;
        }

        let inner = self.inner.lock();
        let mut disconnected = self.acks.end_named(self.carrier, ended);
        while disconnected.iter().any(|node| inner.relays.contains(node)) {
            disconnected = self.acks.end_behind(self.carrier, inner.below.keys().copied(), &disconnected);
        }
    }
}

impl Drop for Intake {
    fn drop(&mut self) {
        self.acks.end_all(self.carrier, self.inner.get_mut().below.keys().copied());
    }
}

/// Returns the reported position if it counts for receipts. The reporting node must have published the position to its
/// readers, and must not be on a fork.
fn find_counted_position(report: &proto::NodeReport, context: &VerifyContext<'_>) -> Option<Position> {
    let position = Position::from(report.position?);
    let hash = hash_from_bytes(&report.chain_hash).ok()?;
    if (context.contradicts)(position, hash) {
        metrics::counter!("cinnabar_feed_forks_total").increment(1);
        tracing::error!(
            node = report.node,
            %position,
            "fork: an edge behind a relay has a different history than this control node. Check if one of them \
             was restored from an old backup"
        );
        return None;
    }

    // Do not count a position that this control node has not reached. Edges can be ahead if their relay has just
    // switched from another control node.
    (!report.held_back && position <= context.state.position()).then_some(position)
}
