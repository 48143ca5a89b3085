//! Distributes the chain to all subscriber streams. Control nodes and relays both use it.
//!
//! A fanout holds the newest state, a window of recent change sets, the last checkpoints, and a few snapshots. On a
//! control node it also holds the signing keys. The first stream that needs a signature computes it, and the others
//! reuse it. So a node without edges signs nothing, and a node with a thousand edges signs once. On a relay, the
//! signatures arrive with the data. In both cases, streams share the encoded messages.
//!
//! **Invariants**
//! 1. The window always ends at the position of the newest state.
//! 2. A stream sees a change to nodes or keys no later than the change set that caused it: one lock covers both.
//! 3. The owner never waits for a stream. It takes one short lock, and never waits for the signing lock.

mod cuts;
mod events;
mod queue;

use std::{
    collections::VecDeque,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use seams::Clock;
use state::{BatchStatement, ChangeSet, CheckpointStatement, Propagated, Signed};
use types::{Hash, NodeId, Position, UnixMillis};
use wire::internal::{self as proto, subscribe_down::Message};

use self::{cuts::Cuts, events::EventLog, queue::Queue};
pub(crate) use self::{
    events::{EventCounters, Touched},
    queue::Ticket,
};
use crate::{
    Acks, Frame, Offload, PublisherOptions, Signers,
    changes::Changing,
    messages::{CHAIN, ChainPoint},
    sign::{is_revoked, read_generation_start, set_in_force},
    window::{After, SigningPoint, Tail, Window},
};

/// How many signatures and messages of each kind are cached. Up-to-date streams need the newest, and streams that are
/// catching up need older ones.
const CACHE_ENTRIES_MAX: usize = 32;

/// An edge without a replica receives the whole history as change sets if the history is at most this large. Otherwise
/// it receives a snapshot. A short history is cheaper than a snapshot, which begins with 128 KiB of hashes.
const REPLAYED_BYTES_MAX: usize = 256 << 10;

pub(crate) struct Fanout {
    pub(crate) options: PublisherOptions,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) offload: Arc<dyn Offload>,
    pub(crate) acks: Arc<Acks>,
    /// This control node's signing keys. `None` on a relay.
    signers: Option<Arc<Signers>>,
    inner: Mutex<Inner>,
    /// The cache of signatures. The lock is held while signing, so a stream that needs the same signature waits 21 us
    /// instead of computing it again.
    signed: Mutex<SignedCache>,
    cuts: Cuts,
    /// Streams wait here for their turn to send a snapshot.
    pub(crate) queue: Queue,
    streams: AtomicUsize,
    catching_up: AtomicUsize,
    /// Wakes the streams when they have something to do.
    pub(crate) wake: Changing<()>,
    /// Signals a change to the node registry or the settings. Every stream then checks if its node is revoked, even
    /// while it waits for a send.
    pub(crate) registry: Changing<()>,
}

struct Inner {
    window: Window,
    state: Propagated,
    /// The signed statement for `state` that a relay has received.
    signature: Option<Bytes>,
    /// Whether subscribers would accept the signatures that this node can send.
    may_serve: bool,
    /// The most recent heartbeats, oldest first. Older ones are kept so that a slightly lagging subscriber can still
    /// get a checkpoint for its position. Each has a sequence number, because a reset of the cluster's time can make
    /// timestamps go backwards.
    ticks: VecDeque<(u64, Arc<Tick>)>,
    events: EventLog,
    /// The position at which the key epochs last changed.
    epochs_changed: Position,
}

/// A heartbeat of the control plane, from which a checkpoint is made.
struct Tick {
    point: SigningPoint,
    time: UnixMillis,
    signer: NodeId,
    checkpoint: OnceLock<Frame>,
}

/// Signed statements and messages that streams can reuse, newest at the end.
#[derive(Default)]
struct SignedCache {
    statements: VecDeque<(SigningPoint, Bytes)>,
    batches: VecDeque<(BatchRange, Arc<[Frame]>)>,
}

#[derive(PartialEq)]
struct BatchRange {
    /// The position before the first change set.
    after: Position,
    last: Position,
}

