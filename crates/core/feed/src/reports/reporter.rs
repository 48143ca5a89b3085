//! Builds everything that a follower reports about itself: acknowledgements for a control node, and signed reports for
//! a relay.
//!
//! The reporter does no I/O and has no timer. Its owner feeds it the stream's events, and then sends what
//! [`Reporter::take_message`] returns.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use seams::{Clock, Entropy};
use tokio::sync::watch;
use types::{ClusterId, FeatureLevel, Hash, NodeId, Position, to_millis};
use wire::internal::{
    self as proto, KeeperReport, NodeCondition, ReportMode, SubscribeDown, subscribe_down::Message as Down,
    subscribe_up::Message as Up,
};

use super::{CHALLENGE_BYTES_MAX, Collector, ReportRole, SignReport, add_label, truncate_condition, truncate_keepers};
use crate::{
    Acks,
    messages::{ChainPoint, hash_from_bytes},
};

/// How many ids of this node's earlier streams a hello message lists. An upstream that still has one of them open can
/// then distinguish a reconnect from a second machine with the same identity.
pub(crate) const EARLIER_STREAMS_MAX: usize = 16;

/// How long a node keeps reporting that another process with its identity evicted its stream. This must exceed the
/// reconnect backoff after an eviction, or the eviction would never be reported.
const EVICTION_MEMORY: Duration = Duration::from_secs(20);

/// The ids of this process's most recent streams, newest first.
pub(crate) type StreamHistory = Arc<Mutex<VecDeque<u64>>>;

pub struct Reporter {
    cluster: ClusterId,
    node: NodeId,
    level: FeatureLevel,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    sign: Option<SignReport>,
    /// Set if the node is a relay.
    collector: Option<Arc<Collector>>,
    /// The node's keeper report. Like `condition`, it is marked as seen when it is sent upstream.
    keepers: Option<watch::Receiver<KeeperReport>>,
    condition: Option<watch::Receiver<NodeCondition>>,
    sequence: u64,
    pub(crate) streams: StreamHistory,
    /// When each upstream last closed this node's stream because another process connected with the same identity. An
    /// eviction is reported only through that upstream. Otherwise a lying relay could make a node that has left it look
    /// cloned.
    evictions: BTreeMap<u64, Duration>,
    stream: Stream,
}

#[derive(Default)]
struct Stream {
    id: u64,
    began: Duration,
    /// `None` until the welcome arrives.
    upstream: Option<Upstream>,
    /// The position presented in the hello.
    held: Option<ChainPoint>,
    /// Receipts count this node up to this position.
    published: Option<ChainPoint>,
    is_ack_due: bool,
    /// If set, acknowledgements are sent only after a checkpoint, and while `acknowledged` is below `requested`.
    acks_on_demand: bool,
    has_new_checkpoint: bool,
    acknowledged: Option<Position>,
    requested: Position,
    /// Whether this node has yet to inform the control node that it is a relay.
    is_announcement_due: bool,
    is_roll_call_due: bool,
    challenge: Option<ReceivedChallenge>,
    wanted: Option<WantedRange>,
    /// The condition in the last signed report.
    condition: Option<NodeCondition>,
}

#[derive(Clone, Copy)]
struct Upstream {
    node: u64,
    mode: ReportMode,
}

#[derive(Clone)]
struct ReceivedChallenge {
    nonce: Bytes,
    /// The age of the stream when the challenge arrived.
    stream_age: Duration,
}

/// The lowest and highest positions that the upstream has requested and this node has not yet reported.
#[derive(Clone, Copy)]
struct WantedRange {
    /// The node responds as soon as it reaches this position. If it waited for `highest`, a node that always lags
    /// slightly would never respond.
    lowest: Position,
    highest: Position,
}

impl WantedRange {
    /// Returns the requested positions that are still unreported once the node has reported the position `reported`.
    fn remaining_after(self, reported: Option<Position>) -> Option<Self> {
        if reported >= Some(self.highest) {
            None
        } else if reported >= Some(self.lowest) {
            Some(Self { lowest: self.highest, ..self })
        } else {
            Some(self)
        }
    }
}

