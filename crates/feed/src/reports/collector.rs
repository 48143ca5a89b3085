//! The relay's side of signed reports: it passes questions down, and gathers the responses for its own upstream.
//!
//! Reports wait here only until the relay's follower takes them, so they travel alone after a pause and in batches
//! under load. Without an upstream they are dropped: the next upstream calls the roll.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use types::NodeId;
use wire::internal as proto;

use super::{
    BadReports, ENDED_MAX, Known, REPORTS_MAX, VERIFIED_IN_ONE_TURN, VerifyReport, read_report, verify_report,
};
use crate::changes::Changing;

/// At most this many reports of one node wait, so a node cannot push out the reports of others.
const UPSTREAMS_MAX: usize = 2;

pub(crate) struct Collector {
    verify: VerifyReport,
    inner: Mutex<Inner>,
    /// Wakes the streams to the nodes below.
    asked: Changing<()>,
    /// Wakes the relay's follower.
    answered: Changing<()>,
}

#[derive(Default)]
struct Inner {
    /// The last question of the current upstream.
    question: Option<proto::AckWanted>,
    counts: QuestionCounts,
    /// The newest report for each node and its upstream, with its sequence number. Two machines with one identity
    /// follow different relays, and the control node must get the reports of both.
    waiting: BTreeMap<(u64, u64), (u64, proto::SignedReport)>,
    /// The id of the stream that ended last, for each registered node.
    ended: BTreeMap<u64, u64>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct QuestionCounts {
    all: u64,
    roll_calls: u64,
}

impl Collector {
    pub(crate) fn new(verify: VerifyReport) -> Arc<Self> {
        Arc::new(Self { verify, inner: Mutex::default(), asked: Changing::new(()), answered: Changing::new(()) })
    }

    pub(super) fn attach(self: &Arc<Self>, node: NodeId, stream: Option<u64>) -> ChildStream {
        ChildStream { collector: self.clone(), node, stream, told: Mutex::default() }
    }

    pub(super) fn pass_down(&self, question: &proto::AckWanted) {
        let mut inner = self.inner.lock();
        inner.counts.all += 1;
        inner.counts.roll_calls += u64::from(question.roll_call);
        // Copy the challenge, so that it does not keep a receive buffer alive.
        inner.question =
            Some(proto::AckWanted { challenge: Bytes::copy_from_slice(&question.challenge), ..question.clone() });
        drop(inner);
        self.asked.change(|()| ());
    }

    /// Drops everything that belongs to the last upstream, because its challenges count nowhere else.
    pub(super) fn forget_upstream(&self) {
        let mut inner = self.inner.lock();
        *inner = Inner { counts: inner.counts, ..Inner::default() };
    }

    /// Moves waiting reports into a message until it is full.
    pub(super) fn fill(&self, reports: &mut proto::Reports) {
        let mut inner = self.inner.lock();
        while reports.signed.len() < REPORTS_MAX
            && let Some((_, (_, signed))) = inner.waiting.pop_first()
        {
            reports.signed.push(signed);
        }
        // The end of a stream must not overtake the stream's last report.
        while inner.waiting.is_empty()
            && reports.ended.len() < ENDED_MAX
            && let Some((node, stream)) = inner.ended.pop_first()
        {
            reports.ended.push(proto::EndedStream { node, stream });
        }
    }

    /// Completes when [`Collector::fill`] has something. Safe to cancel.
    pub(super) async fn until_waiting(&self) {
        let mut answered = self.answered.changes();
        while self.is_empty() {
            answered.changed().await;
        }
    }

    fn is_empty(&self) -> bool {
        let inner = self.inner.lock();
        inner.waiting.is_empty() && inner.ended.is_empty()
    }

    fn add_report(&self, report: &proto::NodeReport, signed: proto::SignedReport) {
        let mut inner = self.inner.lock();
        let key = (report.node, report.upstream);
        if inner.question.is_none() || inner.waiting.get(&key).is_some_and(|(sequence, _)| *sequence >= report.sequence)
        {
            return;
        }
        inner.waiting.insert(key, (report.sequence, signed));
        let of_node = inner.waiting.range((report.node, 0)..=(report.node, u64::MAX));
        let oldest = of_node.clone().min_by_key(|(_, (sequence, _))| *sequence).map(|(key, _)| *key);
        if let Some(oldest) = oldest.filter(|_| of_node.count() > UPSTREAMS_MAX) {
            inner.waiting.remove(&oldest);
        }
    }

    fn add_ended(&self, node: u64, stream: u64) {
        let mut inner = self.inner.lock();
        if inner.question.is_some() {
            inner.ended.insert(node, stream);
        }
    }
}

/// The stream to one node that follows this relay. Dropping it tells the control node that the stream has ended.
pub(crate) struct ChildStream {
    collector: Arc<Collector>,
    node: NodeId,
    stream: Option<u64>,
    /// The counts at the last question that the node got.
    told: Mutex<Option<QuestionCounts>>,
}

impl ChildStream {
    pub(super) fn take_question(&self) -> Option<proto::AckWanted> {
        let inner = self.collector.inner.lock();
        let question = inner.question.as_ref()?;
        let before = self.told.lock().replace(inner.counts);
        // The first question on a stream is a roll call, so that the node and all below it say where they are.
        let roll_call = before.is_none_or(|before| before.roll_calls != inner.counts.roll_calls);
        (before != Some(inner.counts)).then(|| proto::AckWanted { roll_call, ..question.clone() })
    }

    pub(super) async fn until_question(&self) {
        let mut asked = self.collector.asked.changes();
        while !self.has_question() {
            asked.changed().await;
        }
    }

    fn has_question(&self) -> bool {
        let inner = self.collector.inner.lock();
        inner.question.is_some() && *self.told.lock() != Some(inner.counts)
    }

    pub(super) async fn receive(&self, reports: proto::Reports, known: &Known<'_>) -> Result<(), BadReports> {
        let collector = &self.collector;
        for (count, signed) in (1..).zip(reports.signed) {
            let report = read_report(&signed)?;
            if verify_report(&signed, &report, known, collector.verify)? {
                collector.add_report(&report, signed);
            }
            if count % VERIFIED_IN_ONE_TURN == 0 {
                collector.answered.change(|()| ());
                tokio::task::yield_now().await;
            }
        }
        let is_registered =
            |ended: &proto::EndedStream| known.state.node(NodeId::new(ended.node)).is_ok_and(|record| record.is_some());
        for ended in reports.ended.into_iter().filter(is_registered) {
            collector.add_ended(ended.node, ended.stream);
        }
        collector.answered.change(|()| ());
        Ok(())
    }
}

impl Drop for ChildStream {
    fn drop(&mut self) {
        if let Some(stream) = self.stream {
            self.collector.add_ended(self.node.get(), stream);
            self.collector.answered.change(|()| ());
        }
    }
}
