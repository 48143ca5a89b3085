//! The source of the feed at a control node. It takes what consensus has applied, and releases it to the streams.
//!
//! After a pause, a change is released at once. Under load, changes wait for a few milliseconds and leave together,
//! because each batch costs a signature here, and a message, a verification and a sync for every edge. A node without
//! streams releases changes without a state root, which is costly to compute for a large state.
//!
//! **Invariants**
//! 1. This node has applied everything that it signs, and the chain hash and state root of a signed statement belong to
//!    one state.
//! 2. This node signs a checkpoint only for a tick that it has applied, and only if its own clock agrees with the tick
//!    to a second.
//! 3. `applied` and `ticked` never wait for an edge.

use std::{convert::Infallible, sync::Arc, time::Duration};

use parking_lot::Mutex;
use seams::Clock;
use state::{ChangeSet, Propagated, RevocationStatement, State, record::NodeRole};
use tokio::sync::Notify;
use types::{ClusterId, Hash, NodeId, Position, UnixMillis};
use wire::internal as proto;

use crate::{
    Acks, Offload, Signers, SigningKey,
    fanout::{Fanout, Sealing, Touched},
    window::WindowLimits,
};

/// The limits for the streams of a control node or a relay.
#[derive(Clone, Debug)]
pub struct PublisherOptions {
    pub cluster: ClusterId,
    /// This node. The signer set lists the key of a control node under this id.
    pub node: NodeId,
    pub window: WindowLimits,
    /// A message with change sets has about this many bytes. It is larger only if a single change set is.
    pub batch_bytes_max: usize,
    /// Under load, a control node waits at most this long between two batches.
    pub pause_max: Duration,
    /// A chunk of a snapshot has about this many bytes of records.
    pub chunk_bytes: usize,
    /// The most snapshots that are kept for streams that receive or resume them.
    pub cuts_max: usize,
    /// This many streams send a snapshot at once. The others wait in a queue.
    pub turns_max: usize,
    /// The most streams at once.
    pub subscribers_max: usize,
    /// Without streams, even a small state gets its root only at ticks. An edge that comes later then catches up in
    /// fewer, longer batches.
    pub is_sealed_at_ticks_only: bool,
}

impl PublisherOptions {
    pub fn new(cluster: ClusterId, node: NodeId) -> Self {
        Self {
            cluster,
            node,
            window: WindowLimits::default(),
            batch_bytes_max: 64 << 10,
            pause_max: Duration::from_millis(5),
            chunk_bytes: 64 << 10,
            cuts_max: 4,
            turns_max: 8,
            subscribers_max: 10_000,
            is_sealed_at_ticks_only: false,
        }
    }
}

/// Supplies key envelopes for a node, when it subscribes and whenever they change. This crate cannot open them.
pub trait Handover: Send + Sync + 'static {
    /// Returns the envelopes for `node` in `state`. It must not block.
    ///
    /// # Errors
    /// A record cannot be read. The stream then ends, because the subscriber would stay locked and not know why.
    fn envelopes(&self, state: &State, node: NodeId) -> Result<Vec<proto::Envelope>, state::RecordError>;
}

/// Supplies no envelopes, for tests.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoHandover;

impl Handover for NoHandover {
    fn envelopes(&self, _state: &State, _node: NodeId) -> Result<Vec<proto::Envelope>, state::RecordError> {
        Ok(Vec::new())
    }
}

pub struct PublisherParts {
    /// The clock for the skew check and for the deadlines of streams.
    pub clock: Arc<dyn Clock>,
    /// Runs the planning of snapshots on threads that may block.
    pub offload: Arc<dyn Offload>,
    pub handover: Arc<dyn Handover>,
    pub acks: Arc<Acks>,
}

/// Everything that the streams of one control node share.
pub struct Publisher {
    pub(crate) fanout: Arc<Fanout>,
    handover: Arc<dyn Handover>,
    key: Arc<Signers>,
    /// Take this lock before those of the fanout.
    applied: Mutex<Applied>,
    /// Calls one stream to release the waiting changes after the pause. So there is one timer, however many streams
    /// there are.
    pacer: Notify,
}

struct Applied {
    state: State,
    /// The change sets that lead from the fanout's state to `state`.
    waiting: Vec<Arc<ChangeSet>>,
    /// The monotonic time of the last release.
    released: Option<Duration>,
    /// This is true if the fanout's state was released without its state root.
    is_unsealed: bool,
    /// The last tick, if the fanout has not got it yet.
    tick: Option<(Propagated, UnixMillis)>,
    /// Since this time on the monotonic clock, ticks have been too far from this node's clock. Each warning moves it
    /// ahead.
    unsigned_since: Option<Duration>,
}

/// The pause between two batches grows by this much with each stream. With few streams, a batch is too cheap to be
/// worth a long wait.
const PAUSE_PER_STREAM: Duration = Duration::from_micros(500);

