//! The synchronous part of an edge's follower: verify, append and fdatasync, swap the state, acknowledge.
//!
//! [`FollowerCore::handle`] takes all messages that are buffered on the stream. It first verifies the batches in memory
//! against their signed statements. A relay forwards them at this point. All verified batches together then cost one
//! append with one fdatasync, one state swap, and one acknowledgement. The table on disk is updated later
//! (`folding.rs`).
//!
//! **Invariants**
//! 1. `held` is verified and durable, in the log or in a snapshot file. In a standby it is only verified
//!    (`standby.rs`).
//! 2. Only `held` is published, and only if it contains everything that readers have ever seen (see [`HighWaterMark`]).
//! 3. If `handle` fails, `held` is the last good state. Partly verified data is discarded, except the verified chunks
//!    of a snapshot.
//!
//! **Concurrency**: the core has one owner at a time. Any method may block on the disk.
//!
//! **Failure**: after [`FeedError::VerifyError`] or a rejection, the stream must be closed. After [`FeedError::Log`],
//! [`FeedError::Disk`] or [`FeedError::Snapshot`], it is unknown what is durable, so the core must be dropped and
//! reopened. So it must after [`FeedError::Table`], because reopening rebuilds the table.

use std::{collections::VecDeque, mem, sync::Arc, time::Duration};

use bytes::Bytes;
use metrics::{Gauge, Histogram};
use seams::mutation::{self, Mutation};
use state::{ChangeSet, CheckpointStatement, Propagated, ServedState, Signed};
use storage::{Done, LogError, LogReader, LogWriter, SnapshotDir};
use types::{Hash, Position, UnixMillis, debug_invariant};
use wire::internal::{self as proto, RefusedKind, SubscribeDown, subscribe_down::Message};

use super::{
    CoreOptions, CoreParts, Handoff, VerifiedCheckpoint,
    folding::Folding,
    mark::{HighWaterMark, MarkFile, STRIDE},
    mutated,
    past::{Past, PastFile},
    record,
    sender::Sender,
    verify::{StagedChanges, VerifiedState, join_batches, read_change_set, verify_batch, verify_checkpoint},
};
use crate::{FeedError, Relay, SnapshotBuilder, VerifyError, blocking::block_on, sign::level_in_force};

/// The bytes added to the size of each change set, so that empty ones count towards limits too.
pub(super) const SET_OVERHEAD: usize = 64;

/// The longest time between two writes of the high-water mark file. Each write records the wall time, so that the next
/// startup can detect that the clock has gone backwards, for example after a power cut.
const MARK_INTERVAL: Duration = Duration::from_secs(60);

/// This node's clock may be this far behind the control plane's and still count as correct.
const SKEW: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurablePosition {
    pub position: Position,
    pub chain_hash: Hash,
}

/// The result of [`FollowerCore::handle`].
#[derive(Debug, Default)]
pub struct HandleOutcome {
    /// The position to acknowledge: it is now durable, and readers see it.
    pub acknowledge: Option<DurablePosition>,
    /// Whether something new was verified, which shows that the stream is alive.
    pub fresh: bool,
    /// Whether the upstream reported that this edge is in its snapshot queue.
    pub queued: bool,
    /// Errors that did not close the stream: checkpoints that are not newer than the last one.
    pub skipped: Vec<VerifyError>,
}