/// Where the signature for the tip of the chain comes from.
pub(crate) enum SignatureSource {
    /// This node signs when a stream needs it.
    Own,
    /// The newest change set is not signed. It is sent only in a batch with a later, signed change set, so its state
    /// root need not be computed.
    Skipped,
    Received(Bytes),
}

/// What a stream should send to its subscriber next.
pub(crate) struct Next {
    pub(crate) after: After,
    /// The counts of key, tick and relay path events. The stream must handle new events before it sends `after`.
    pub(crate) counters: EventCounters,
    pub(crate) head: Position,
}

/// This node has nothing that subscribers would accept.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CannotServe {
    #[error("this control node may not sign changes yet, or it was revoked: use another control node")]
    NoSigner,
    #[error("this relay has not synced yet, or it was revoked: use another upstream")]
    NotSynced,
    #[error("this relay cannot prepare a snapshot: {0}")]
    Disk(std::io::Error),
}

impl Fanout {
    /// Creates a fanout that serves nothing until [`Fanout::replace`] gives it a state.
    pub(crate) fn new(
        options: PublisherOptions,
        signers: Option<Arc<Signers>>,
        clock: Arc<dyn Clock>,
        offload: Arc<dyn Offload>,
        acks: Arc<Acks>,
    ) -> Arc<Self> {
        let state = Propagated::empty();
        let window = Window::new(options.window, signing_point(&state, &SignatureSource::Skipped));
        let inner = Inner {
            window,
            state,
            signature: None,
            may_serve: false,
            ticks: VecDeque::new(),
            events: EventLog::default(),
            epochs_changed: Position::default(),
        };

        Arc::new(Self {
            queue: Queue::new(options.turns_max),
            options,
            clock,
            offload,
            acks,
            signers,
            inner: Mutex::new(inner),
            signed: Mutex::default(),
            cuts: Cuts::default(),
            streams: AtomicUsize::new(0),
            catching_up: AtomicUsize::new(0),
            wake: Changing::new(()),
            registry: Changing::new(()),
        })
    }

    /// Replaces the whole state, for example after a snapshot, when the change sets that lead to `state` are not
    /// available.
    pub(crate) fn replace(&self, state: &Propagated, signing: SignatureSource) {
        self.lock().ticks.clear();

        // The window keeps its old chain hashes, so that a subscriber on a fork is still detected.
        self.advance(&[], state, signing, &Touched::everything());
        self.restore_chain_points(generation_chain_point(state));
    }

    /// Appends the change sets that lead to `state`, and wakes the streams.
    pub(crate) fn advance(
        &self,
        sets: &[Arc<ChangeSet>],
        state: &Propagated,
        signing: SignatureSource,
        touched: &Touched,
    ) {
        let point = signing_point(state, &signing);
        let is_signed = !matches!(signing, SignatureSource::Skipped);
        let may_serve = touched.has_registry().then(|| self.may_serve_state(state, is_signed));

        // Swap the state. If the node registry has changed, this node may have lost its permission to sign, and its
        // earlier checkpoints may be invalid.
        let mut inner = self.lock();
        let before = std::mem::replace(&mut inner.state, state.clone());
        if let Some(may_serve) = may_serve {
            inner.may_serve = may_serve;
            let base = state.time_base();
            inner.ticks.retain(|(_, tick)| tick.point.position >= base && !is_revoked(state, tick.signer));
        }

        // Extend the window.
        let may_end_here = is_signed && inner.may_serve;
        inner.window.push(sets, point, may_end_here);
        inner.signature = None;
        if let SignatureSource::Received(signature) = signing {
            inner.window.set_signature(signature.clone());
            inner.signature = Some(signature);
        }

        // Record changes to nodes and keys. Each stream handles these before it sends the change sets.
        inner.events.record(touched);
        if touched.has_epochs() {
            inner.epochs_changed = point.position;
        }

        self.trim(&mut inner, sets.last().map(|set| set.header.time).unwrap_or_default());
        drop(inner);
        // Free the old state outside the lock.
        drop(before);

        if touched.has_registry() {
            self.registry.change(|()| ());
        }
        self.wake_streams();
    }