/// The state root of a state with fewer records is cheap enough to compute even without streams.
const SMALL_STATE_RECORDS: usize = 10_000;

/// This node signs no checkpoint for a tick that is further than this from its own clock.
const SKEW_MAX: Duration = Duration::from_secs(1);

/// A node that starts or joins replays old ticks, which is no fault. It is done within this time.
const REPLAY_MAX: Duration = Duration::from_secs(10);
const WARN_INTERVAL: Duration = Duration::from_secs(600);

/// Shows counters that alarms watch before their first event. Prometheus sees an increase only if it knows the number
/// from before.
fn register_counters() {
    metrics::counter!("cinnabar_feed_checkpoints_unsigned_total").increment(0);
    metrics::counter!("cinnabar_feed_duplicate_streams_total").increment(0);
    metrics::counter!("cinnabar_feed_forks_total").increment(0);
    metrics::counter!("cinnabar_feed_generations_refused_total").increment(0);
    metrics::counter!("cinnabar_feed_went_back_total").increment(0);
}

impl Publisher {
    pub fn new(options: PublisherOptions, key: SigningKey, parts: PublisherParts, state: &State) -> Arc<Self> {
        register_counters();
        let PublisherParts { clock, offload, handover, acks } = parts;
        let key = Arc::new(Signers::new(key));
        let fanout = Fanout::new(options, Some(key.clone()), clock, offload, acks);
        let applied = Applied {
            state: state.clone(),
            waiting: Vec::new(),
            released: None,
            is_unsealed: false,
            tick: None,
            unsigned_since: None,
        };
        let publisher = Arc::new(Self { fanout, handover, key, applied: Mutex::new(applied), pacer: Notify::new() });
        publisher.replaced(state);
        publisher
    }

    /// Starts anew at `state`, because a snapshot from the leader has replaced the whole state.
    pub fn replaced(&self, state: &State) {
        let mut applied = self.applied.lock();
        (applied.state, applied.tick, applied.is_unsealed) = (state.clone(), None, false);
        applied.waiting.clear();
        self.fanout.replace(state.propagated(), Sealing::Own);
    }

    /// Takes change sets that were applied. `state` is the state after the last of them. Never waits for a stream.
    pub fn applied(&self, sets: &[Arc<ChangeSet>], state: &State) {
        let mut applied = self.applied.lock();
        applied.state = state.clone();
        if sets.is_empty() {
            // Only records for control nodes changed. A stream that lacks a key envelope looks for it at the next tick.
            return;
        }
        let is_first = applied.waiting.is_empty();
        applied.waiting.extend_from_slice(sets);
        // Streams read keys and revocations from the newest state, so the fanout must not lag behind in those.
        let touched = Touched::by(sets);
        if touched.has_registry() || touched.has_epochs() || self.rest_of_pause(&applied).is_zero() {
            self.release(&mut applied);
        } else if is_first {
            self.pacer.notify_one();
        }
    }

    /// Takes a tick that was applied. `state` is the state after it. If this node's clock differs from `time` by more
    /// than a second, no checkpoint is signed for the tick. Then this node is replaying an old log, or one of the
    /// clocks is wrong.
    pub fn ticked(&self, state: &State, time: UnixMillis) {
        let wall = self.fanout.clock.wall();
        let skew = wall.since(time).max(time.since(wall));
        let mut applied = self.applied.lock();
        if skew > SKEW_MAX {
            metrics::counter!("cinnabar_feed_checkpoints_unsigned_total").increment(1);
            let now = self.fanout.clock.monotonic();
            if now.saturating_sub(*applied.unsigned_since.get_or_insert(now)) >= REPLAY_MAX {
                applied.unsigned_since = Some(now + WARN_INTERVAL);
                tracing::warn!(
                    skew_ms = skew.as_millis() as u64,
                    "skipped a checkpoint because its timestamp is too far from this node's clock: run `cinnabar \
                     doctor`"
                );
            }
            return;
        }
        (applied.state, applied.tick, applied.unsigned_since) =
            (state.clone(), Some((state.propagated().clone(), time)), None);
        self.release(&mut applied);
        self.fanout.drop_old(time);
    }

    /// Hands everything that waits to the fanout.
    fn release(&self, applied: &mut Applied) {
        let state = applied.state.propagated();
        let is_due = applied.tick.is_some() || !self.fanout.options.is_sealed_at_ticks_only;
        let is_needed = self.subscribers() > 0 || is_due && state.len() < SMALL_STATE_RECORDS;
        if !applied.waiting.is_empty() || applied.is_unsealed && is_needed {
            let sealing = if is_needed { Sealing::Own } else { Sealing::Skipped };
            self.fanout.advance(&applied.waiting, state, sealing, &Touched::by(&applied.waiting));
            applied.waiting.clear();
            (applied.released, applied.is_unsealed) = (Some(self.fanout.clock.monotonic()), !is_needed);
        }
        if let Some((state, time)) = applied.tick.take_if(|_| is_needed) {
            self.fanout.add_own_tick(&state, time);
        }
    }

