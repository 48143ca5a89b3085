//! Keeps an edge informed of revocations while its disk is full or hangs.
//!
//! A *standby* is a second follower whose core has no files. It continues from the last state that this process
//! verified, checks everything as usual, and hands each state to [`Publish::restrict`](super::Publish::restrict), where
//! it can only deny lookups. On a relay, it forwards everything as the regular follower does.
//!
//! **Invariants**
//! 1. A standby never writes to the disk. It publishes no state and no checkpoint, and acknowledges nothing.
//! 2. A process has one stream at a time. A follower leaves its stream when the other one has begun a newer one, so
//!    that upstreams do not mistake the two for machines that share an identity.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use seams::{Clock, Disk};
use state::{BucketSizes, Layer, Propagated, ReadError};
use storage::{IoTimer, LogOptions, LogWriter, SnapshotDir, Timed, TimedIo};
use table::{Discarded, Scratch};
use types::UnixMillis;

use super::{
    Base, CoreOptions, CoreParts, FollowerCore, HighWaterMark,
    core::{ChangeMetrics, TimeFloor},
    folding::Folding,
    past::Past,
    sender::Sender,
    verify::{StagedChanges, VerifiedState},
};
use crate::{SignedReplica, reports::StreamHistory};

/// The state shared by the regular follower and its in-memory standby. Accessing it never blocks on the disk.
pub struct Handoff {
    /// Times the regular follower's disk operations, to detect a stalled disk.
    pub disk: IoTimer,
    /// Times the installation of a snapshot, during which the regular follower hears of no revocation either.
    pub(super) installation: IoTimer,
    pub(super) streams: StreamHistory,
    newest: Mutex<Option<VerifiedState>>,
    /// The layers that lookups were left with when the regular follower last failed.
    served: Mutex<Vec<Weak<dyn Layer>>>,
    /// Set from a failed subscription until the next checkpoint.
    stranded: Mutex<Option<Stranded>>,
    /// What [`Handoff::read_replica`] needs besides the newest state.
    witness: Mutex<(Option<state::Signed<state::CheckpointStatement>>, table::Scratch)>,
}

/// A replica that no upstream continues.
#[derive(Clone)]
pub struct Stranded {
    pub replica: SignedReplica,
    /// Whether an upstream lacks the replica's position. Otherwise none could be dialled.
    pub is_disputed: bool,
}

impl Handoff {
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            disk: IoTimer::new(clock.clone()),
            installation: IoTimer::new(clock),
            streams: StreamHistory::default(),
            newest: Mutex::default(),
            served: Mutex::default(),
            stranded: Mutex::default(),
            witness: Mutex::default(),
        })
    }

    pub(super) fn is_serving_corrupt_layer(&self) -> bool {
        self.served.lock().iter().filter_map(Weak::upgrade).any(|layer| layer.describe_failure().is_some())
    }

    /// The newest verified replica, with its last checkpoint.
    pub fn read_replica(&self) -> Option<SignedReplica> {
        let VerifiedState { state, signed, .. } = self.newest.lock().clone()?;
        let (checkpoint, scratch) = self.witness.lock().clone();
        Some(SignedReplica { state, signed: signed?, checkpoint, scratch })
    }

    pub fn read_stranded(&self) -> Option<Stranded> {
        self.stranded.lock().clone()
    }

    /// Returns the statement of `proof` if its signer descends from those that this node trusts.
    pub fn verify_proof<T: state::Statement>(&self, proof: &wire::internal::SignerProof) -> Option<T> {
        let VerifiedState { state, trust, .. } = self.newest.lock().clone()?;
        trust.verify_proof(state.position(), proof)
    }
}

impl FollowerCore {
    /// Lets an in-memory standby take over from this follower if the disk fails or hangs. This may block.
    pub fn attach_handoff(&mut self, handoff: Arc<Handoff>) {
        self.repair_unstored(&handoff);
        *handoff.witness.lock() = (self.checkpoint, self.make_scratch());
        self.handoff = Some(handoff);
        self.hand_off(&self.held);
    }

    /// Moves a standby's changes from a corrupt table to the recovered replica. Lookups read both states.
    fn repair_unstored(&self, handoff: &Handoff) {
        let Some(VerifiedState { mut state, .. }) = handoff.newest.lock().clone() else { return };
        let is_corrupt = |layer: &Arc<dyn Layer>| layer.describe_failure().is_some() && layer.stored_bytes() > 0;
        if state.position() <= self.held.state.position() || !state.layers().iter().any(is_corrupt) {
            return;
        }

        let mut recovered = self.held.state.clone();
        recovered.freeze_overlay();
        for (index, layer) in recovered.layers().iter().enumerate() {
            state.replace_layers(index..state.layers().len(), layer.clone());
        }

        // The overlay need not reach back to the recovered position, and it has no deletions of its own records.
        if has_signed_root(&state) == Ok(true)
            && let Some(newest) = handoff.newest.lock().as_mut()
            && newest.state.position() == state.position()
        {
            self.parts.publish.restrict(&state);
            newest.state = state;
        }
    }