    /// Takes the current state in other layers, so that the old ones can be deleted.
    pub(crate) fn refresh(&self, state: &Propagated) {
        let mut inner = self.lock();
        if inner.state.position() == state.position() {
            inner.state = state.clone();
        }
    }

    fn may_serve_state(&self, state: &Propagated, is_signed: bool) -> bool {
        match &self.signers {
            Some(signers) => signers.select(state, self.options.node).is_some(),
            None => is_signed && !is_revoked(state, self.options.node),
        }
    }

    /// Records a tick that this control node has applied at `state`.
    pub(crate) fn add_own_tick(&self, state: &Propagated, time: UnixMillis) {
        self.add_tick(Tick {
            point: signing_point(state, &SignatureSource::Own),
            time,
            signer: self.options.node,
            checkpoint: OnceLock::new(),
        });
    }

    /// Records a checkpoint that this relay has verified.
    pub(crate) fn add_checkpoint(&self, signed: &Signed<CheckpointStatement>) {
        let CheckpointStatement { position, chain_hash, state_root, time, .. } = signed.statement;
        let point = SigningPoint { position, chain_hash, state_root, signer_set: signed.signer_set };
        let frame = Frame::from(Message::Checkpoint(proto::Checkpoint { checkpoint_encoded: signed.encode() }));

        self.add_tick(Tick { point, time, signer: signed.signer, checkpoint: frame.into() });
        self.drop_old(time);
    }

    fn add_tick(&self, tick: Tick) {
        let mut inner = self.lock();
        inner.events.counters.ticks += 1;
        if tick.point.position >= inner.state.time_base()
            && inner.ticks.back().is_none_or(|(_, before)| before.time < tick.time)
        {
            let number = inner.events.counters.ticks;
            push_bounded(&mut inner.ticks, (number, Arc::new(tick)));
        }
        drop(inner);

        self.wake_streams();
    }

    /// Frees the change sets, messages and snapshots that no stream is likely to need after the log time `now`.
    pub(crate) fn drop_old(&self, now: UnixMillis) {
        self.trim(&mut self.lock(), now);
        if let Some(mut signed) = self.signed.try_lock() {
            signed.batches.clear();
        }
        self.drop_old_cuts();
    }

    fn trim(&self, inner: &mut Inner, now: UnixMillis) {
        if self.catching_up.load(Ordering::Relaxed) == 0 {
            inner.window.drop_old(now);
        }
        metrics::gauge!("cinnabar_feed_window_bytes").set(inner.window.bytes() as f64);
    }

    /// Notifies the streams that the keys of these nodes may have changed.
    pub(crate) fn announce_keys(&self, nodes: impl IntoIterator<Item = NodeId>) {
        self.lock().events.record_nodes(nodes);
        self.wake_streams();
    }

    /// Notifies the streams that the list of nodes between the control plane and this relay has changed.
    pub(crate) fn announce_path(&self) {
        self.lock().events.counters.path += 1;
        self.wake_streams();
    }

    pub(crate) fn wake_streams(&self) {
        self.wake.change(|()| ());
    }

    pub(crate) fn head(&self) -> Position {
        self.lock().window.tip().position
    }

    pub(crate) fn state(&self) -> Propagated {
        self.lock().state.clone()
    }

    pub(crate) fn counters(&self) -> EventCounters {
        self.lock().events.counters
    }

    /// Returns the nodes whose records or keys have changed since `seen`, or `None` if any node may have changed.
    pub(crate) fn nodes_changed_since(&self, seen: EventCounters) -> Option<Vec<NodeId>> {
        self.lock().events.nodes_since(seen)
    }

    pub(crate) fn have_epochs_changed_after(&self, position: Position) -> bool {
        self.lock().epochs_changed > position
    }

    pub(crate) fn chain_points(&self) -> Vec<ChainPoint> {
        self.lock().window.chain_points().collect()
    }

    pub(crate) fn restore_chain_points(&self, chain_points: impl IntoIterator<Item = ChainPoint>) {
        self.lock().window.restore_chain_points(chain_points);
    }

