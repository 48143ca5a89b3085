//! The edge's side of replication: it receives change sets, verifies them, and publishes them to readers once they are
//! durable.
//!
//! A change passes through `stream.rs` (the async loop of a [`Follower`]), `core.rs` (the synchronous [`FollowerCore`])
//! and `verify.rs`. `run.rs` chooses the upstream, and `failover.rs` decides when to leave it. `recovery.rs` runs at
//! startup, `snapshots.rs` handles snapshots, and `folding.rs` keeps the table up to date. `supervisor.rs` replaces a
//! follower whose disk fails. This file defines what they need from the edge.

mod core;
mod failover;
mod folding;
mod forms;
mod mark;
mod mutated;
mod pace;
mod past;
mod probe;
mod record;
mod recovery;
mod run;
mod sender;
mod snapshots;
mod spare;
mod standby;
mod status;
mod stream;
mod stream_hook;
mod supervisor;
mod upstreams;
mod upward;
mod verify;

use std::{path::PathBuf, sync::Arc};

use seams::{Clock, Disk};
use state::{Propagated, ServedState};
use storage::Drive;
use table::TableDir;
use types::{ClusterId, FeatureLevel, Position, UnixMillis};
use wire::internal as proto;

pub use self::forms::{FORMS, Form};
pub use self::{
    core::{Base, DurablePosition, FollowerCore, HandleOutcome},
    mark::HighWaterMark,
    run::{Follower, FollowerOptions, FollowerParts},
    sender::SnapshotProgress,
    snapshots::SnapshotJob,
    standby::{Handoff, Stranded},
    status::{FollowerStatus, SyncState},
    stream_hook::StreamHook,
    supervisor::{DISK_STALLED_AFTER, FollowerHealth, FollowerHost, Started, Supervisor},
};
use crate::{Anchor, window::CHAIN_POINT_INTERVAL_REVISIONS};

#[derive(Clone, Debug)]
pub struct CoreOptions {
    pub cluster: ClusterId,
    /// The root of trust: the edge accepts signatures from this signer set and its successors.
    pub anchor: Anchor,
    /// The directory for the log, the snapshot files and the high-water mark.
    pub dir: PathBuf,
    /// Decides which threads write the log.
    pub drive: Drive,
    pub segment_bytes: u64,
    /// A snapshot file is due after this many bytes of log.
    pub snapshot_every_bytes: u64,
    /// The maximum size of the change sets that are buffered until their signature arrives.
    pub unsigned_bytes_max: usize,
    /// The limit on a snapshot's resident records, which take memory before its signer is known to be trusted.
    pub resident_bytes_max: u64,
    /// The highest feature level that this node accepts, at most that of the build. A batch or snapshot with a higher
    /// one is rejected.
    pub level_max: FeatureLevel,
    /// The interval, in revisions, at which the edge keeps a chain hash for fork detection. It must be the same as on
    /// control nodes ([`WindowLimits`](crate::WindowLimits)).
    pub chain_point_every: u64,
}

impl CoreOptions {
    pub fn new(cluster: ClusterId, anchor: Anchor, dir: impl Into<PathBuf>) -> Self {
        Self {
            cluster,
            anchor,
            dir: dir.into(),
            drive: Drive::Thread,
            segment_bytes: 16 << 20,
            snapshot_every_bytes: 64 << 20,
            unsigned_bytes_max: 64 << 20,
            resident_bytes_max: 1 << 30,
            level_max: state::FEATURE_LEVEL_MAX,
            chain_point_every: CHAIN_POINT_INTERVAL_REVISIONS,
        }
    }
}

/// The dependencies of a [`FollowerCore`].
pub struct CoreParts {
    pub clock: Arc<dyn Clock>,
    /// The disk for the log, the snapshot files and the high-water mark.
    pub disk: Arc<dyn Disk>,
    pub tables: Arc<TableDir>,
    pub publish: Arc<dyn Publish>,
    pub keys: Arc<dyn KeyReceiver>,
}

/// Receives states that are verified and durable. Readers see the last one.
pub trait Publish: Send + Sync + 'static {
    /// Called with the state to serve from now on. Positions never decrease, but one is repeated when its records
    /// move to other layers.
    fn publish(&self, served: Arc<ServedState>);

    /// Called with each checkpoint, from which the replica's age is measured.
    fn checkpoint(&self, seen: VerifiedCheckpoint);

    /// Called with a newer verified state that cannot be written to disk. From then on, a lookup must be allowed by
    /// both the served state and the newer state, so that revocations still take effect.
    fn restrict(&self, newer: &Propagated);

    /// Called with a position that was verified in memory, for measurements. It is not durable or published yet.
    fn verified(&self, _position: Position) {}
}

/// A verified checkpoint. At `time`, the control plane had nothing newer than the state held here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerifiedCheckpoint {
    /// The position that the checkpoint covers.
    pub position: Position,
    /// The time on the control plane's clock.
    pub time: UnixMillis,
    /// For a checkpoint restored from disk, the latest wall time recorded before the restart. `None` for one that has
    /// just arrived. If the wall clock is behind this time, the clock was set back, and the replica's age is unknown.
    pub restored_wall: Option<UnixMillis>,
    /// A time that is known to be in the past. Unlike `restored_wall`, it is reliable even if the wall clock was ahead
    /// before the restart.
    pub passed: UnixMillis,
}

/// Receives key envelopes. This crate cannot open them.
pub trait KeyReceiver: Send + Sync + 'static {
    /// Called with envelopes for this node. Must not block for long.
    fn received(&self, envelopes: Vec<proto::Envelope>);

    /// Returns the epochs whose keys the node already has.
    fn held_epochs(&self) -> Vec<proto::KeyEpoch>;

    /// Whether the node lacks a KEK that it needs to serve the published state. While it does, the follower
    /// acknowledges nothing.
    fn lacks_epochs(&self) -> bool {
        false
    }
}

/// Ignores all keys, for tests.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoKeys;

impl KeyReceiver for NoKeys {
    fn received(&self, _envelopes: Vec<proto::Envelope>) {}

    fn held_epochs(&self) -> Vec<proto::KeyEpoch> {
        Vec::new()
    }
}
