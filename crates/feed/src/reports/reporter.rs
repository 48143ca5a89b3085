//! Makes everything that a follower says about itself: acknowledgements for a control node, and signed reports for a
//! relay.
//!
//! It does no I/O and has no timer. The owner tells it what happens on the stream, and then sends what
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

use super::{CHALLENGE_BYTES_MAX, Collector, ReportRole, SignReport, add_label, shorten_condition, shorten_keepers};
use crate::{
    Acks,
    messages::{ChainPoint, hash_from_bytes},
};

/// A hello names this many earlier streams. A follower tries far fewer upstreams before it comes back to one.
pub(crate) const EARLIER_STREAMS_MAX: usize = 16;

/// An eviction is reported for this long, which covers the pause that the relay demands.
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
    /// This is set if the node is a relay.
    collector: Option<Arc<Collector>>,
    /// A change of the keepers or the condition counts as seen once it was sent.
    keepers: Option<watch::Receiver<KeeperReport>>,
    condition: Option<watch::Receiver<NodeCondition>>,
    sequence: u64,
    pub(crate) streams: StreamHistory,
    /// The upstreams that have closed a stream in favour of another process, and when. Only reports through the same
    /// upstream say so, or a lying relay could discredit a node that has left it.
    evictions: BTreeMap<u64, Duration>,
    stream: Stream,
}

#[derive(Default)]
struct Stream {
    id: u64,
    began: Duration,
    /// The welcome names the upstream, and says which messages it takes.
    upstream: Option<(u64, ReportMode)>,
    /// The hello presented this position.
    held: Option<ChainPoint>,
    /// Receipts count this node up to this position.
    shown: Option<ChainPoint>,
    is_ack_due: bool,
    /// If this is true, a due acknowledgement waits for a checkpoint, unless `acknowledged` is still below `asked`.
    acks_on_demand: bool,
    has_new_checkpoint: bool,
    acknowledged: Option<Position>,
    asked: Position,
    /// This is true until a relay has told a control node that it is one.
    is_announcement_due: bool,
    is_roll_call_due: bool,
    /// The last challenge came when the stream had this age.
    challenge: Option<(Bytes, Duration)>,
    /// The open questions ask for positions between these two.
    /// Without the lower one, a node that is always a little behind would never answer.
    wanted: Option<(Position, Position)>,
    /// The last signed report carried this condition.
    condition: Option<NodeCondition>,
}

impl Stream {
    fn must_acknowledge(&self) -> bool {
        self.is_ack_due && (!self.acks_on_demand || self.has_new_checkpoint || self.acknowledged < Some(self.asked))
    }
}

impl Reporter {
    /// `level` is the highest feature level that the node knows.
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

    /// Lets the node report through relays. Without this, no control node hears of it while it follows one.
    #[must_use]
    pub fn signing(self, sign: SignReport) -> Self {
        Self { sign: Some(sign), ..self }
    }

    /// Passes on the reports of the nodes that follow this relay. `acks` is its table, after [`Acks::pass_reports`].
    #[must_use]
    pub fn passing(self, acks: &Acks) -> Self {
        let Some(ReportRole::Relay(collector)) = acks.report_role() else { return self };
        Self { collector: Some(collector.clone()), ..self }
    }

