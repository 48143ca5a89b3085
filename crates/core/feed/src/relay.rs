//! A relay: a follower that forwards the replication stream to other nodes.
//!
//! The follower's core passes each batch and checkpoint to the [`Relay`] as soon as it has verified them, before its
//! own sync. The signed bytes are forwarded unchanged, and every node below verifies them again. So a relay need not be
//! trusted: it can only withhold data. A node below may be ahead of the relay's disk. That is safe, because a signed
//! batch is committed. If the relay then restarts, it catches up first.
//!
//! To detect forks, a relay holds only the chain points that it has passed since startup, and its last few from before.
//!
//! Each relay knows its *path*, the nodes from the control plane down to itself:
//!
//! ```text
//! control 1 ── relay 20 ── relay 21 ── edge 30      the path of 21 is 1, 20, 21
//! ```
//!
//! **Invariants**
//! 1. A relay offers only states that it has verified. Its position never decreases.
//! 2. No node is both in a relay's path and one of its subscribers. One lock covers both, so if two relays dial each
//!    other at the same moment, at most one gets a stream.
//! 3. Three or more relays can form a loop at the same moment, because each has a stale path. No subscriber is ahead of
//!    its upstream, so all of them then hold the same position, and the loop carries neither changes nor snapshots.
//! 4. A path change is sent to all relays below, and in a loop no data is queued ahead of it. So within one round of
//!    messages, a relay finds its own subscriber in its path, and closes the stream.
//!
//! **Limitation**: a relay that forges its path can sustain a loop. That only withholds data: a loop carries no
//! changes, keeps no replica fresh and produces no receipts. The others therefore treat that relay like any
//! unresponsive upstream.

mod below;
mod stream_hook;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;
use seams::{
    Clock, Disk,
    mutation::{self, Mutation},
};
use state::{ChangeSet, Propagated};
use types::{ClusterId, NodeId, Position};

use self::below::KeysBelow;
pub(crate) use self::below::NODES_BELOW_MAX;
use crate::{
    Acks, AcksOptions, Offload, PublisherOptions, StreamHook,
    fanout::{Fanout, SignatureSource, Touched},
};

/// The limit on nodes between the control plane and a relay. No legitimate tree is deeper, and the limit keeps a forged
/// path small.
const PATH_NODES_MAX: usize = 256;

#[derive(Clone, Debug)]
pub struct RelayOptions {
    /// The limits for the streams that this relay serves.
    pub stream: PublisherOptions,
    /// The directory for the key envelopes of the nodes below.
    pub dir: PathBuf,
}

impl RelayOptions {
    pub fn new(cluster: ClusterId, node: NodeId, dir: impl Into<PathBuf>) -> Self {
        Self { stream: PublisherOptions::new(cluster, node), dir: dir.into() }
    }
}

pub struct RelayParts {
    pub clock: Arc<dyn Clock>,
    /// Runs blocking work: preparing snapshots, and writing the file of downstream nodes' key envelopes.
    pub offload: Arc<dyn Offload>,
    pub disk: Arc<dyn Disk>,
}

/// The state shared by all streams of one relay. It survives when the relay's follower is reopened after a disk
/// failure.
pub struct Relay {
    pub(crate) fanout: Arc<Fanout>,
    neighbours: Mutex<Neighbours>,
    below: KeysBelow,
    /// Whether an upstream has proved that this relay was revoked.
    is_revoked: AtomicBool,
    /// Held while a state is passed to the fanout. Around a disk fault, two followers do that (`standby.rs`).
    advancing: Mutex<()>,
}

#[derive(Default)]
struct Neighbours {
    /// The nodes from the control plane down to this relay's upstream. Empty while the relay is disconnected.
    above: Vec<NodeId>,
    /// Counts the streams to upstreams. Only the newest one may change `above`.
    newest_stream: u64,
    /// The number of open streams of each subscriber.
    children: BTreeMap<NodeId, usize>,
}

impl Relay {
    /// Creates the relay, and loads its cached key envelopes from disk. The relay serves no subscriber until
    /// [`feed_relay`](crate::FollowerCore::feed_relay) gives it a state.
    pub fn open(options: RelayOptions, parts: RelayParts) -> Arc<Self> {
        let RelayParts { clock, offload, disk } = parts;
        let below = KeysBelow::open(disk, &options.dir, clock.monotonic());
        let acks = Acks::new(AcksOptions::default(), clock.clone());
        let fanout = Fanout::new(options.stream, None, clock, offload, acks);
        Arc::new(Self {
            fanout,
            neighbours: Mutex::default(),
            below,
            is_revoked: AtomicBool::new(false),
            advancing: Mutex::default(),
        })
    }

