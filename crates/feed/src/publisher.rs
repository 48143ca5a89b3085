//! The state that a control node offers to all its streams: recent change sets, signed statements, checkpoints and snapshots.
//!
//! Consensus calls [`Publisher::applied`] and [`Publisher::ticked`]. Both only move pointers and wake the streams. The first stream that
//! needs a signature makes it, and the others reuse it. So a node without edges signs nothing, and a node with a thousand edges signs once.
//! Encoded messages are shared in the same way.
//!
//! **Invariants**
//! 1. This node has applied everything that it signs, and the chain hash and state root of a signed statement belong to one state.
//! 2. This node signs a checkpoint only for a tick that it has applied, and only if its own clock agrees with the tick to a second.
//! 3. `applied` and `ticked` never wait for an edge. They take one short lock, and never the lock for signing.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use seams::Clock;
use state::{BatchStatement, ChangeSet, CheckpointStatement, Keyspace, Propagated, RevocationStatement, State};
use types::{ClusterId, Hash, NodeId, Position, UnixMillis};
use wire::internal as proto;

use crate::{
    Acks, Cut, Offload, SigningKey,
    changes::Changing,
    messages::CHAIN,
    snapshot::PartialSnapshot,
    window::{After, SigningPoint, Tail, Window, WindowLimits},
};

#[derive(Clone, Debug)]
pub struct PublisherOptions {
    pub cluster: ClusterId,
    /// This control node. The signer set lists its key under this id.
    pub node: NodeId,
    pub window: WindowLimits,
    /// A batch has about this many bytes. It is larger only if a single applied run is.
    pub batch_bytes_max: usize,
    /// A chunk of a snapshot has about this many bytes of records.
    pub chunk_bytes: usize,
    /// The most snapshots that are kept for streams that receive or resume them.
    pub cuts_max: usize,
    /// The most streams at once.
    pub subscribers_max: usize,
}