    /// Returns the newest chain points (position and chain hash) up to `position`. They are sent with a snapshot, for
    /// later fork detection.
    pub(crate) fn chain_points_until(&self, position: Position) -> Vec<ChainPoint> {
        self.lock().window.chain_points_until(position)
    }

    pub(crate) fn subscribers(&self) -> usize {
        self.streams.load(Ordering::Relaxed)
    }

    /// Acquires a permit for one more stream. Returns `None` at the subscriber limit.
    pub(crate) fn acquire_permit(&self) -> Option<StreamPermit<'_>> {
        let increment = |open: usize| (open < self.options.subscribers_max).then_some(open + 1);
        self.streams.try_update(Ordering::Relaxed, Ordering::Relaxed, increment).ok()?;
        metrics::gauge!("cinnabar_feed_subscribers").set(self.subscribers() as f64);
        Some(StreamPermit(self))
    }

    /// Keeps old change sets in the window until the returned guard is dropped. Otherwise the change sets that follow a
    /// snapshot could expire during a slow download, and the subscriber would need another snapshot.
    pub(crate) fn hold_window(&self) -> WindowHold<'_> {
        self.catching_up.fetch_add(1, Ordering::Relaxed);
        WindowHold(self)
    }

    /// Returns what to send next to a subscriber. `held` is its position and chain hash, or `None` if it has no state.
    pub(crate) fn find_next(&self, held: Option<ChainPoint>) -> Result<Next, CannotServe> {
        // A subscriber that holds nothing starts before the first change set, where the chain hash is zero.
        let (position, hash) = held.unwrap_or((Position::default(), Hash::ZERO));

        let inner = self.lock();
        let after = match inner.window.after(position, hash, self.options.batch_bytes_max) {
            After::Tail(_) | After::Current | After::Behind if !inner.may_serve => return Err(self.cannot_serve()),
            After::Tail(_) if held.is_none() && inner.window.bytes() > REPLAYED_BYTES_MAX => After::Behind,
            after => after,
        };
        Ok(Next { after, counters: inner.events.counters, head: inner.window.tip().position })
    }

    /// Whether this node has a different chain hash at `position`.
    pub(crate) fn contradicts(&self, position: Position, hash: Hash) -> bool {
        self.lock().window.contradicts(position, hash)
    }

    pub(crate) fn watch_for_fork(&self) {
        self.lock().window.begin_at_tip();
    }

    pub(crate) fn check_may_serve(&self) -> Result<(), CannotServe> {
        if self.lock().may_serve { Ok(()) } else { Err(self.cannot_serve()) }
    }

    const fn cannot_serve(&self) -> CannotServe {
        if self.signers.is_some() { CannotServe::NoSigner } else { CannotServe::NotSynced }
    }

    /// Whether this is a control node that has applied a current tick since it started or since its state was replaced.
    /// Only then is it certain of its cluster's generation.
    pub(crate) fn knows_generation(&self) -> bool {
        self.signers.is_some() && !self.lock().ticks.is_empty()
    }

    /// Returns the newest checkpoint at or before `position`, with its sequence number. Only checkpoints with a
    /// sequence number above `after` are considered.
    pub(crate) fn find_checkpoint(&self, position: Position, after: u64) -> Option<(u64, Frame)> {
        let inner = self.lock();
        // After a change of the signer set, wait for the next tick: edges reject a signature under the old set.
        let in_force = inner.window.tip().signer_set;
        let mut newer = inner.ticks.iter().rev().take_while(|(number, _)| inner.may_serve && *number > after);
        let (number, tick) =
            newer.find(|(_, tick)| tick.point.position <= position && tick.point.signer_set == in_force)?.clone();
        drop(inner);

        let checkpoint = tick.checkpoint.get_or_init(|| self.sign_checkpoint(&tick));
        Some((number, checkpoint.clone()))
    }

    fn sign_checkpoint(&self, tick: &Tick) -> Frame {
        let BatchStatement { cluster, chain, position, chain_hash, state_root } = self.statement(tick.point);
        let statement = CheckpointStatement { cluster, chain, position, chain_hash, state_root, time: tick.time };

        metrics::counter!("cinnabar_feed_checkpoints_signed_total").increment(1);
        Message::Checkpoint(proto::Checkpoint { checkpoint_encoded: self.sign(statement, tick.point) }).into()
    }

    /// Returns the messages for a run of change sets, each with about [`PublisherOptions::batch_bytes_max`] bytes. The
    /// last one has the signed statement. All streams share them.
    pub(crate) fn batch_frames(&self, from: Position, tail: Tail) -> Arc<[Frame]> {
        let signed = &mut *self.signed.lock();
        let range = BatchRange { after: from, last: tail.end.position };
        get_or_insert_with(&mut signed.batches, range, || self.encode_batches(tail, &mut signed.statements))
    }

    fn encode_batches(&self, tail: Tail, statements: &mut VecDeque<(SigningPoint, Bytes)>) -> Arc<[Frame]> {
        let mut batches = Vec::new();
        let mut batch = proto::Batch::default();
        let mut bytes = 0;
        for set in tail.sets {
            if bytes > 0 && bytes + set.len() > self.options.batch_bytes_max {
                batches.push(std::mem::take(&mut batch));
                bytes = 0;
            }
            bytes += set.len();
            batch.change_sets_encoded.push(set);
        }

        batch.seal_encoded = tail.signature.unwrap_or_else(|| self.sign_statement(statements, tail.end));
        batches.push(batch);
        batches.into_iter().map(|batch| Frame::from(Message::Batch(batch))).collect()
    }

    fn sign_statement(&self, statements: &mut VecDeque<(SigningPoint, Bytes)>, point: SigningPoint) -> Bytes {
        get_or_insert_with(statements, point, || {
            metrics::counter!("cinnabar_feed_seals_signed_total").increment(1);
            self.sign(self.statement(point), point)
        })
    }

    /// Signs as this control node. A relay never calls this, because it sends only data whose signature it has
    /// received.
    fn sign<T: state::Statement>(&self, statement: T, point: SigningPoint) -> Bytes {
        let Some(signers) = &self.signers else { return Bytes::new() };
        signers.for_set(point.signer_set).sign(statement, self.options.node, point.signer_set).encode()
    }

    fn statement(&self, point: SigningPoint) -> BatchStatement {
        let SigningPoint { position, chain_hash, state_root, .. } = point;
        BatchStatement { cluster: self.options.cluster, chain: CHAIN, position, chain_hash, state_root }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

/// Permits one open stream. Dropping it makes room for another.
pub(crate) struct StreamPermit<'a>(&'a Fanout);