/// The state and the files of a follower.
pub struct FollowerCore {
    pub(super) options: CoreOptions,
    pub(super) parts: CoreParts,
    pub(super) log: LogWriter,
    pub(super) reader: LogReader,
    pub(super) snapshots: SnapshotDir,
    /// The high-water mark and chain metadata files. `None` in a standby, which replicates only in memory.
    pub(super) files: Option<MetadataFiles>,
    pub(super) mark: HighWaterMark,
    pub(super) past: Past,
    pub(super) folding: Folding,
    /// The *held state*: the newest state that is verified and durable.
    pub(super) held: VerifiedState,
    /// The control plane's timestamp in the newest verified change set or checkpoint. `held` contains every change up
    /// to this time.
    pub(super) proven_time: UnixMillis,
    /// The position of the last restore or time reset in `held`: its [time base](Propagated::time_base).
    pub(super) time_base: Position,
    /// The position that readers see. It never decreases.
    pub(super) published: Option<Position>,
    pub(super) checkpoint: Option<Signed<CheckpointStatement>>,
    /// The change sets of a batch whose signature has not arrived yet.
    pub(super) unsigned: Vec<Bytes>,
    pub(super) builder: Option<SnapshotBuilder>,
    pub(super) sender: Sender,
    pub(super) relay: Option<Arc<Relay>>,
    pub(super) handoff: Option<Arc<Handoff>>,
    pub(super) log_bytes: u64,
    pub(super) base: Base,
    /// A lower bound for the real time that holds even if the wall clock is set back.
    pub(super) wall_floor: TimeFloor,
    /// Like `wall_floor`, but independent of the local wall clock, which may have been ahead.
    pub(super) passed_floor: TimeFloor,
    /// The monotonic time at which the high-water mark was last written.
    pub(super) mark_written_at: Duration,
    pub(super) meters: ChangeMetrics,
}

/// A lower bound for the real time, which advances with the monotonic clock.
#[derive(Clone, Copy)]
pub(super) struct TimeFloor {
    pub(super) time: UnixMillis,
    /// The monotonic time to which `time` refers.
    set_at: Duration,
}

impl TimeFloor {
    pub(super) fn zero(now: Duration) -> Self {
        Self { time: UnixMillis::default(), set_at: now }
    }

    fn at(self, now: Duration) -> UnixMillis {
        self.time.plus(now.saturating_sub(self.set_at))
    }
}

pub(super) struct MetadataFiles {
    pub(super) mark: MarkFile,
    pub(super) past: PastFile,
}

/// Cached handles of the metrics that every change updates. A lookup by name costs more than the update.
pub(super) struct ChangeMetrics {
    pub(super) index_bytes: Gauge,
    verify_seconds: Histogram,
    append_seconds: Histogram,
    revision: Gauge,
    pub(super) values_waiting_bytes: Gauge,
}

impl ChangeMetrics {
    pub(super) fn register() -> Self {
        Self {
            index_bytes: metrics::gauge!("cinnabar_feed_index_bytes"),
            verify_seconds: metrics::histogram!("cinnabar_feed_verify_seconds"),
            append_seconds: metrics::histogram!("cinnabar_feed_append_seconds"),
            revision: metrics::gauge!("cinnabar_feed_revision"),
            values_waiting_bytes: metrics::gauge!("cinnabar_feed_values_waiting_bytes"),
        }
    }
}

/// The state loaded at startup, before the log was replayed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Base {
    /// No stored state: the log has the whole chain, or is empty.
    #[default]
    Nothing,
    /// The table, at this position.
    Table(Position),
    /// The newest valid snapshot file, at this position. The table was missing, corrupt, or too old for the log to
    /// continue it.
    Snapshot(Position),
}

impl FollowerCore {
    /// Handles messages in order. If one fails, the valid ones before it are still made durable and published.
    ///
    /// # Errors
    /// [`FeedError`]. The module documentation says what to do after each kind.
    pub fn handle(&mut self, messages: Vec<SubscribeDown>) -> Result<HandleOutcome, FeedError> {
        self.check_layers()?;
        let began = self.parts.clock.monotonic();
        let before = (self.held.state.position(), self.checkpoint_time());

        // Verify the messages in memory.
        let mut outcome = HandleOutcome::default();
        let mut staged = StagedChanges::new(self.held.clone());
        let result = self.handle_messages(messages.into(), &mut staged, &mut outcome);
        if result.is_err() {
            self.unsigned.clear();
        }

        // Store and publish everything that was verified, even if a later message failed.
        self.make_durable(staged, &mut outcome, began)?;

        let has_advanced = before != (self.held.state.position(), self.checkpoint_time());
        self.discount_if_keys_withheld(has_advanced, &mut outcome);
        self.log_progress();
        result.map(|()| outcome)
    }

