//! The source of the feed on a control node. It receives what consensus has applied, and releases it to the streams.
//!
//! When the node is idle, a change is released immediately. Under load, changes are batched for up to 5 ms, because
//! each batch costs a signature here, and a message, a verification and a sync on every edge. Node and key changes
//! never wait. A node without subscribers skips the state root, which is expensive to compute for a large state.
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
    fanout::{Fanout, SignatureSource, Touched},
    skew::{SKEW_MAX, SkippedTicks},
    window::WindowLimits,
};

/// The limits for the streams of a control node or a relay.
#[derive(Clone, Debug)]
pub struct PublisherOptions {
    pub cluster: ClusterId,
    /// This node's id. The signer set lists a control node's key under its id.
    pub node: NodeId,
    pub window: WindowLimits,
    /// The approximate size of a message with change sets. It is exceeded only by a single larger change set.
    pub batch_bytes_max: usize,
    /// Under load, a control node waits at most this long between two batches.
    pub pause_max: Duration,
    /// A chunk of a snapshot has about this many bytes of records.
    pub chunk_bytes: usize,
    /// The maximum number of snapshots cached for streams that receive or resume them.
    pub cuts_max: usize,
    /// How many streams can send a snapshot concurrently. Further streams wait in a queue.
    pub turns_max: usize,
    /// The maximum number of open streams.
    pub subscribers_max: usize,
    /// If set, a node without subscribers computes the root of a small state only at ticks, instead of after each
    /// change. An edge that connects later then catches up in fewer, longer batches.
    pub signs_at_ticks_only: bool,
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
            signs_at_ticks_only: false,
        }
    }
}

/// Supplies key envelopes for a node, when it subscribes and whenever they change. This crate cannot open them.
pub trait Handover: Send + Sync + 'static {
    /// Returns the envelopes for `node` in `state`. It must not block.
    ///
    /// # Errors
    /// A record cannot be read. The stream is then closed, because the subscriber would otherwise stay locked without
    /// an explanation.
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
    signers: Arc<Signers>,
    /// Take this lock before those of the fanout.
    applied: Mutex<Applied>,
    /// Wakes one stream to release the pending changes after the batching delay. So there is one timer, however many
    /// streams there are.
    pacer: Notify,
}

struct Applied {
    state: State,
    /// The change sets that this node has applied but not yet passed to the streams.
    pending: Vec<Arc<ChangeSet>>,
    /// The monotonic time at which change sets were last passed to the streams.
    released_at: Option<Duration>,
    /// Whether the newest state was passed to the fanout without computing its state root.
    lacks_state_root: bool,
    tick: Option<PendingTick>,
    skipped_ticks: Option<SkippedTicks>,
}

/// The last tick, until it is passed to the fanout.
struct PendingTick {
    state: Propagated,
    time: UnixMillis,
}

/// The batching delay grows by this much per stream. With few streams, a batch is too cheap to be worth a long wait.
const DELAY_PER_STREAM: Duration = Duration::from_micros(500);

/// Below this many records, the state root is cheap enough to compute even without subscribers.
const SMALL_STATE_RECORDS: usize = 10_000;

