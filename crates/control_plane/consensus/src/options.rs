//! A voter's options, and the listener for applied entries.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use seams::{Clock, Disk};
use state::{ChangeSet, FEATURE_LEVEL_MAX, State};
use storage::Drive;
use types::{FeatureLevel, NodeId, UnixMillis};

use crate::{audit::AuditSink, peer::PeerTransport};

/// Receives everything that the voter applies, in the order of the log. The applying task makes these calls, so they
/// must never block.
///
/// Together, the calls deliver the history without gaps. [`Applied::replaced`] supplies the base state: once at
/// startup, and again after each snapshot from the leader. Each later batch then reports its changes, including the
/// batches replayed at startup.
pub trait Applied: Send + Sync + 'static {
    /// Sets `state` as the new base, superseding everything reported before.
    fn replaced(&self, state: &State);

    /// Reports an applied batch. `sets` are its change sets in order, possibly none, and `state` is the state after the
    /// last of them.
    fn applied(&self, sets: &[Arc<ChangeSet>], state: &State);

    /// Reports that the batch contained a `Tick`. `time` is the log time of the last one, and `state` is the state
    /// after the whole batch.
    fn ticked(&self, state: &State, time: UnixMillis);
}

/// A listener that does nothing.
impl Applied for () {
    fn replaced(&self, _state: &State) {}
    fn applied(&self, _sets: &[Arc<ChangeSet>], _state: &State) {}
    fn ticked(&self, _state: &State, _time: UnixMillis) {}
}

/// The maximum length of a member's address. It must stay below 65,536, because the length is stored in two bytes.
pub(crate) const ADDRESS_BYTES_MAX: usize = 512;
/// The maximum number of members, far more than any real cluster has.
pub(crate) const MEMBERS_MAX: usize = 99;

/// The first membership of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bootstrap {
    /// The initial voters and their addresses, including this node. It is safe to bootstrap every listed voter with
    /// this same map.
    pub voters: BTreeMap<NodeId, String>,
}

impl Bootstrap {
    /// Describes a cluster with a single voter.
    pub fn alone(node: NodeId, address: impl Into<String>) -> Self {
        Self { voters: BTreeMap::from([(node, address.into())]) }
    }
}

/// Intervals and deadlines. The defaults suit voters within one region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The time between two heartbeats of a leader.
    pub heartbeat: Duration,
    /// A follower campaigns after a random time between this and [`Timing::election_max`] without leader contact.
    pub election_min: Duration,
    /// The longest that a follower waits without leader contact before it campaigns. Also the length of a leader's
    /// lease.
    pub election_max: Duration,
    /// The time between two `Tick` commands of the leader.
    pub tick: Duration,
    /// How long a proposal or a read may wait, including the time for an election. A proposal's timer restarts whenever
    /// another part of a large entry is transferred.
    pub deadline: Duration,
    /// How long [`Engine::shutdown`](crate::Engine::shutdown) waits for proposals in flight.
    pub drain: Duration,
}

impl Timing {
    /// Returns how long replication or a disk may make no progress before it counts as stalled. This is far longer than
    /// the sync of a busy disk.
    pub fn stall(&self) -> Duration {
        (self.election_max * 2).max(Duration::from_secs(3))
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(1000),
            tick: Duration::from_secs(1),
            deadline: Duration::from_secs(10),
            drain: Duration::from_secs(10),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// How many proposals may be in flight. One more fails with
    /// [`ProposeError::Unavailable`](crate::ProposeError::Unavailable).
    pub proposals_max: usize,
    /// How many bytes of commands may be in flight. A proposal that exceeds this fails as unavailable.
    pub proposal_bytes_max: usize,
    /// How many entries are applied between two checks of whether to write a snapshot file. A large state is expensive
    /// to write, so it is not written at every check. Startup then has more entries to replay.
    pub snapshot_entries: u64,
    /// How many entries stay in the log below a snapshot, so that a follower that is only a little behind needs no
    /// snapshot.
    pub keep_entries: u64,
    /// The size of a segment file of the log.
    pub segment_bytes: u64,
    /// The highest feature level that this voter supports, at most that of the build. The voter stops before a command
    /// that needs a higher one.
    pub level_max: FeatureLevel,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            proposals_max: 4096,
            proposal_bytes_max: 64 << 20,
            snapshot_entries: 50_000,
            keep_entries: 10_000,
            segment_bytes: 32 << 20,
            level_max: FEATURE_LEVEL_MAX,
        }
    }
}

/// What a voter needs to notice that it has lost data, and to repair itself.
#[derive(Clone, Debug)]
pub struct IntegrityOptions {
    /// The file that records that this node has a Raft log. It must survive the loss of [`Options::dir`], so store it
    /// with the node's keys.
    pub marker_file: PathBuf,
    /// The addresses of the other members, from a source outside [`Options::dir`]. If there are none, the node cannot
    /// repair lost data.
    pub peers: BTreeMap<NodeId, String>,
    /// Whether the caller knows from its own files that this node once had a Raft log. This is needed for nodes created
    /// by releases up to 0.2.0, which have no marker file.
    pub expects_log: bool,
    /// The pause between two background checks of the log and the snapshot files for corruption.
    pub scrub_interval: Duration,
}

impl IntegrityOptions {
    pub fn new(marker_file: impl Into<PathBuf>) -> Self {
        Self {
            marker_file: marker_file.into(),
            peers: BTreeMap::new(),
            expects_log: false,
            scrub_interval: Duration::from_secs(3600),
        }
    }
}

/// Everything that a voter needs to start.
pub struct Options {
    pub node: NodeId,
    /// The disk for the log, the votes and the snapshot files.
    pub disk: Arc<dyn Disk>,
    /// The directory of the log and the snapshot files. It is created if it is missing.
    pub dir: PathBuf,
    /// Where disk I/O runs. Production uses separate threads. A simulation uses the calling task, or with
    /// [`Drive::Manual`] a task with random delays, so that a crash can hit writes that are visible but not yet
    /// durable.
    pub drive: Drive,
    /// Provides the timestamps of commands and the pauses between ticks.
    pub clock: Arc<dyn Clock>,
    /// Reaches the other voters. A voter that is alone uses [`Unconnected`](crate::Unconnected).
    pub transport: Arc<dyn PeerTransport>,
    /// Receives what the voter applies.
    pub applied: Arc<dyn Applied>,
    /// Receives the audit entries that `apply` emits.
    pub audit: Arc<dyn AuditSink>,
    /// The first membership. It is used only if the voter has never had a log or a vote.
    pub bootstrap: Option<Bootstrap>,
    pub integrity: IntegrityOptions,
    pub timing: Timing,
    pub limits: Limits,
}