    fn handle_messages(
        &mut self,
        mut messages: VecDeque<SubscribeDown>,
        staged: &mut StagedChanges,
        outcome: &mut HandleOutcome,
    ) -> Result<(), FeedError> {
        let mut may_join = true;
        loop {
            // Verify consecutive batches as one, which takes only one signature check.
            if may_join
                && self.unsigned.is_empty()
                && let Some((count, joined)) = join_batches(&messages)
            {
                if self.stage_batch(joined, staged, outcome).is_ok() {
                    messages.drain(..count);
                } else {
                    // The combined batch failed to verify. Retry the batches one by one, so that the valid ones before
                    // the failure are still applied.
                    may_join = false;
                }
                continue;
            }

            let Some(message) = messages.pop_front() else { return Ok(()) };
            self.handle_message(message, staged, outcome)?;
        }
    }

    fn handle_message(
        &mut self,
        message: SubscribeDown,
        staged: &mut StagedChanges,
        outcome: &mut HandleOutcome,
    ) -> Result<(), FeedError> {
        let message = message.message.ok_or(VerifyError::Protocol("an empty message"))?;
        if !self.unsigned.is_empty() && !may_interrupt_batch(&message) {
            return Err(VerifyError::Unsigned { have: staged.held.state.position() }.into());
        }

        match message {
            Message::Welcome(welcome) if welcome.cluster[..] == self.options.cluster.as_bytes()[..] => Ok(()),
            Message::Welcome(_) => Err(VerifyError::Protocol("the server belongs to another cluster").into()),
            Message::Batch(batch) => self.stage_batch(batch, staged, outcome),
            Message::Checkpoint(checkpoint) => self.stage_checkpoint(&checkpoint.checkpoint_encoded, staged, outcome),
            Message::SnapshotBegin(begin) => {
                self.flush_staged(staged, outcome)?;
                self.begin_receiving(&begin)
            }
            Message::SnapshotChunk(chunk) => self.receive_chunk(&chunk, outcome),
            Message::SnapshotEnd(_) => {
                self.flush_staged(staged, outcome)?;
                self.install_snapshot(outcome)?;
                staged.held = self.held.clone();
                Ok(())
            }
            Message::Envelopes(envelopes) => {
                let _timed = self.time_disk_work();
                self.parts.keys.received(envelopes.envelopes);
                Ok(())
            }
            Message::Queued(queued) => {
                self.sender.queue_position = Some(queued.place);
                outcome.queued = true;
                Ok(())
            }
            // The follower's reporter and stream hooks handle these messages.
            Message::AckWanted(_) | Message::KeysBelow(_) | Message::Path(_) => Ok(()),
            Message::Generation(begun) => {
                self.flush_staged(staged, outcome)?;
                self.accept_generation(&begun)?;
                staged.held = self.held.clone();
                Ok(())
            }
            Message::Refused(rejected) => Err(self.handle_rejection(&rejected)),
        }
    }

    /// Converts a rejection into an error. A proven revocation is also passed to the relay.
    fn handle_rejection(&self, rejected: &proto::Refused) -> FeedError {
        let Some(node) = self.held.trust.verify_revocation(rejected) else {
            return rejection_to_error(rejected, self.held.state.position());
        };

        if let Some(relay) = &self.relay {
            relay.handle_revocation(node);
        }
        FeedError::Revoked { peer: String::new(), node, retry_after_ms: rejected.retry_after_ms }
    }

    /// Stages a batch or a part of one. The batch is verified when its signed statement arrives.
    fn stage_batch(
        &mut self,
        batch: proto::Batch,
        staged: &mut StagedChanges,
        outcome: &mut HandleOutcome,
    ) -> Result<(), FeedError> {
        let have = staged.held.state.position();
        // Drop any unfinished snapshot, because these change sets may advance the replica beyond it.
        self.abandon_snapshot();

        // Buffer the change sets until their signature arrives.
        self.buffer_unsigned(&batch.change_sets_encoded)?;
        if mutation::is_on(Mutation::StatementUnchecked) {
            outcome.fresh = true;
            return Ok(mutated::stage_unverified(mem::take(&mut self.unsigned), &batch.seal_encoded, staged)?);
        }
        if batch.seal_encoded.is_empty() {
            return Ok(());
        }

        // Verify the whole batch. A relay forwards it without waiting for the disk.
        let sets = mem::take(&mut self.unsigned).into_iter().map(read_change_set).collect::<Result<Vec<_>, _>>()?;
        let verified = verify_batch(&staged.held, &sets, &batch.seal_encoded)?;
        self.check_level(&verified.state)?;
        if let Some(relay) = &self.relay {
            relay.forward(&sets, &verified.state, Bytes::copy_from_slice(&batch.seal_encoded));
        }

        // Stage one log entry per change set. The last one carries the signature.
        for (index, set) in sets.iter().enumerate() {
            let signed = (index + 1 == sets.len()).then_some(&batch.seal_encoded[..]);
            staged.entries.push(record::encode(set.encoded(), signed));
        }
        staged.sets.extend(sets);

        self.hand_off(&verified);
        staged.held = verified;
        outcome.fresh = true;
        self.parts.publish.verified(staged.held.state.position());
        tracing::trace!(from = %have, to = %staged.held.state.position(), "batch verified");
        Ok(())
    }