impl PublisherOptions {
    pub fn new(cluster: ClusterId, node: NodeId) -> Self {
        Self {
            cluster,
            node,
            window: WindowLimits::default(),
            batch_bytes_max: 1 << 20,
            chunk_bytes: 256 << 10,
            cuts_max: 4,
            subscribers_max: 10_000,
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

    /// Returns true if an epoch has come and gone since `node` got the epochs in `holds`. Its envelopes are destroyed, so the node could
    /// not open the states in between, and must skip them.
    fn has_missed_epoch(&self, _state: &State, _node: NodeId, _holds: &[proto::KeyEpoch]) -> Result<bool, state::RecordError> {
        Ok(false)
    }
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
    pub(crate) options: PublisherOptions,
    pub(crate) parts: PublisherParts,
    key: SigningKey,
    inner: Mutex<Inner>,
    /// This lock is held while signing. A stream that needs the same signature waits 21 us instead of making it again.
    signed: Mutex<SignedCache>,
    /// This lock is held while a snapshot is planned, so that streams that wait for it can share the snapshot. Take it before `inner`,
    /// never while holding `inner`.
    cuts: Mutex<VecDeque<(Duration, Arc<Cut>)>>,
    /// Streams that need a snapshot take turns here before they call [`Publisher::cut_snapshot`]. If they waited there, hundreds of them
    /// could take all threads that may block.
    pub(crate) planning: Arc<tokio::sync::Mutex<()>>,
    streams: AtomicUsize,
    /// Wakes the streams when they have something to do. The number rises when they must also look for new key envelopes: at each change
    /// of key epochs, and at each tick, because a new envelope alone wakes nobody.
    pub(crate) wake: Changing<u64>,
    /// Changes with the node registry and the settings. Every stream then checks if its node is revoked, even while it waits for a send.
    pub(crate) registry: Changing<()>,
}

struct Inner {
    window: Window,
    state: State,
    /// This is true if the signer set in force has this node's key, and the node is not revoked.
    may_sign: bool,
    /// The last ticks, newest at the end, at most [`KEPT`]. A subscriber that is always a little behind gets the checkpoint of an older
    /// one.
    ticks: VecDeque<(SigningPoint, UnixMillis)>,
    /// Since this time on the monotonic clock, ticks have been too far from this node's clock.
    unsigned_since: Option<Duration>,
}

/// Signed statements and messages that streams can reuse, newest at the end, at most [`KEPT`] of each kind.
#[derive(Default)]
struct SignedCache {
    statements: VecDeque<(SigningPoint, Bytes)>,
    batches: VecDeque<(Run, Arc<[proto::Batch]>)>,
    checkpoints: VecDeque<(UnixMillis, proto::Checkpoint)>,
}

/// The position before the first change set of a run, and the position of the last.
type Run = (Position, Position);

/// The publisher keeps this many signatures and messages of each kind. Streams that are up to date need the newest ones, and those that
/// catch up need older ones.
const KEPT: usize = 32;

/// A snapshot is kept for this long. Until then a stream can resume it, or get a second one with only the changes since. It is not kept
/// longer, because it holds replaced records in memory.
const CUT_KEPT: Duration = Duration::from_secs(600);

/// This node cannot sign: its key is not in the signer set in force, or the node is revoked.
#[derive(Debug, thiserror::Error)]
#[error("this control node may not sign changes yet, or it was revoked: use another control node")]
pub(crate) struct NoSigner;

/// This node signs no checkpoint for a tick that is further than this from its own clock.
const SKEW_MAX: Duration = Duration::from_secs(1);

/// A node that starts or joins replays old ticks, which is no fault. It is done within this time.
const REPLAY_MAX: Duration = Duration::from_secs(10);

/// Shows counters that alarms watch before their first event. Prometheus sees an increase only if it knows the number from before.
fn register_counters() {
    metrics::counter!("cinnabar_feed_checkpoints_unsigned_total").increment(0);
    metrics::counter!("cinnabar_feed_duplicate_streams_total").increment(0);
    metrics::counter!("cinnabar_feed_forks_total").increment(0);
    metrics::counter!("cinnabar_feed_generations_refused_total").increment(0);
    metrics::counter!("cinnabar_feed_went_back_total").increment(0);
}

impl Publisher {
    pub fn new(options: PublisherOptions, key: SigningKey, parts: PublisherParts, state: &State) -> Arc<Self> {
        let tip = signing_point(state.propagated());
        let may_sign = is_signer(&options, &key, state.propagated());
        let mut window = Window::new(options.window, tip);
        window.restore_chain_points(generation_chain_point(state.propagated()));
        let inner = Inner { window, state: state.clone(), may_sign, ticks: VecDeque::new(), unsigned_since: None };
        register_counters();
        Arc::new(Self {
            options,
            parts,
            key,
            inner: Mutex::new(inner),
            signed: Mutex::default(),
            cuts: Mutex::default(),
            planning: Arc::default(),
            streams: AtomicUsize::new(0),
            wake: Changing::new(0),
            registry: Changing::new(()),
        })
    }

    /// Starts anew at `state`, because a snapshot from the leader has replaced the whole state.
    pub fn replaced(&self, state: &State) {
        let mut inner = self.lock();
        // This keeps the chain points. A subscriber with another history must still be noticed after a replacement.
        inner.window.push(&[], signing_point(state.propagated()), true);
        inner.window.restore_chain_points(generation_chain_point(state.propagated()));
        inner.may_sign = is_signer(&self.options, &self.key, state.propagated());
        inner.state = state.clone();
        inner.ticks.clear();
        drop(inner);
        self.registry.change(|()| ());
        self.wake.change(|round| *round += 1);
    }

    /// Takes change sets that were applied. `state` is the state after the last of them. Never waits for a stream.
    pub fn applied(&self, sets: &[Arc<ChangeSet>], state: &State) {
        if sets.is_empty() {
            // Only records for control nodes changed, such as key envelopes. Streams find new envelopes at the next tick.
            self.lock().state = state.clone();
            return;
        }
        let touches = |keyspaces: &[Keyspace]| {
            let mut changes = sets.iter().flat_map(|set| &set.changes);
            changes.any(|change| change.key.as_bytes().first().is_some_and(|first| keyspaces.iter().any(|k| k.number() == *first)))
        };
        let keys = touches(&[Keyspace::KekEpoch]);
        let nodes = touches(&[Keyspace::Node, Keyspace::Settings]);
        let signers = touches(&[Keyspace::Settings, Keyspace::SignerSet, Keyspace::Node]);
        let mut inner = self.lock();
        inner.state = state.clone();
        if signers {
            inner.may_sign = is_signer(&self.options, &self.key, state.propagated());
        }
        let may_sign = inner.may_sign;
        inner.window.push(sets, signing_point(state.propagated()), may_sign);
        metrics::gauge!("cinnabar_feed_window_bytes").set(inner.window.bytes() as f64);
        drop(inner);
        if nodes {
            self.registry.change(|()| ());
        }
        self.wake.change(|round| *round += u64::from(keys));
    }

    /// Takes a tick that was applied. `state` is the state after it. If this node's clock differs from `time` by more than a second, no
    /// checkpoint is signed for the tick. Then this node is replaying an old log, or one of the clocks is wrong.
    pub fn ticked(&self, state: &State, time: UnixMillis) {
        let wall = self.parts.clock.wall();
        let skew = wall.since(time).max(time.since(wall));
        if skew > SKEW_MAX {
            metrics::counter!("cinnabar_feed_checkpoints_unsigned_total").increment(1);
            let now = self.parts.clock.monotonic();
            let since = *self.lock().unsigned_since.get_or_insert(now);
            if now.saturating_sub(since) >= REPLAY_MAX {
                tracing::warn!(
                    skew_ms = skew.as_millis() as u64,
                    "a tick is too far from this node's clock, so no checkpoint is signed for it: look at CLOCK in `cinnabar cluster status`"
                );
            }
            return;
        }
        let point = signing_point(state.propagated());
        let mut inner = self.lock();
        inner.state = state.clone();
        inner.unsigned_since = None;
        if inner.ticks.back().is_none_or(|(_, before)| *before < time) {
            push_bounded(&mut inner.ticks, (point, time));
        }
        drop(inner);
        // If the lock is taken, somebody is planning a snapshot and has dropped the old ones already.
        if let Some(mut cuts) = self.cuts.try_lock() {
            self.drop_old_cuts(&mut cuts);
        }
        self.wake.change(|round| *round += 1);
    }

    /// Returns the newest position that this node has applied.
    pub fn head(&self) -> Position {
        self.lock().window.tip().position
    }

    /// Signs a statement that is not part of the feed. Returns none if `state` does not list this node as a signer.
    pub fn sign<T: state::Statement>(&self, statement: T, state: &State) -> Option<state::Signed<T>> {
        let set = crate::sign::set_in_force(state.propagated());
        is_signer(&self.options, &self.key, state.propagated()).then(|| self.key.sign(statement, self.options.node, set))
    }

    /// Returns a refusal that proves to `node` that it was revoked. It contains the signed revocation, and the signer sets by which the
    /// node can check the signature. If this node may not sign, the refusal proves nothing.
    pub(crate) fn prove_revocation(&self, node: NodeId) -> proto::Refused {
        let state = self.state();
        let Some(signed) = self.sign(RevocationStatement { cluster: self.options.cluster, node }, &state) else {
            return proto::Refused::default();
        };
        let first = state.first_signer_set().ok().flatten().map_or(signed.signer_set, |set| set.version);
        let sets = (first..=signed.signer_set).filter_map(|version| state.signer_set_by_version(version).ok().flatten());
        proto::Refused {
            revocation_encoded: signed.encode(),
            signer_sets_encoded: sets.map(|set| set.encode()).collect(),
            ..Default::default()
        }
    }

    /// Signs the signer set that will follow the one in force.
    pub fn sign_signer_set(&self, next: &state::record::SignerSetRecord) -> state::record::SetSignature {
        crate::sign_signer_set(&self.key, self.options.node, self.options.cluster, next)
    }

    pub fn acks(&self) -> &Arc<Acks> {
        &self.parts.acks
    }

    /// Returns the chain points. The owner keeps them across restarts.
    pub fn chain_points(&self) -> Vec<(Position, Hash)> {
        self.lock().window.chain_points().collect()
    }

    /// Takes back the chain points from before a restart.
    pub fn restore_chain_points(&self, chain_points: impl IntoIterator<Item = (Position, Hash)>) {
        self.lock().window.restore_chain_points(chain_points);
    }

    /// Returns the number of open streams.
    pub fn subscribers(&self) -> usize {
        self.streams.load(Ordering::Relaxed)
    }

    pub(crate) fn state(&self) -> State {
        self.lock().state.clone()
    }

    /// Takes a place for one more stream, or returns none if all are taken.
    pub(crate) fn take_permit(self: &Arc<Self>) -> Option<StreamPermit> {
        let room = |open: usize| (open < self.options.subscribers_max).then_some(open + 1);
        self.streams.fetch_update(Ordering::Relaxed, Ordering::Relaxed, room).ok()?;
        metrics::gauge!("cinnabar_feed_subscribers").set(self.subscribers() as f64);
        Some(StreamPermit(self.clone()))
    }

    /// Tells what follows for a subscriber that stands at `position` and has `hash` as its chain hash there.
    pub(crate) fn find_next(&self, position: Position, hash: Hash) -> Result<After, NoSigner> {
        let inner = self.lock();
        match inner.window.after(position, hash, self.options.batch_bytes_max) {
            After::Tail(_) | After::Current | After::Behind if !inner.may_sign => Err(NoSigner),
            after => Ok(after),
        }
    }

    /// Tells if this node has another hash than `hash` for a position.
    pub(crate) fn contradicts(&self, position: Position, hash: Hash) -> bool {
        matches!(self.lock().window.after(position, hash, 0), After::Fork)
    }

    /// Fails if this node cannot sign what it would serve.
    pub(crate) fn check_signer(&self) -> Result<(), NoSigner> {
        if self.lock().may_sign { Ok(()) } else { Err(NoSigner) }
    }

    /// Tells if this node has applied a current tick since it started or since its state was replaced. Only then does it surely know the
    /// generation that its cluster is in.
    pub(crate) fn is_current(&self) -> bool {
        !self.lock().ticks.is_empty()
    }

    /// Returns the newest chain points up to a position, for an edge that gets there by a snapshot.
    pub(crate) fn chain_points_until(&self, position: Position) -> Vec<(Position, Hash)> {
        self.lock().window.chain_points_until(position)
    }

    /// Returns the newest checkpoint that is later than `after` and does not go beyond `position`.
    pub(crate) fn sign_checkpoint(&self, position: Position, after: UnixMillis) -> Option<(UnixMillis, proto::Checkpoint)> {
        let inner = self.lock();
        // After a change of the signer set, wait for the next tick: edges refuse a signature under the old set.
        let in_force = inner.window.tip().signer_set;
        let is_usable = |point: &SigningPoint| point.position <= position && point.signer_set == in_force;
        let newer = inner.ticks.iter().rev().take_while(|(_, time)| inner.may_sign && *time > after);
        let (point, time) = newer.copied().find(|(point, _)| is_usable(point))?;
        drop(inner);
        let checkpoint = get_or_make(&mut self.lock_cache().checkpoints, time, || {
            let BatchStatement { cluster, chain, position, chain_hash, state_root } = self.statement(point);
            let statement = CheckpointStatement { cluster, chain, position, chain_hash, state_root, time };
            metrics::counter!("cinnabar_feed_checkpoints_signed_total").increment(1);
            proto::Checkpoint { checkpoint_encoded: self.key.sign(statement, self.options.node, point.signer_set).encode() }
        });
        Some((time, checkpoint))
    }

    /// Returns a snapshot to send. It takes the one to be resumed if that is still kept, else one whose position the window still reaches,
    /// else it makes a new one. `base` is the state that the subscriber holds. If a snapshot of that state is kept, the new one has only
    /// the differences. This call reads the whole state, so it blocks.
    pub(crate) fn cut_snapshot(&self, resume: Option<PartialSnapshot>, base: Option<(Position, Hash)>) -> Result<Arc<Cut>, NoSigner> {
        let mut cuts = self.cuts.lock();
        self.drop_old_cuts(&mut cuts);
        let inner = self.lock();
        if !inner.may_sign {
            return Err(NoSigner);
        }
        let state = inner.state.propagated().clone();
        // After an older snapshot, the subscriber would at once need another one.
        let reached = |cut: &Arc<Cut>| inner.window.reaches(cut.position(), cut.chain_hash());
        let reached: Vec<Position> = cuts.iter().map(|(_, cut)| cut).filter(|cut| reached(cut)).map(|cut| cut.position()).collect();
        drop(inner);
        let mut kept = cuts.iter().rev().map(|(_, cut)| cut);
        if let Some(cut) = kept.clone().find(|cut| resume.is_some_and(|begun| cut.continues(&begun))) {
            return Ok(cut.clone());
        }
        let base = base.and_then(|held| kept.clone().find(|cut| held == (cut.position(), cut.chain_hash())).cloned());
        let at = base.as_ref().map(|base| base.position());
        if let Some(cut) = kept.find(|cut| cut.base() == at && reached.contains(&cut.position())) {
            return Ok(cut.clone());
        }
        let signed = self.sign_statement(&mut self.lock_cache().statements, signing_point(&state));
        let cut = Arc::new(Cut::new(state, signed, base.as_ref().map(|base| (base.position(), base.state())), self.options.chunk_bytes));
        metrics::counter!("cinnabar_feed_snapshots_cut_total").increment(1);
        if cuts.len() >= self.options.cuts_max.max(1) {
            cuts.pop_front();
        }
        cuts.push_back((self.parts.clock.monotonic(), cut.clone()));
        Ok(cut)
    }

    fn drop_old_cuts(&self, cuts: &mut VecDeque<(Duration, Arc<Cut>)>) {
        let now = self.parts.clock.monotonic();
        cuts.retain(|(made, _)| now.saturating_sub(*made) <= CUT_KEPT);
    }

    /// Returns the messages for a run of change sets, each with about [`PublisherOptions::batch_bytes_max`] bytes. The last one has the
    /// signed statement. All streams share them.
    pub(crate) fn signed_batches(&self, from: Position, tail: Tail) -> Arc<[proto::Batch]> {
        let signed = &mut *self.lock_cache();
        get_or_make(&mut signed.batches, (from, tail.end.position), || {
            let (mut batches, mut batch, mut bytes) = (Vec::new(), proto::Batch::default(), 0);
            for set in tail.sets {
                if bytes > 0 && bytes + set.len() > self.options.batch_bytes_max {
                    batches.push(std::mem::take(&mut batch));
                    bytes = 0;
                }
                bytes += set.len();
                batch.change_sets_encoded.push(set);
            }
            batch.seal_encoded = self.sign_statement(&mut signed.statements, tail.end);
            batches.push(batch);
            batches.into()
        })
    }

    fn sign_statement(&self, statements: &mut VecDeque<(SigningPoint, Bytes)>, point: SigningPoint) -> Bytes {
        get_or_make(statements, point, || {
            metrics::counter!("cinnabar_feed_seals_signed_total").increment(1);
            self.key.sign(self.statement(point), self.options.node, point.signer_set).encode()
        })
    }

    fn statement(&self, point: SigningPoint) -> BatchStatement {
        BatchStatement {
            cluster: self.options.cluster,
            chain: CHAIN,
            position: point.position,
            chain_hash: point.chain_hash,
            state_root: point.state_root,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    fn lock_cache(&self) -> MutexGuard<'_, SignedCache> {
        self.signed.lock()
    }
}

/// Permits one open stream. Dropping it makes room for another.
pub(crate) struct StreamPermit(Arc<Publisher>);

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Ordering::Relaxed);
        metrics::gauge!("cinnabar_feed_subscribers").set(self.0.subscribers() as f64);
    }
}