impl Stream {
    fn report_mode(&self) -> Option<ReportMode> {
        self.upstream.map(|upstream| upstream.mode)
    }

    fn must_acknowledge(&self) -> bool {
        self.is_ack_due && (!self.acks_on_demand || self.has_new_checkpoint || self.acknowledged < Some(self.requested))
    }
}

impl Reporter {
    /// `level` is the highest feature level that the node supports.
    pub fn new(
        cluster: ClusterId,
        node: NodeId,
        level: FeatureLevel,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        Self {
            cluster,
            node,
            level,
            clock,
            entropy,
            sign: None,
            collector: None,
            keepers: None,
            condition: None,
            sequence: 0,
            streams: StreamHistory::default(),
            evictions: BTreeMap::new(),
            stream: Stream::default(),
        }
    }

    /// Lets the node report through relays. Without this, it is invisible to control nodes while it follows a relay.
    #[must_use]
    pub fn signing(self, sign: SignReport) -> Self {
        Self { sign: Some(sign), ..self }
    }

    /// Forwards the reports of the nodes that replicate from this relay. `acks` is the relay's acknowledgement table,
    /// on which [`Acks::pass_reports`] must have been called.
    #[must_use]
    pub fn passing(self, acks: &Acks) -> Self {
        let Some(ReportRole::Relay(collector)) = acks.report_role() else { return self };
        Self { collector: Some(collector.clone()), ..self }
    }

    /// Reports the node's keepers and condition, initially and on every change.
    #[must_use]
    pub fn reporting(self, keepers: watch::Receiver<KeeperReport>, condition: watch::Receiver<NodeCondition>) -> Self {
        Self { keepers: Some(keepers), condition: Some(condition), ..self }
    }

    /// Begins a stream, and completes its hello. The hello must have its position already.
    pub fn begin(&mut self, hello: &mut proto::Hello) {
        self.end();

        let id = self.entropy.number();
        hello.streams = Some(proto::StreamIds { id, earlier: self.streams.lock().iter().copied().collect() });
        hello.acks_on_demand = true;
        hello.keepers = self.read_keepers();
        hello.condition = self.read_condition();

        let mut streams = self.streams.lock();
        streams.truncate(EARLIER_STREAMS_MAX - 1);
        streams.push_front(id);

        let held = hello.position.map(Position::from).zip(hash_from_bytes(&hello.chain_hash).ok());
        self.stream = Stream {
            id,
            began: self.clock.monotonic(),
            held,
            published: if hello.held_back { None } else { held },
            ..Stream::default()
        };
    }

    /// Whether this process has begun a newer stream than this reporter's.
    pub(crate) fn is_displaced(&self) -> bool {
        self.streams.lock().front() != Some(&self.stream.id)
    }

    /// Resets the per-stream state after the stream has closed.
    pub fn end(&mut self) {
        self.stream = Stream::default();
        if let Some(collector) = &self.collector {
            collector.forget_upstream();
        }
    }

    /// Updates the reporter with a message from the upstream.
    pub fn observe(&mut self, message: &SubscribeDown) {
        match &message.message {
            Some(Down::Welcome(welcome)) if self.stream.upstream.is_none() => self.handle_welcome(welcome),
            Some(Down::AckWanted(request)) if request.challenge.len() <= CHALLENGE_BYTES_MAX => {
                self.handle_request(request)
            }
            Some(Down::Checkpoint(_)) => self.stream.has_new_checkpoint = true,
            Some(Down::Refused(rejected))
                if rejected.kind() == proto::RefusedKind::Duplicate && !self.is_displaced() =>
            {
                self.record_eviction()
            }
            _ => {}
        }
    }