    fn buffer_unsigned(&mut self, sets: &[Bytes]) -> Result<(), VerifyError> {
        if sets.is_empty() {
            return Err(VerifyError::Protocol("a batch without change sets"));
        }

        let bytes: usize = self.unsigned.iter().chain(sets).map(|set| set.len() + SET_OVERHEAD).sum();
        if bytes > self.options.unsigned_bytes_max {
            let max = self.options.unsigned_bytes_max as u64;
            return Err(VerifyError::TooLarge { what: "change sets without a signature", got: bytes as u64, max });
        }

        // Copy the change sets, because a slice of one small record would keep the large receive buffer in memory.
        self.unsigned.extend(sets.iter().map(|set| Bytes::copy_from_slice(set)));
        Ok(())
    }

    /// Discards a partly received snapshot, and this edge's position in the upstream's snapshot queue.
    fn abandon_snapshot(&mut self) {
        self.builder = None;
        self.sender.queue_position = None;
    }

    /// Rejects a state that has an unsupported feature level.
    pub(super) fn check_level(&self, after: &Propagated) -> Result<(), VerifyError> {
        let level = level_in_force(after);
        let known = self.options.level_max;
        if level > known {
            let detail =
                format!("it needs feature level {level}, but this node supports only up to {known}: upgrade this node");
            return Err(VerifyError::BadChangeSet { at: after.position(), detail });
        }
        Ok(())
    }

    fn stage_checkpoint(
        &mut self,
        encoded: &Bytes,
        staged: &mut StagedChanges,
        outcome: &mut HandleOutcome,
    ) -> Result<(), FeedError> {
        // An upstream sends no checkpoints during a snapshot, so any unfinished snapshot is obsolete.
        self.abandon_snapshot();
        if staged.held.signed.is_none() {
            return Err(VerifyError::Protocol("a checkpoint arrived before any state").into());
        }

        let base = staged.held.state.time_base();
        let newest =
            staged.checkpoint.as_ref().or(self.checkpoint.as_ref()).filter(|newest| newest.statement.position >= base);
        let last = newest.map(|checkpoint| checkpoint.statement.time).unwrap_or_default();

        match verify_checkpoint(&staged.held, last, encoded) {
            Ok(checkpoint) => {
                if let Some(relay) = &self.relay {
                    relay.fanout.add_checkpoint(&checkpoint);
                }
                staged.checkpoint = Some(checkpoint);
                self.clear_stranded();
                outcome.fresh = true;
            }
            // After a failover, the new upstream may be a checkpoint behind the previous one. So skip an old checkpoint
            // without closing the stream.
            Err(fault @ VerifyError::OldCheckpoint { .. }) => {
                fault.count_rejection();
                outcome.skipped.push(fault);
            }
            Err(fault) => return Err(fault.into()),
        }
        Ok(())
    }

    /// Makes staged changes durable and publishes them before the next message is handled.
    fn flush_staged(&mut self, staged: &mut StagedChanges, outcome: &mut HandleOutcome) -> Result<(), FeedError> {
        let so_far = mem::replace(staged, StagedChanges::new(staged.held.clone()));
        self.make_durable(so_far, outcome, self.parts.clock.monotonic())
    }

