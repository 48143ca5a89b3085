//! The relay's side of signed reports: it forwards requests downstream, and collects the responses for its upstream.
//!
//! Reports are buffered only until the relay's follower takes them, so they are sent singly when idle and in batches
//! under load. Without an upstream they are dropped, because the next upstream first requests a report from every node.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use types::NodeId;
use wire::internal as proto;

use super::{
    BadReports, ENDED_MAX, REPORTS_MAX, VERIFICATIONS_PER_YIELD, VerifyContext, VerifyReport, read_report,
    verify_report,
};
use crate::changes::Changing;

/// At most this many reports per node are buffered, so a node cannot displace the reports of others.
const UPSTREAMS_MAX: usize = 2;

pub(crate) struct Collector {
    verify: VerifyReport,
    inner: Mutex<Inner>,
    /// Wakes the streams to the nodes below.
    requested: Changing<()>,
    /// Wakes the relay's follower.
    reported: Changing<()>,
}

#[derive(Default)]
struct Inner {
    /// The last request from the current upstream.
    request: Option<proto::AckWanted>,
    counts: RequestCounts,
    /// The newest report for each pair of node and upstream. The upstream is part of the key because two machines with
    /// one identity may use different relays, and the control node must get the reports of both.
    waiting: BTreeMap<(u64, u64), BufferedReport>,
    /// The id of the stream that ended last, for each registered node.
    ended: BTreeMap<u64, u64>,
}

struct BufferedReport {
    sequence: u64,
    signed: proto::SignedReport,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct RequestCounts {
    all: u64,
    roll_calls: u64,
}

impl Collector {
    pub(crate) fn new(verify: VerifyReport) -> Arc<Self> {
        Arc::new(Self { verify, inner: Mutex::default(), requested: Changing::new(()), reported: Changing::new(()) })
    }

    pub(super) fn attach(self: &Arc<Self>, node: NodeId, stream: Option<u64>) -> ChildStream {
        ChildStream { collector: self.clone(), node, stream, last_sent: Mutex::default() }
    }

    pub(super) fn forward_request(&self, request: &proto::AckWanted) {
        let mut inner = self.inner.lock();
        inner.counts.all += 1;
        inner.counts.roll_calls += u64::from(request.roll_call);
        // Copy the challenge, so that it does not keep a receive buffer alive.
        inner.request =
            Some(proto::AckWanted { challenge: Bytes::copy_from_slice(&request.challenge), ..request.clone() });
        drop(inner);

        self.requested.change(|()| ());
    }

    /// Drops the previous upstream's request and the buffered responses. Each response contains that upstream's
    /// challenge, so a new upstream would ignore it.
    pub(super) fn forget_upstream(&self) {
        let mut inner = self.inner.lock();
        *inner = Inner { counts: inner.counts, ..Inner::default() };
    }

    /// Moves waiting reports into a message until it is full.
    pub(super) fn fill(&self, reports: &mut proto::Reports) {
        let mut inner = self.inner.lock();
        while reports.signed.len() < REPORTS_MAX
            && let Some((_, buffered)) = inner.waiting.pop_first()
        {
            reports.signed.push(buffered.signed);
        }

        // Add closed streams only after all reports, so that a stream's last report arrives before the notice that it
        // closed.
        while inner.waiting.is_empty()
            && reports.ended.len() < ENDED_MAX
            && let Some((node, stream)) = inner.ended.pop_first()
        {
            reports.ended.push(proto::EndedStream { node, stream });
        }
    }

    /// Completes when reports or closed streams are waiting for [`Collector::fill`]. Safe to cancel.
    pub(super) async fn until_waiting(&self) {
        let mut reported = self.reported.changes();
        while self.is_empty() {
            reported.changed().await;
        }
    }

    fn is_empty(&self) -> bool {
        let inner = self.inner.lock();
        inner.waiting.is_empty() && inner.ended.is_empty()
    }

    fn add_report(&self, report: &proto::NodeReport, signed: proto::SignedReport) {
        let mut inner = self.inner.lock();
        let key = (report.node, report.upstream);
        if inner.request.is_none() || inner.waiting.get(&key).is_some_and(|old| old.sequence >= report.sequence) {
            return;
        }
        inner.waiting.insert(key, BufferedReport { sequence: report.sequence, signed });

        // Evict the node's oldest report if it has too many.
        let node_reports = inner.waiting.range((report.node, 0)..=(report.node, u64::MAX));
        let count = node_reports.clone().count();
        let oldest = node_reports.min_by_key(|(_, buffered)| buffered.sequence).map(|(key, _)| *key);
        if count > UPSTREAMS_MAX
            && let Some(oldest) = oldest
        {
            inner.waiting.remove(&oldest);
        }
    }

    fn add_ended(&self, node: u64, stream: u64) {
        let mut inner = self.inner.lock();
        if inner.request.is_some() {
            inner.ended.insert(node, stream);
        }
    }
}

/// The stream to one node that follows this relay. Dropping it reports the stream as closed to the control node.
pub(crate) struct ChildStream {
    collector: Arc<Collector>,
    node: NodeId,
    stream: Option<u64>,
    /// The collector's request counters when this node was last sent a request. If they have changed, another request
    /// is due.
    last_sent: Mutex<Option<RequestCounts>>,
}

impl ChildStream {
    pub(super) fn take_request(&self) -> Option<proto::AckWanted> {
        let inner = self.collector.inner.lock();
        let request = inner.request.as_ref()?;
        let before = self.last_sent.lock().replace(inner.counts);
        if before == Some(inner.counts) {
            return None;
        }

        // The first request on a stream is a roll call, so that the node and all nodes below it report their positions.
        let roll_call = before.is_none_or(|before| before.roll_calls != inner.counts.roll_calls);
        Some(proto::AckWanted { roll_call, ..request.clone() })
    }

    pub(super) async fn until_request(&self) {
        let mut requested = self.collector.requested.changes();
        while !self.has_request() {
            requested.changed().await;
        }
    }

    fn has_request(&self) -> bool {
        let inner = self.collector.inner.lock();
        inner.request.is_some() && *self.last_sent.lock() != Some(inner.counts)
    }

    pub(super) async fn receive(&self, reports: proto::Reports, context: &VerifyContext<'_>) -> Result<(), BadReports> {
        let collector = &self.collector;
        for (count, signed) in (1..).zip(reports.signed) {
            let report = read_report(&signed)?;
            if verify_report(&signed, &report, context, collector.verify)? {
                collector.add_report(&report, signed);
            }
            if count % VERIFICATIONS_PER_YIELD == 0 {
                collector.reported.change(|()| ());
                tokio::task::yield_now().await;
            }
        }

        let is_registered = |ended: &proto::EndedStream| {
            context.state.node(NodeId::new(ended.node)).is_ok_and(|record| record.is_some())
        };
        for ended in reports.ended.into_iter().filter(is_registered) {
            collector.add_ended(ended.node, ended.stream);
        }

        collector.reported.change(|()| ());
        Ok(())
    }
}

impl Drop for ChildStream {
    fn drop(&mut self) {
        if let Some(stream) = self.stream {
            self.collector.add_ended(self.node.get(), stream);
            self.collector.reported.change(|()| ());
        }
    }
}