    fn record_eviction(&mut self) {
        let now = self.clock.monotonic();
        self.evictions.retain(|_, at| now < *at + EVICTION_MEMORY);
        if let Some(upstream) = self.stream.upstream {
            self.evictions.insert(upstream.node, now);
        }
    }

    fn handle_welcome(&mut self, welcome: &proto::Welcome) {
        let mode = welcome.report_mode();
        self.stream.upstream = Some(Upstream { node: welcome.node, mode });
        self.stream.acks_on_demand = welcome.acks_on_demand;
        self.stream.is_announcement_due = self.collector.is_some() && mode == ReportMode::Direct;
    }

    fn handle_request(&mut self, request: &proto::AckWanted) {
        self.stream.requested = self.stream.requested.max(request.position.map(Position::from).unwrap_or_default());
        // A signed report needs a challenge, so a request without one can only trigger an unsigned acknowledgement.
        if request.challenge.is_empty() {
            return;
        }
        if let Some(collector) = &self.collector {
            collector.forward_request(request);
        }

        let stream = &mut self.stream;
        if stream.challenge.as_ref().is_none_or(|challenge| challenge.nonce != request.challenge) {
            stream.challenge = Some(ReceivedChallenge {
                nonce: Bytes::copy_from_slice(&request.challenge),
                stream_age: self.clock.monotonic().saturating_sub(stream.began),
            });
        }

        stream.is_roll_call_due |= request.roll_call;
        if let Some(position) = request.position.map(Position::from) {
            let wanted = stream.wanted.get_or_insert(WantedRange { lowest: position, highest: position });
            wanted.lowest = wanted.lowest.min(position);
            wanted.highest = wanted.highest.max(position);
        }
    }

    /// Records a position that is durable and published, and whose values the node can open.
    pub fn show(&mut self, position: Position, chain_hash: Hash) {
        self.stream.published = Some((position, chain_hash));
        self.stream.is_ack_due = true;
    }

    /// Returns the next message to send. Call it until it returns none.
    pub fn take_message(&mut self) -> Option<Up> {
        let mode = self.stream.report_mode()?;
        let mut reports = proto::Reports::default();

        // This node's own report or acknowledgement goes first.
        if mode == ReportMode::Signed {
            if self.is_report_due() {
                let condition = self.read_condition();
                reports.signed.extend(self.sign_report(condition));
            }
        } else if self.stream.published.is_some()
            && (self.stream.must_acknowledge() || has_changed(&self.keepers) || has_changed(&self.condition))
        {
            let condition = if has_changed(&self.condition) { self.read_condition() } else { None };
            return self.make_ack(condition).map(Up::Ack);
        }

        // A relay adds the reports of the nodes below it.
        if mode != ReportMode::Unspecified
            && let Some(collector) = &self.collector
        {
            collector.fill(&mut reports);
        }

        let is_due = std::mem::take(&mut self.stream.is_announcement_due)
            || !reports.signed.is_empty()
            || !reports.ended.is_empty();
        is_due.then_some(Up::Reports(reports))
    }

    /// Completes when reports from downstream nodes are ready for [`Reporter::take_message`]. Safe to cancel.
    pub async fn until_due(&self) {
        match (&self.collector, self.stream.report_mode()) {
            (Some(collector), Some(ReportMode::Direct | ReportMode::Signed)) => collector.until_waiting().await,
            _ => std::future::pending().await,
        }
    }

    /// Returns the final message of a stream. `add_reason` adds the cause of its end to the node's condition.
    pub fn make_last_report(&mut self, add_reason: fn(&mut NodeCondition)) -> Option<Up> {
        let mut condition = self.read_condition()?;
        add_reason(&mut condition);

        let condition = Some(condition);
        if self.stream.report_mode() == Some(ReportMode::Signed) {
            return Some(Up::Reports(proto::Reports { signed: vec![self.sign_report(condition)?], ended: Vec::new() }));
        }
        self.make_ack(condition).map(Up::Ack)
    }