    /// Makes staged changes durable and publishes them. The order matters for a crash: append and fdatasync, write the
    /// high-water mark, and only then swap the state.
    fn make_durable(
        &mut self,
        staged: StagedChanges,
        outcome: &mut HandleOutcome,
        began: Duration,
    ) -> Result<(), FeedError> {
        if self.is_standby() {
            self.enforce_in_memory(staged);
            return Ok(());
        }

        let has_changes = !staged.sets.is_empty();
        let _timed = if has_changes { self.time_disk_work() } else { None };

        // Append the change sets to the log, and sync it.
        if has_changes {
            if mutation::is_on(Mutation::PublishedBeforeDurable) {
                self.swap_state(&staged.held);
            }
            if mutation::is_on(Mutation::HalfShown)
                && let Some(torn) = mutated::apply_half(&self.held, &staged.sets)
            {
                self.swap_state(&torn);
            }

            let verified = self.parts.clock.monotonic();
            self.meters.verify_seconds.record(verified.saturating_sub(began).as_secs_f64());
            self.append_to_log(staged.entries)?;
            let durable = self.parts.clock.monotonic();
            self.meters.append_seconds.record(durable.saturating_sub(verified).as_secs_f64());

            self.advance_held(staged.held, &staged.sets);
            self.save_past()?;
        }

        // Accept the checkpoint, unless it predates a restore or a time reset.
        let checkpoint = staged.checkpoint.filter(|checkpoint| checkpoint.statement.position >= self.time_base);
        let checkpointed = checkpoint.is_some();
        if let Some(checkpoint) = checkpoint {
            self.accept_checkpoint(checkpoint);
        }
        if !has_changes && !checkpointed {
            return Ok(());
        }

        // Write the high-water mark, and publish the state to readers.
        outcome.acknowledge = self.publish_held(checkpointed)?.or(outcome.acknowledge);
        Ok(())
    }

    fn accept_checkpoint(&mut self, checkpoint: Signed<CheckpointStatement>) {
        self.proven_time = self.proven_time.max(checkpoint.statement.time);

        // The real time is at least the checkpoint's signed time, even if the local wall clock shows an earlier one.
        let signed = subtract_skew(checkpoint.statement.time);
        let now = self.parts.clock.monotonic();
        self.wall_floor = TimeFloor { time: self.parts.clock.wall().max(signed), set_at: now };
        self.passed_floor = TimeFloor { time: self.surely_passed_time().max(signed), set_at: now };

        self.checkpoint = Some(checkpoint);
        self.hand_off_checkpoint();
    }

    fn append_to_log(&mut self, entries: Vec<Bytes>) -> Result<(), FeedError> {
        if mutation::is_on(Mutation::AcknowledgedBeforeDurable) {
            return Ok(());
        }

        let bytes = entries.iter().map(|entry| entry.len() as u64).sum();
        self.log_bytes += bytes;
        self.folding.count_changes(bytes, self.parts.clock.monotonic());
        wait_for_log("appended change sets", |done| self.log.append_here(self.reader.next_index(), entries, done))
    }

    /// Sets the held state to `next`. The change sets that led to it must be verified and durable.
    pub(super) fn advance_held(&mut self, next: VerifiedState, sets: &[Arc<ChangeSet>]) {
        debug_invariant!(next.state.position() >= self.held.state.position(), "the replica went backwards");
        self.held = next;
        self.follow_time_base();

        // The signature covers these change sets through the hash chain, so their times are authentic.
        self.proven_time = sets.last().map_or(self.proven_time, |set| set.header.time.max(self.proven_time));
        self.past.add_chain_points_of(sets, self.options.chain_point_every);
    }

    /// Discards the recorded control plane timestamps if the cluster was restored or its time was reset. The control
    /// plane's clock may have gone backwards, and new checkpoints would otherwise be rejected as old.
    pub(super) fn follow_time_base(&mut self) {
        let base = self.held.state.time_base();
        if mem::replace(&mut self.time_base, base) == base {
            return;
        }

        let zero = UnixMillis::default();
        let wall = self.parts.clock.wall();
        let floor = TimeFloor::zero(self.parts.clock.monotonic());
        self.proven_time = zero;
        self.checkpoint = None;
        self.wall_floor = floor;
        self.passed_floor = floor;

        if self.mark.position < base {
            let hold = self.mark.hold.map(|until| until.min(wall));
            self.mark = HighWaterMark { time: zero, wall, passed: None, checkpoint: None, hold, ..self.mark };
        }
    }