    /// Creates the core of an in-memory standby, and applies the revocations in the newest verified state to lookups.
    /// Returns `None` if no state was verified yet.
    pub fn open_standby(options: CoreOptions, parts: CoreParts, handoff: Arc<Handoff>) -> Option<Self> {
        let verified = handoff.newest.lock().clone().filter(|newest| newest.signed.is_some())?;
        parts.publish.restrict(&verified.state);

        let (log, reader) = LogWriter::detached(LogOptions::new(&options.dir), options.drive);
        let now = parts.clock.monotonic();
        Some(Self {
            log,
            reader,
            snapshots: SnapshotDir::new(parts.disk.clone(), options.dir.clone()),
            files: None,
            mark: HighWaterMark::default(),
            past: Past::default(),
            folding: Folding::new(None),
            proven_time: UnixMillis::default(),
            time_base: verified.state.time_base(),
            held: verified,
            published: None,
            checkpoint: None,
            unsigned: Vec::new(),
            builder: None,
            sender: Sender::default(),
            relay: None,
            handoff: Some(handoff),
            log_bytes: 0,
            base: Base::Nothing,
            wall_floor: TimeFloor::zero(now),
            passed_floor: TimeFloor::zero(now),
            mark_written_at: now,
            meters: ChangeMetrics::register(),
            options,
            parts,
        })
    }

    /// The regular follower may have resumed and acknowledged more. Presenting less would look like a lost disk.
    pub(super) fn catch_up_standby(&mut self) {
        if self.is_standby()
            && let Some(newest) = self.handoff.as_ref().and_then(|handoff| handoff.newest.lock().clone())
            && newest.state.position() > self.held.state.position()
        {
            self.builder = None;
            self.enforce_in_memory(StagedChanges::new(newest));
        }
    }

    pub(super) fn is_standby(&self) -> bool {
        self.files.is_none()
    }

    pub(super) fn time_disk_work(&self) -> Option<TimedIo> {
        if self.is_standby() {
            return None;
        }
        self.handoff.as_ref().map(|handoff| handoff.disk.start())
    }

    pub(super) fn time_installation(&self) -> Option<TimedIo> {
        let has_readers = !self.is_standby() && (self.published.is_some() || self.relay.is_some());
        if has_readers { Some(self.handoff.as_ref()?.installation.start()) } else { None }
    }

    /// Returns the disk for work that takes many operations.
    pub(super) fn make_timed_disk(&self) -> Arc<dyn Disk> {
        match &self.handoff {
            Some(handoff) => Arc::new(Timed::new(self.parts.disk.clone(), handoff.disk.clone())),
            None => self.parts.disk.clone(),
        }
    }

    pub(super) fn make_scratch(&self) -> Scratch {
        let scratch = Scratch::new(self.parts.tables.clone(), self.make_timed_disk());
        if self.is_standby() { scratch.without_disk() } else { scratch }
    }

    /// Bounds the memory of a standby. Large values go first. If more has to go, lookups fail, because the discarded
    /// changes may have revoked them.
    fn discard_overlay_if_full(&mut self) {
        let scratch = self.parts.tables.scratch();
        let state = &mut self.held.state;
        if state.overlay_bytes() <= scratch.memory_bytes_max / 2 {
            return;
        }

        state.freeze_overlay();
        let count = state.layers().len();
        if let Ok(run) = scratch.omit_large_values(&*state.layers()[count - 1]) {
            state.replace_layers(count - 1..count, run);
        }
        if state.layers()[1..].iter().map(|layer| layer.bytes()).sum::<u64>() > scratch.memory_bytes_max {
            tracing::error!("the changes since the disk failed do not fit into memory; lookups fail until it works");
            state.replace_layers(0..count, Arc::new(Discarded));
        }
    }

    /// Makes `verified` available to a standby. Call this before storing the state, which may fail or never return.
    pub(super) fn hand_off(&self, verified: &VerifiedState) {
        let Some(handoff) = &self.handoff else { return };
        let mut newest = handoff.newest.lock();
        if newest.as_ref().is_none_or(|newest| newest.state.position() <= verified.state.position()) {
            *newest = Some(verified.clone());
        }
    }

    pub(super) fn record_served_layers(&self) {
        if let Some(handoff) = &self.handoff
            && !self.is_standby()
        {
            *handoff.served.lock() = self.held.state.layers().iter().map(Arc::downgrade).collect();
        }
    }

    pub(super) fn mark_stranded(&self, is_disputed: bool) {
        let (Some(handoff), Some(signed)) = (&self.handoff, self.held.signed) else { return };
        let replica = SignedReplica {
            state: self.held.state.clone(),
            signed,
            checkpoint: self.checkpoint,
            scratch: self.make_scratch(),
        };

        let mut stranded = handoff.stranded.lock();
        let is_disputed = is_disputed || stranded.as_ref().is_some_and(|before| before.is_disputed);
        *stranded = Some(Stranded { replica, is_disputed });
    }

    pub(super) fn hand_off_checkpoint(&self) {
        if let Some(handoff) = &self.handoff {
            handoff.witness.lock().0 = self.checkpoint;
        }
    }

    pub(super) fn clear_stranded(&self) {
        if let Some(handoff) = &self.handoff {
            *handoff.stranded.lock() = None;
        }
    }

    /// Applies verified changes in memory only. Revocations among them take effect, but new values and permissions are
    /// not served. A standby calls this instead of storing and publishing the changes.
    pub(super) fn enforce_in_memory(&mut self, staged: StagedChanges) {
        if staged.held.state.position() > self.held.state.position() {
            self.advance_held(staged.held, &staged.sets);
            self.discard_overlay_if_full();
            self.parts.publish.restrict(&self.held.state);
        }

        // Record the checkpoint without publishing it. A standby needs it only to detect a lagging upstream.
        if let Some(checkpoint) = staged.checkpoint.filter(|checkpoint| checkpoint.statement.position >= self.time_base)
        {
            self.proven_time = self.proven_time.max(checkpoint.statement.time);
            self.checkpoint = Some(checkpoint);
        }
    }
}

fn has_signed_root(state: &Propagated) -> Result<bool, ReadError> {
    let mut sizes = BucketSizes::default();
    for record in state.read_all() {
        sizes.count(&record?.0);
    }
    Ok(sizes.compute_root(state.read_all())? == state.state_root())
}