    pub(crate) fn release_now(&self) {
        self.release(&mut self.applied.lock());
    }

    fn rest_of_pause(&self, applied: &Applied) -> Duration {
        let streams = u32::try_from(self.subscribers()).unwrap_or(u32::MAX);
        let pause = PAUSE_PER_STREAM.saturating_mul(streams).min(self.fanout.options.pause_max);
        applied
            .released
            .map_or(Duration::ZERO, |released| (released + pause).saturating_sub(self.fanout.clock.monotonic()))
    }

    /// Releases waiting changes when their pause is over. Every stream runs this, and one of them is called each time.
    pub(crate) async fn pace(&self) -> Infallible {
        /// Releases the changes even if the stream ends during the pause.
        struct Release<'a>(&'a Publisher);
        impl Drop for Release<'_> {
            fn drop(&mut self) {
                self.0.release_now();
            }
        }
        loop {
            self.pacer.notified().await;
            let _release = Release(self);
            let rest = self.rest_of_pause(&self.applied.lock());
            self.fanout.clock.sleep(rest).await;
        }
    }

    /// Returns the newest position that this node has applied.
    pub fn head(&self) -> Position {
        self.applied.lock().state.position()
    }

    /// Signs a statement that is not part of the feed. Returns none if `state` does not list this node as a signer.
    pub fn sign<T: state::Statement>(&self, statement: T, state: &State) -> Option<state::Signed<T>> {
        let set = crate::sign::set_in_force(state.propagated());
        let node = self.fanout.options.node;
        self.key.select(state.propagated(), node).map(|key| key.sign(statement, node, set))
    }

    /// Returns a rejection that proves to `node` that it was revoked. It contains the signed revocation, and the signer
    /// sets by which the node can check the signature. If this node may not sign, the rejection proves nothing.
    pub(crate) fn prove_revocation(&self, node: NodeId) -> proto::Refused {
        let state = self.state();
        let Some(signed) = self.sign(RevocationStatement { cluster: self.fanout.options.cluster, node }, &state) else {
            return proto::Refused::default();
        };
        let first = state.first_signer_set().ok().flatten().map_or(signed.signer_set, |set| set.version);
        let sets =
            (first..=signed.signer_set).filter_map(|version| state.signer_set_by_version(version).ok().flatten());
        proto::Refused {
            revocation_encoded: signed.encode(),
            signer_sets_encoded: sets.map(|set| set.encode()).collect(),
            ..Default::default()
        }
    }

    /// Signs the signer set that will follow the one in force at `state`. Returns none if that one does not list this
    /// node.
    pub fn sign_signer_set(
        &self,
        state: &State,
        next: &state::record::SignerSetRecord,
    ) -> Option<state::record::SetSignature> {
        let PublisherOptions { node, cluster, .. } = self.fanout.options;
        Some(crate::sign_signer_set(&*self.key.select(state.propagated(), node)?, node, cluster, next))
    }

    pub fn signers(&self) -> &Arc<Signers> {
        &self.key
    }

    /// Returns the envelopes that are sealed for a node.
    pub(crate) fn find_envelopes(&self, node: NodeId) -> Result<Vec<proto::Envelope>, state::RecordError> {
        self.handover.envelopes(&self.state(), node)
    }

    /// Returns what a relay must hand to a node below it. A relay gets nothing about control nodes, which never
    /// subscribe.
    pub(crate) fn find_keys(&self, node: NodeId) -> Result<Option<proto::NodeKeys>, state::RecordError> {
        let state = self.state();
        let Some(record) = state.node_even_former(node)?.filter(|record| record.role != NodeRole::Control) else {
            return Ok(None);
        };
        Ok(Some(match record.revoked {
            Some(_) => proto::NodeKeys {
                node: node.get(),
                envelopes: Vec::new(),
                revocation: Some(self.prove_revocation(node)),
            },
            None => proto::NodeKeys {
                node: node.get(),
                envelopes: self.handover.envelopes(&state, node)?,
                revocation: None,
            },
        }))
    }

    pub fn acks(&self) -> &Arc<Acks> {
        &self.fanout.acks
    }

    /// Returns the chain points. The owner keeps them across restarts.
    pub fn chain_points(&self) -> Vec<(Position, Hash)> {
        self.fanout.chain_points()
    }

    /// Takes back the chain points from before a restart.
    pub fn restore_chain_points(&self, chain_points: impl IntoIterator<Item = (Position, Hash)>) {
        self.fanout.restore_chain_points(chain_points);
    }

    /// Returns the number of open streams.
    pub fn subscribers(&self) -> usize {
        self.fanout.subscribers()
    }

    pub(crate) fn state(&self) -> State {
        self.applied.lock().state.clone()
    }
}