    /// Publishes the newest durable state to readers. After disk corruption, publishes nothing while that state may be
    /// older than what readers have already seen.
    pub(super) fn publish_held(&mut self, checkpointed: bool) -> Result<Option<DurablePosition>, FeedError> {
        if self.held.signed.is_none() {
            return Ok(None);
        }

        // After corruption, wait until the state has caught up with the high-water mark.
        let released = match self.mark.hold {
            Some(until) if self.proven_time <= until || self.held.state.position() < self.mark.position => {
                tracing::warn!(
                    position = %self.held.state.position(),
                    "damaged data found on disk; the replica will not be served until the control plane confirms \
                     that it is complete"
                );
                return Ok(None);
            }
            hold => hold.is_some(),
        };
        self.mark.hold = None;

        // Write the first checkpoint to disk immediately. An edge that restarts offline without a checkpoint does not
        // know its replica's age, so it cannot serve lookups.
        let first_checkpoint = checkpointed && self.mark.checkpoint.is_none();
        // Write the high-water mark before publishing, because readers must never see a state that is more than
        // `STRIDE` newer than the high-water mark on disk.
        if released || first_checkpoint || self.published.is_none() || self.newest_time() > self.mark.time.plus(STRIDE)
        {
            self.write_mark()?;
        }

        let position = self.held.state.position();
        if self.published < Some(position) {
            self.swap_state(&self.held);
            self.published = Some(position);
            self.meters.revision.set(position.revision.get() as f64);
        }

        if checkpointed && let Some(checkpoint) = &self.checkpoint {
            let position = checkpoint.statement.position;
            let time = checkpoint.statement.time;
            self.parts.publish.checkpoint(VerifiedCheckpoint { position, time, restored_wall: None, passed: time });
        }
        Ok(self.synced())
    }

    pub(super) fn swap_state(&self, held: &VerifiedState) {
        if let Some(signed) = held.signed {
            self.parts.publish.publish(Arc::new(ServedState { state: held.state.clone(), signed }));
        }
    }

    /// Returns the latest control plane time that is known for the replica, from a change set or a checkpoint.
    pub(super) fn newest_time(&self) -> UnixMillis {
        self.held.state.head().time.max(self.proven_time)
    }

    /// Returns a lower bound for the real time that does not depend on the local wall clock.
    pub(super) fn surely_passed_time(&self) -> UnixMillis {
        self.passed_floor.at(self.parts.clock.monotonic())
    }

    pub(super) fn write_mark(&mut self) -> Result<(), FeedError> {
        let now = self.parts.clock.monotonic();

        // After corruption, the high-water mark keeps its higher position until the edge has caught up.
        if self.mark.hold.is_none() || self.mark.position <= self.held.state.position() {
            self.mark.position = self.held.state.position();
            self.mark.chain_hash = Some(self.held.state.chain_hash());
        }

        self.mark.time = self.newest_time().max(self.mark.time);
        self.mark.wall = self.parts.clock.wall().max(self.wall_floor.at(now));
        self.mark.passed = Some(self.surely_passed_time());
        self.mark.checkpoint = self.checkpoint.as_ref().map(Signed::encode);
        self.mark_written_at = now;

        let _timed = self.time_disk_work();
        let Some(files) = &mut self.files else { return Ok(()) };
        files.mark.write(&self.mark).map_err(FeedError::disk("writing the high-water mark"))
    }

    /// Fails if any reader has found a layer unreadable. The caller then reopens the core, which rebuilds the table
    /// from the snapshot file and the log, or from the control plane.
    pub(super) fn check_layers(&self) -> Result<(), FeedError> {
        match self.held.state.layers().iter().find_map(|layer| layer.describe_failure()) {
            Some(cause) if !self.is_standby() => Err(FeedError::Table { cause: cause.to_owned() }),
            _ => Ok(()),
        }
    }

    /// Returns the durable position, which the follower sends when it subscribes. `None` if the edge has no replica.
    pub fn synced(&self) -> Option<DurablePosition> {
        self.held
            .signed
            .as_ref()
            .map(|_| DurablePosition { position: self.held.state.position(), chain_hash: self.held.state.chain_hash() })
    }

    /// Returns the position that readers see, or none if nothing is published.
    pub fn published(&self) -> Option<Position> {
        self.published
    }

    pub fn base(&self) -> Base {
        self.base
    }