    /// Returns the hook through which the relay exchanges messages with its upstream. Pass it to
    /// [`Follower::with_hook`](crate::Follower::with_hook).
    pub fn hook(self: &Arc<Self>) -> Box<dyn StreamHook> {
        Box::new(stream_hook::RelayHook::new(self.clone()))
    }

    /// Returns the newest position that this relay has verified.
    pub fn head(&self) -> Position {
        self.fanout.head()
    }

    /// Returns the number of open streams.
    pub fn subscribers(&self) -> usize {
        self.fanout.subscribers()
    }

    pub fn acks(&self) -> &Arc<Acks> {
        &self.fanout.acks
    }

    /// Returns the nodes from the control plane down to this relay, as reported by the upstream.
    pub fn path(&self) -> Vec<NodeId> {
        self.neighbours.lock().above.iter().copied().chain([self.fanout.options.node]).collect()
    }

    pub(crate) fn has_upstream(&self) -> bool {
        !self.neighbours.lock().above.is_empty()
    }

    /// Replaces the relay's whole state with a verified one, at startup or after a snapshot.
    pub(crate) fn replace(&self, state: &Propagated, signature: Bytes) {
        let _advancing = self.advancing.lock();
        if self.may_advance_to(state) {
            self.fanout.replace(state, SignatureSource::Received(signature));
        }
    }

    /// Forwards verified change sets. `signature` is the signed statement for `state`, the state after them.
    pub(crate) fn forward(&self, sets: &[Arc<ChangeSet>], state: &Propagated, signature: Bytes) {
        let _advancing = self.advancing.lock();
        if self.may_advance_to(state) {
            self.fanout.advance(sets, state, SignatureSource::Received(signature), &Touched::by(sets));
        }
    }

    /// After a disk fault, the regular follower verifies again what the standby has forwarded.
    fn may_advance_to(&self, state: &Propagated) -> bool {
        !self.is_revoked.load(Ordering::Relaxed) && state.position() >= self.head()
    }

    /// Closes all streams and stops serving if `revoked` is this relay.
    pub(crate) fn handle_revocation(&self, revoked: NodeId) {
        if revoked == self.fanout.options.node {
            self.is_revoked.store(true, Ordering::Relaxed);
            self.fanout.replace(&self.fanout.state(), SignatureSource::Skipped);
        }
    }

    /// Registers a subscriber. Returns `None` if that node is upstream of this relay.
    pub(crate) fn admit_child(&self, node: NodeId) -> Option<Child<'_>> {
        let mut neighbours = self.neighbours.lock();
        if neighbours.above.contains(&node) && !mutation::is_on(Mutation::LoopUnnoticed) {
            return None;
        }

        *neighbours.children.entry(node).or_default() += 1;
        Some(Child { relay: self, node })
    }

    /// Whether this relay can replicate from an upstream without forming a loop. `path` lists the nodes from the
    /// control plane down to that upstream.
    fn may_follow(&self, neighbours: &Neighbours, path: &[u64]) -> bool {
        let is_below = |node: NodeId| node == self.fanout.options.node || neighbours.children.contains_key(&node);
        let is_valid = path.len() < PATH_NODES_MAX && !path.iter().copied().map(NodeId::new).any(is_below);
        is_valid || mutation::is_on(Mutation::LoopUnnoticed)
    }

    /// Returns the number of a new stream to an upstream.
    fn begin_stream(&self) -> u64 {
        let mut neighbours = self.neighbours.lock();
        neighbours.newest_stream += 1;
        neighbours.newest_stream
    }

    /// Records `path`, the nodes from the control plane down to this relay's upstream. Pass an empty path after a
    /// disconnect. Returns false if the path would form a loop.
    fn follow_path(&self, stream: u64, path: &[u64]) -> bool {
        let mut neighbours = self.neighbours.lock();
        if stream != neighbours.newest_stream {
            return true;
        }
        if !self.may_follow(&neighbours, path) {
            return false;
        }

        neighbours.above = path.iter().take(PATH_NODES_MAX).copied().map(NodeId::new).collect();
        drop(neighbours);

        self.fanout.announce_path();
        true
    }
}

/// An open stream to a subscriber.
pub(crate) struct Child<'a> {
    relay: &'a Relay,
    node: NodeId,
}

impl Drop for Child<'_> {
    fn drop(&mut self) {
        let children = &mut self.relay.neighbours.lock().children;
        match children.get_mut(&self.node) {
            Some(streams) if *streams > 1 => *streams -= 1,
            _ => drop(children.remove(&self.node)),
        }
    }
}