/// Exports the counters used by alerts as zero. Prometheus detects an increase only if it has an earlier sample.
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
        let signers = Arc::new(Signers::new(key));
        let fanout = Fanout::new(options, Some(signers.clone()), clock, offload, acks);
        let applied = Applied {
            state: state.clone(),
            pending: Vec::new(),
            released_at: None,
            lacks_state_root: false,
            tick: None,
            skipped_ticks: None,
        };

        let publisher =
            Arc::new(Self { fanout, handover, signers, applied: Mutex::new(applied), pacer: Notify::new() });
        publisher.replaced(state);
        publisher
    }

    /// Resets the publisher to `state`. Called after a Raft snapshot from the leader has replaced this node's state.
    pub fn replaced(&self, state: &State) {
        let mut applied = self.applied.lock();
        applied.state = state.clone();
        applied.tick = None;
        applied.lacks_state_root = false;
        applied.pending.clear();

        self.fanout.replace(state.propagated(), SignatureSource::Own);
    }

    /// Called with applied change sets, and the state after the last of them. Never waits for a stream.
    pub fn applied(&self, sets: &[Arc<ChangeSet>], state: &State) {
        let mut applied = self.applied.lock();
        applied.state = state.clone();
        if sets.is_empty() {
            // Nothing that edges replicate has changed, so wake no stream. A stream that waits for a key envelope
            // retries at the next tick.
            return;
        }

        let is_first = applied.pending.is_empty();
        applied.pending.extend_from_slice(sets);

        // Send changes to nodes, signers or key epochs without the batching delay. Streams send key envelopes and
        // revocations from the newest state, so the matching change sets should not lag behind them.
        let touched = Touched::by(sets);
        if touched.has_registry() || touched.has_epochs() || self.remaining_delay(&applied).is_zero() {
            self.release(&mut applied);
        } else if is_first {
            self.pacer.notify_one();
        }
    }

    /// Called with an applied tick, and the state after it. No checkpoint is signed if this node's clock differs from
    /// `time` by more than a second: the node is then replaying an old log, or one of the clocks is wrong.
    pub fn ticked(&self, state: &State, time: UnixMillis) {
        let wall = self.fanout.clock.wall();
        let lag = wall.since(time);
        let skew = lag.max(time.since(wall));

        let mut applied = self.applied.lock();
        if skew > SKEW_MAX {
            self.report_skipped_checkpoint(&mut applied, skew, lag);
            return;
        }

        applied.state = state.clone();
        applied.tick = Some(PendingTick { state: state.propagated().clone(), time });
        applied.skipped_ticks = None;

        self.release(&mut applied);
        self.fanout.drop_old(time);
    }

    fn report_skipped_checkpoint(&self, applied: &mut Applied, skew: Duration, lag: Duration) {
        metrics::counter!("cinnabar_feed_checkpoints_unsigned_total").increment(1);

        let now = self.fanout.clock.monotonic();
        let skipped = applied.skipped_ticks.get_or_insert(SkippedTicks::new(now, lag));
        if skipped.record_tick(now, lag) {
            tracing::warn!(
                skew_ms = skew.as_millis() as u64,
                "skipped a checkpoint because its timestamp is too far from this node's clock: run `cinnabar doctor`"
            );
        }
    }

    /// Passes the pending change sets and tick to the fanout.
    fn release(&self, applied: &mut Applied) {
        // Compute the state root only if a stream needs it, or if it is cheap.
        let state = applied.state.propagated();
        let is_due = applied.tick.is_some() || !self.fanout.options.signs_at_ticks_only;
        let needs_root = self.subscribers() > 0 || (is_due && state.len() < SMALL_STATE_RECORDS);

        if !applied.pending.is_empty() || (applied.lacks_state_root && needs_root) {
            let signing = if needs_root { SignatureSource::Own } else { SignatureSource::Skipped };
            self.fanout.advance(&applied.pending, state, signing, &Touched::by(&applied.pending));
            applied.pending.clear();
            applied.released_at = Some(self.fanout.clock.monotonic());
            applied.lacks_state_root = !needs_root;
        }

        // A checkpoint includes the state root, so the tick stays pending until the root is computed.
        if needs_root && let Some(tick) = applied.tick.take() {
            self.fanout.add_own_tick(&tick.state, tick.time);
        }
    }

    pub(crate) fn release_now(&self) {
        self.release(&mut self.applied.lock());
    }

    fn remaining_delay(&self, applied: &Applied) -> Duration {
        let streams = u32::try_from(self.subscribers()).unwrap_or(u32::MAX);
        let delay = DELAY_PER_STREAM.saturating_mul(streams).min(self.fanout.options.pause_max);
        match applied.released_at {
            Some(released_at) => (released_at + delay).saturating_sub(self.fanout.clock.monotonic()),
            None => Duration::ZERO,
        }
    }

    /// Releases pending changes after the batching delay. Every stream runs this, and one of them is woken each time.
    pub(crate) async fn pace(&self) -> Infallible {
        /// Releases the changes even if the stream closes during the delay.
        struct Release<'a>(&'a Publisher);
        impl Drop for Release<'_> {
            fn drop(&mut self) {
                self.0.release_now();
            }
        }

        loop {
            self.pacer.notified().await;
            let _release = Release(self);
            let remaining = self.remaining_delay(&self.applied.lock());
            self.fanout.clock.sleep(remaining).await;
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
        self.signers.select(state.propagated(), node).map(|key| key.sign(statement, node, set))
    }

    /// Returns a rejection that proves to `node` that it was revoked. It contains the signed revocation, and the signer
    /// sets needed to verify it. If this control node is not a signer, the rejection is unsigned.
    pub(crate) fn prove_revocation(&self, node: NodeId) -> proto::Refused {
        let statement = RevocationStatement { cluster: self.fanout.options.cluster, node };
        let proof = self.prove(statement, &self.state()).unwrap_or_default();
        proto::Refused {
            revocation_encoded: proof.statement_encoded,
            signer_sets_encoded: proof.signer_sets_encoded,
            ..Default::default()
        }
    }

    /// Like [`Publisher::sign`], and adds what a node with an old replica needs to verify the signature.
    pub fn prove<T: state::Statement>(&self, statement: T, state: &State) -> Option<proto::SignerProof> {
        let signed = self.sign(statement, state)?;
        let first = state.first_signer_set().ok().flatten().map_or(signed.signer_set, |set| set.version);
        let sets =
            (first..=signed.signer_set).filter_map(|version| state.signer_set_by_version(version).ok().flatten());
        let generation = state.generation_record(state.generation()).ok().flatten();

        Some(proto::SignerProof {
            statement_encoded: signed.encode(),
            signer_sets_encoded: sets.map(|set| set.encode()).collect(),
            generation_encoded: generation.map(|record| record.signed.into()).unwrap_or_default(),
            links_encoded: crate::encode_links(state),
        })
    }

    /// Signs `next`, the successor of the current signer set in `state`. Returns `None` if the current set does not
    /// list this node.
    pub fn sign_signer_set(
        &self,
        state: &State,
        next: &state::record::SignerSetRecord,
    ) -> Option<state::record::SetSignature> {
        let PublisherOptions { node, cluster, .. } = self.fanout.options;
        Some(crate::sign_signer_set(&*self.signers.select(state.propagated(), node)?, node, cluster, next))
    }

    pub fn signers(&self) -> &Arc<Signers> {
        &self.signers
    }

    /// Returns the envelopes that are sealed for a node.
    pub(crate) fn find_envelopes(&self, node: NodeId) -> Result<Vec<proto::Envelope>, state::RecordError> {
        self.handover.envelopes(&self.state(), node)
    }

    /// Returns the keys that a relay must forward to a node below it. Returns `None` for control nodes, which never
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

    /// Returns the old positions and chain hashes that are used to detect forks. The caller stores them across
    /// restarts.
    pub fn chain_points(&self) -> Vec<(Position, Hash)> {
        self.fanout.chain_points()
    }

    /// Restores the chain points from before a restart.
    pub fn restore_chain_points(&self, chain_points: impl IntoIterator<Item = (Position, Hash)>) {
        self.fanout.restore_chain_points(chain_points);
    }

    /// Whether this node knows a different chain hash at `position`.
    pub fn contradicts(&self, position: Position, hash: Hash) -> bool {
        self.release_now();
        self.fanout.contradicts(position, hash)
    }

    /// Remembers every chain hash up to the next chain point. Call it once the log is replayed: if the node has started
    /// from an old disk image, a fork begins here.
    pub fn watch_for_fork(&self) {
        self.fanout.watch_for_fork();
    }

    /// Returns the number of open streams.
    pub fn subscribers(&self) -> usize {
        self.fanout.subscribers()
    }

    pub(crate) fn state(&self) -> State {
        self.applied.lock().state.clone()
    }
}