fn signing_point(state: &Propagated) -> SigningPoint {
    SigningPoint {
        position: state.position(),
        chain_hash: state.chain_hash(),
        state_root: state.state_root(),
        signer_set: crate::sign::set_in_force(state),
    }
}

/// Returns the beginning of the state's generation as a chain point. Two control planes that were recovered from the same archive differ in
/// this chain point.
fn generation_chain_point(state: &Propagated) -> Option<(Position, Hash)> {
    let signed = crate::sign::read_generation_start(state, state.generation()).ok().flatten()?;
    Some((signed.statement.begins, signed.statement.chain_hash))
}

fn is_signer(options: &PublisherOptions, key: &SigningKey, state: &Propagated) -> bool {
    crate::sign::may_sign(state, options.node, &key.public())
}

fn push_bounded<T>(kept: &mut VecDeque<T>, new: T) {
    if kept.len() >= KEPT {
        kept.pop_front();
    }
    kept.push_back(new);
}

fn get_or_make<K: PartialEq, V: Clone>(cache: &mut VecDeque<(K, V)>, key: K, make: impl FnOnce() -> V) -> V {
    if let Some((_, value)) = cache.iter().rev().find(|(cached, _)| *cached == key) {
        return value.clone();
    }
    let value = make();
    push_bounded(cache, (key, value.clone()));
    value
}