    /// Tells about the node's keepers and condition, and about every change of them.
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
        (hello.keepers, hello.condition) = (self.read_keepers(), self.read_condition());
        let mut streams = self.streams.lock();
        streams.truncate(EARLIER_STREAMS_MAX - 1);
        streams.push_front(id);
        let held = hello.position.map(Position::from).zip(hash_from_bytes(&hello.chain_hash).ok());
        self.stream = Stream {
            id,
            began: self.clock.monotonic(),
            held,
            shown: held.filter(|_| !hello.held_back),
            ..Stream::default()
        };
    }

    /// Tells whether this process has begun a newer stream than this reporter's.
    pub(crate) fn is_displaced(&self) -> bool {
        self.streams.lock().front() != Some(&self.stream.id)
    }

    /// Forgets the stream.
    pub fn end(&mut self) {
        self.stream = Stream::default();
        if let Some(collector) = &self.collector {
            collector.forget_upstream();
        }
    }

    /// Looks at a message from the upstream.
    pub fn observe(&mut self, message: &SubscribeDown) {
        match &message.message {
            Some(Down::Welcome(welcome)) if self.stream.upstream.is_none() => self.take_welcome(welcome),
            Some(Down::AckWanted(question)) if question.challenge.len() <= CHALLENGE_BYTES_MAX => {
                self.take_question(question)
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
        self.evictions.extend(self.stream.upstream.map(|(upstream, _)| (upstream, now)));
    }

    fn take_welcome(&mut self, welcome: &proto::Welcome) {
        let mode = welcome.report_mode();
        self.stream.upstream = Some((welcome.node, mode));
        self.stream.acks_on_demand = welcome.acks_on_demand;
        self.stream.is_announcement_due = self.collector.is_some() && mode == ReportMode::Direct;
        if self.collector.is_some() && mode == ReportMode::Unspecified {
            tracing::warn!(
                upstream = welcome.node,
                "the control node runs an older version that ignores reports from nodes behind this relay. They \
                 receive changes but no wrapped KEKs, and appear unreachable: upgrade the control nodes"
            );
        }
    }

    fn take_question(&mut self, question: &proto::AckWanted) {
        self.stream.asked = self.stream.asked.max(question.position.map(Position::from).unwrap_or_default());
        if question.challenge.is_empty() {
            return;
        }
        if let Some(collector) = &self.collector {
            collector.pass_down(question);
        }
        let stream = &mut self.stream;
        if stream.challenge.as_ref().is_none_or(|(challenge, _)| *challenge != question.challenge) {
            stream.challenge = Some((
                Bytes::copy_from_slice(&question.challenge),
                self.clock.monotonic().saturating_sub(stream.began),
            ));
        }
        stream.is_roll_call_due |= question.roll_call;
        if let Some(position) = question.position.map(Position::from) {
            let (lowest, highest) = stream.wanted.unwrap_or((position, position));
            stream.wanted = Some((lowest.min(position), highest.max(position)));
        }
    }

    /// Takes a position that is durable, that readers see, and whose values the node can open.
    pub fn show(&mut self, position: Position, chain_hash: Hash) {
        (self.stream.shown, self.stream.is_ack_due) = (Some((position, chain_hash)), true);
    }

    /// Returns the next message to send. Call it until it returns none.
    pub fn take_message(&mut self) -> Option<Up> {
        let (_, mode) = self.stream.upstream?;
        let mut reports = proto::Reports::default();
        if mode == ReportMode::Signed {
            if self.is_report_due() {
                let condition = self.read_condition();
                reports.signed.extend(self.sign_report(condition));
            }
        } else if self.stream.shown.is_some()
            && (self.stream.must_acknowledge() || has_changed(&self.keepers) || has_changed(&self.condition))
        {
            let condition = if has_changed(&self.condition) { self.read_condition() } else { None };
            return self.make_ack(condition).map(Up::Ack);
        }
        if let Some(collector) = self.collector.as_ref().filter(|_| mode != ReportMode::Unspecified) {
            collector.fill(&mut reports);
        }
        let is_due = std::mem::take(&mut self.stream.is_announcement_due)
            || !reports.signed.is_empty()
            || !reports.ended.is_empty();
        is_due.then_some(Up::Reports(reports))
    }

    /// Completes when reports from below wait for [`Reporter::take_message`]. It is safe to cancel this.
    pub async fn until_due(&self) {
        match (&self.collector, self.stream.upstream) {
            (Some(collector), Some((_, ReportMode::Direct | ReportMode::Signed))) => collector.until_waiting().await,
            _ => std::future::pending().await,
        }
    }

    /// Returns a last message, which says that the node's disk has failed.
    pub fn report_failed_disk(&mut self) -> Option<Up> {
        let condition = Some(NodeCondition { cannot_store: true, ..self.read_condition()? });
        if let Some((_, ReportMode::Signed)) = self.stream.upstream {
            return Some(Up::Reports(proto::Reports { signed: vec![self.sign_report(condition)?], ended: Vec::new() }));
        }
        self.make_ack(condition).map(Up::Ack)
    }

    fn make_ack(&mut self, condition: Option<NodeCondition>) -> Option<proto::Ack> {
        let (position, chain_hash) = self.stream.shown?;
        (self.stream.is_ack_due, self.stream.has_new_checkpoint, self.stream.acknowledged) =
            (false, false, Some(position));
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
        let is_reached = stream.wanted.zip(stream.shown).is_some_and(|((lowest, _), (shown, _))| shown >= lowest);
        stream.challenge.is_some()
            && (stream.is_roll_call_due || is_reached || has_changed(&self.keepers) || self.has_new_condition())
    }

    /// Ignores the clock and the free space, because each roll call brings them anyway.
    fn has_new_condition(&self) -> bool {
        let (Some(now), Some(sent)) =
            (self.condition.as_ref().filter(|_| has_changed(&self.condition)), &self.stream.condition)
        else {
            return false;
        };
        *sent
            != NodeCondition {
                wall_ms: sent.wall_ms,
                disk_free_bytes: sent.disk_free_bytes,
                ..shorten_condition(now.borrow().clone())
            }
    }

    fn sign_report(&mut self, condition: Option<NodeCondition>) -> Option<proto::SignedReport> {
        let (upstream, _) = self.stream.upstream?;
        let (challenge, stream_age) = self.stream.challenge.clone()?;
        let keepers = self.read_keepers();
        self.sequence = self.sequence.saturating_add(1).max(self.clock.wall().get());
        let stream = &mut self.stream;
        let shown = stream.shown.map(|(position, _)| position);
        stream.wanted = stream.wanted.filter(|(_, highest)| Some(*highest) > shown);
        stream.wanted =
            stream.wanted.map(|(lowest, highest)| (if Some(lowest) > shown { lowest } else { highest }, highest));
        (stream.is_roll_call_due, stream.condition) = (false, condition.clone());
        let held = stream.shown.or(stream.held);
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
            held_back: shown.is_none(),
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
        self.keepers.as_mut().map(|keepers| shorten_keepers(keepers.borrow_and_update().clone()))
    }

    fn read_condition(&mut self) -> Option<NodeCondition> {
        let condition = self.condition.as_mut()?.borrow_and_update().clone();
        Some(NodeCondition { wall_ms: self.clock.wall().get(), ..shorten_condition(condition) })
    }
}

fn has_changed<T>(report: &Option<watch::Receiver<T>>) -> bool {
    report.as_ref().is_some_and(|report| report.has_changed().unwrap_or(false))
}