    fn make_ack(&mut self, condition: Option<NodeCondition>) -> Option<proto::Ack> {
        let (position, chain_hash) = self.stream.published?;
        self.stream.is_ack_due = false;
        self.stream.has_new_checkpoint = false;
        self.stream.acknowledged = Some(position);

        Some(proto::Ack {
            position: Some(position.into()),
            chain_hash: Bytes::copy_from_slice(chain_hash.as_bytes()),
            signature: Bytes::new(),
            feature_level: self.level.get(),
            keepers: if has_changed(&self.keepers) { self.read_keepers() } else { None },
            condition,
        })
    }

    fn is_report_due(&self) -> bool {
        let stream = &self.stream;
        let is_reached =
            stream.wanted.zip(stream.published).is_some_and(|(wanted, (position, _))| position >= wanted.lowest);
        stream.challenge.is_some()
            && (stream.is_roll_call_due || is_reached || has_changed(&self.keepers) || self.has_new_condition())
    }

    /// Whether the node's condition has changed since its last signed report. The clock and the space in use are
    /// ignored, because the periodic reports include them anyway.
    fn has_new_condition(&self) -> bool {
        if !has_changed(&self.condition) {
            return false;
        }
        let (Some(current), Some(sent)) = (&self.condition, &self.stream.condition) else { return false };

        let current = truncate_condition(current.borrow().clone());
        let NodeCondition { wall_ms, disk_free_bytes, .. } = *sent;
        *sent != NodeCondition { wall_ms, disk_free_bytes, ..current }
    }

    fn sign_report(&mut self, condition: Option<NodeCondition>) -> Option<proto::SignedReport> {
        let upstream = self.stream.upstream?.node;
        let ReceivedChallenge { nonce: challenge, stream_age } = self.stream.challenge.clone()?;
        let keepers = self.read_keepers();
        self.sequence = self.sequence.saturating_add(1).max(self.clock.wall().get());

        // Clear the requests that this report satisfies.
        let stream = &mut self.stream;
        let published = stream.published.map(|(position, _)| position);
        stream.wanted = stream.wanted.and_then(|wanted| wanted.remaining_after(published));
        stream.is_roll_call_due = false;
        stream.condition = condition.clone();

        let held = stream.published.or(stream.held);
        let report = proto::NodeReport {
            cluster: Bytes::copy_from_slice(self.cluster.as_bytes()),
            node: self.node.get(),
            upstream,
            stream: stream.id,
            sequence: self.sequence,
            challenge,
            stream_age_ms: to_millis(stream_age),
            position: held.map(|(position, _)| position.into()),
            chain_hash: held.map(|(_, hash)| Bytes::copy_from_slice(hash.as_bytes())).unwrap_or_default(),
            held_back: published.is_none(),
            evicted: self.evictions.get(&upstream).is_some_and(|at| self.clock.monotonic() < *at + EVICTION_MEMORY),
            feature_level: self.level.get(),
            keepers,
            condition,
        };

        let encoded = report.encode_to_vec();
        let Some((key_id, signature)) = (self.sign.as_ref()?)(&add_label(&encoded)) else {
            tracing::error!(
                "cannot sign a report with this node's key; control nodes will treat this node as unreachable"
            );
            return None;
        };
        Some(proto::SignedReport { report_encoded: encoded.into(), signature: signature.into(), key_id })
    }

    fn read_keepers(&mut self) -> Option<KeeperReport> {
        self.keepers.as_mut().map(|keepers| truncate_keepers(keepers.borrow_and_update().clone()))
    }

    fn read_condition(&mut self) -> Option<NodeCondition> {
        let condition = self.condition.as_mut()?.borrow_and_update().clone();
        Some(NodeCondition { wall_ms: self.clock.wall().get(), ..truncate_condition(condition) })
    }
}

fn has_changed<T>(report: &Option<watch::Receiver<T>>) -> bool {
    report.as_ref().is_some_and(|report| report.has_changed().unwrap_or(false))
}