impl Drop for StreamPermit<'_> {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Ordering::Relaxed);
        metrics::gauge!("cinnabar_feed_subscribers").set(self.0.subscribers() as f64);
    }
}

pub(crate) struct WindowHold<'a>(&'a Fanout);

impl Drop for WindowHold<'_> {
    fn drop(&mut self) {
        self.0.catching_up.fetch_sub(1, Ordering::Relaxed);
    }
}

fn signing_point(state: &Propagated, signing: &SignatureSource) -> SigningPoint {
    let state_root = if matches!(signing, SignatureSource::Skipped) { Hash::ZERO } else { state.state_root() };
    SigningPoint {
        position: state.position(),
        chain_hash: state.chain_hash(),
        state_root,
        signer_set: set_in_force(state),
    }
}

/// Returns the position and chain hash at which the state's generation began. If one backup is restored twice, the two
/// clusters have different hashes here, which reveals the fork.
fn generation_chain_point(state: &Propagated) -> Option<ChainPoint> {
    let signed = read_generation_start(state, state.generation()).ok().flatten()?;
    Some((signed.statement.begins, signed.statement.chain_hash))
}

fn push_bounded<T>(kept: &mut VecDeque<T>, new: T) {
    if kept.len() >= CACHE_ENTRIES_MAX {
        kept.pop_front();
    }
    kept.push_back(new);
}

fn get_or_insert_with<K: PartialEq, V: Clone>(cache: &mut VecDeque<(K, V)>, key: K, make: impl FnOnce() -> V) -> V {
    if let Some((_, value)) = cache.iter().rev().find(|(cached, _)| *cached == key) {
        return value.clone();
    }

    let value = make();
    push_bounded(cache, (key, value.clone()));
    value
}