    /// Returns the time of the last verified checkpoint.
    pub fn checkpoint_time(&self) -> Option<UnixMillis> {
        self.checkpoint.as_ref().map(|checkpoint| checkpoint.statement.time)
    }

    /// Returns the newest time that the control plane has signed for this replica.
    pub(super) const fn signed_time(&self) -> UnixMillis {
        self.proven_time
    }

    /// Returns a checkpoint's time if a trusted signer signed it. The checkpoint may be for any position, so it proves
    /// nothing about this replica.
    pub(super) fn read_checkpoint_time(&self, encoded: &Bytes) -> Option<UnixMillis> {
        let signed = Signed::<CheckpointStatement>::decode(encoded).ok()?;
        let CheckpointStatement { cluster, position, time, .. } = signed.statement;
        let is_ours = cluster == self.options.cluster
            && position.generation == self.held.state.generation()
            && position >= self.time_base;
        (is_ours && self.held.trust.verify("checkpoint", position, &signed).is_ok()).then_some(time)
    }

    /// Returns the request to continue an unfinished snapshot, if there is one.
    pub fn resume(&self) -> Option<proto::SnapshotResume> {
        self.builder.as_ref().map(SnapshotBuilder::resume)
    }

    /// Discards unsigned change sets after the stream has closed. The verified chunks of a snapshot are kept.
    pub fn forget_stream(&mut self) {
        self.unsigned.clear();
        self.held.trust.forget_announced();
        self.sender = Sender::default();
    }

    /// Whether to call [`FollowerCore::write_mark_if_due`]: the high-water mark is a minute old, or there is a table
    /// failure to report.
    pub fn mark_due(&self) -> bool {
        if self.check_layers().is_err() {
            return true;
        }
        self.held.signed.is_some() && self.parts.clock.monotonic().saturating_sub(self.mark_written_at) >= MARK_INTERVAL
    }

    /// Writes the high-water mark if it is a minute old. That keeps the recorded wall time current, even if the edge is
    /// without a control plane for days.
    ///
    /// # Errors
    /// [`FeedError::Disk`], or [`FeedError::Table`] if the table could not be read.
    pub fn write_mark_if_due(&mut self) -> Result<(), FeedError> {
        self.check_layers()?;
        if self.mark_due() { self.write_mark() } else { Ok(()) }
    }

    /// Makes the high-water mark durable, and closes all files. The directory can then be reopened with
    /// [`FollowerCore::open`].
    pub fn close(mut self) -> Result<(), FeedError> {
        if self.held.signed.is_some() {
            self.write_mark()?;
        }
        self.close_table();
        self.log.close().map_err(FeedError::log("closed"))
    }
}

/// Starts an operation on the edge log, and blocks until it is durable. `operation` names it in the error.
pub(super) fn wait_for_log<F>(operation: &'static str, start: impl FnOnce(Done) -> F) -> Result<(), FeedError>
where
    F: Future<Output = Result<(), Arc<LogError>>>,
{
    let (done, durable) = storage::completion();
    block_on(start(done)).and_then(|()| block_on(durable)).map_err(FeedError::log(operation))
}

/// Subtracts the tolerated clock skew from a control plane time.
pub(super) fn subtract_skew(time: UnixMillis) -> UnixMillis {
    UnixMillis::new(time.get().saturating_sub(SKEW.as_millis() as u64))
}

/// Whether this message may arrive between the parts of a batch. Any other message means that the sender left the batch
/// unsigned.
const fn may_interrupt_batch(message: &Message) -> bool {
    matches!(message, Message::Batch(_) | Message::Envelopes(_) | Message::AckWanted(_) | Message::Refused(_))
}

fn rejection_to_error(rejected: &proto::Refused, at: Position) -> FeedError {
    let kind = rejected.kind();
    let detail = rejected.message.chars().take(200).collect();
    let retry_after_ms = rejected.retry_after_ms;

    match kind {
        RefusedKind::Fork => VerifyError::Fork { at, detail, retry_after_ms }.into(),
        RefusedKind::Generation => VerifyError::OtherGeneration { at, detail, retry_after_ms }.into(),
        _ => FeedError::Rejected { peer: String::new(), kind: kind.as_str_name(), message: detail, retry_after_ms },
    }
}
