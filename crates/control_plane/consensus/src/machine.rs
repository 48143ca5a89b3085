//! Implements openraft's state machine on [`State`].
//!
//! The machine applies a batch of committed entries to a working copy of the state. Then, in this order, it passes the
//! audit entries to the audit log, makes the new state visible ([`Shared::visible_state`]), replies to the proposers,
//! and reports the change sets to the listener. The state is held in memory, and is rebuilt at startup from the newest
//! snapshot file and the log.
//!
//! Startup verifies the snapshot file's CRCs and state root. The hash of the whole file is checked only when it arrives
//! from the leader.
//!
//! **Invariants**
//! 1. A reply is sent only after its state is visible, so that a caller can read its own write.
//! 2. The visible state only moves forward in the log, or is replaced entirely by a newer snapshot.
//! 3. A snapshot file is written only after the audit entries that it covers are durable, because replay could not
//!    recreate them.
//!
//! **Failure**: The voter stops if a command cannot be decoded or applied, or if the audit sink fails. The entries that
//! precede such a command in its batch still become visible and get their replies.
//!
//! **Out of scope**: There is no on-disk table that is updated with each write. It would avoid the replay at startup,
//! but it cost a third of the CPU time of every write.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::{FutureExt, Stream, TryStreamExt, channel::oneshot};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, storage::RaftStateMachine};
use parking_lot::Mutex;
use seams::{
    Clock,
    mutation::{self, Mutation},
};
use state::{ChangeSet, Command, CommandBody, EncodedAuditEntry, State};
use tokio::sync::{Notify, SetOnce};
use types::{FeatureLevel, LogIndex, UnixMillis, debug_invariant};

use crate::{
    Runtime,
    audit::{AuditBacklog, AuditSink},
    error::StopReason,
    health::Vitals,
    integrity::{Integrity, hashes},
    offload::Offload,
    options::Applied,
    raft::{ApplyOutcome, EntryResponder, Proposal, Snapshot, SnapshotMeta, StoredMembership, Types},
    replay::{Replay, Retention},
    snapshot::{LogPosition, SnapshotFile, Snapshots},
    store::scrub_handle::ScrubHandle,
};

/// The maximum number of entries applied as one batch. Changes become visible only when the batch ends, so a larger
/// batch would delay replies.
const BATCH_ENTRIES_MAX: usize = 512;
/// A batch ends after this many bytes of commands.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// The parts of a voter that its handle and its state machine share.
pub(crate) struct Shared {
    pub(crate) visible: Mutex<State>,
    pub(crate) applied: Arc<dyn Applied>,
    pub(crate) audit: Arc<dyn AuditSink>,
    pub(crate) level_max: FeatureLevel,
    /// The first cause that stopped the voter.
    pub(crate) stopped: SetOnce<StopReason>,
    /// Forces a snapshot file at the next opportunity, even if the log is short.
    pub(crate) snapshot_requested: AtomicBool,
    /// Measures how much log a restart would have to replay after the newest snapshot file.
    pub(crate) replay: Mutex<Replay>,
    pub(crate) retention: Mutex<Retention>,
    /// Wakes the task that triggers snapshot files.
    pub(crate) snapshot_due: Notify,
    /// Why the last snapshot file could not be written. The voter continues, because the log still has the entries.
    pub(crate) snapshot_error: Mutex<Option<String>>,
    pub(crate) integrity: Arc<Integrity>,
    pub(crate) scrub: ScrubHandle,
    pub(crate) vitals: Vitals,
}

impl Shared {
    pub(crate) fn new(
        state: State,
        applied: Arc<dyn Applied>,
        audit: Arc<dyn AuditSink>,
        clock: Arc<dyn Clock>,
        level_max: FeatureLevel,
    ) -> Self {
        Self {
            visible: state.into(),
            applied,
            audit,
            level_max,
            stopped: SetOnce::new(),
            snapshot_requested: AtomicBool::new(false),
            replay: Mutex::default(),
            retention: Mutex::default(),
            snapshot_due: Notify::new(),
            snapshot_error: Mutex::default(),
            integrity: Arc::default(),
            scrub: ScrubHandle::default(),
            vitals: Vitals::new(clock),
        }
    }

    /// Stops the voter. If it has stopped already, the first reason stays.
    pub(crate) fn stop(&self, reason: StopReason) {
        let _ = self.stopped.set(reason);
    }

    /// Returns the state as applied here.
    pub(crate) fn visible_state(&self) -> State {
        self.visible.lock().clone()
    }

    /// Checks that this voter supports the feature level of a loaded or received state.
    pub(crate) fn check_feature_level(&self, state: &State) -> Result<(), StopReason> {
        let level = state.feature_level().map_err(|error| StopReason(types::with_causes(&error)))?;
        if level > self.level_max {
            let known = self.level_max;
            return Err(StopReason(format!(
                "the state needs feature level {level}, but this node supports up to {known}: upgrade this node"
            )));
        }
        Ok(())
    }
}

/// The state machine, which a task of openraft owns.
pub(crate) struct Machine<R> {
    core: Arc<Shared>,
    position: LogPosition,
    state: State,
    snapshots: Arc<Snapshots>,
    offload: Offload<R>,
    /// Completes when the audit log sync in progress finishes.
    audit_sync: Option<oneshot::Receiver<io::Result<()>>>,
    entries_between_files: u64,
}

/// The results of a batch of entries.
struct Batch<R: Runtime> {
    entries: usize,
    bytes: usize,
    responses: Vec<(openraft::storage::ApplyResponder<Types<R>>, ApplyOutcome)>,
    sets: Vec<Arc<ChangeSet>>,
    audit: Vec<EncodedAuditEntry>,
    tick: Option<UnixMillis>,
}

impl<R: Runtime> Batch<R> {
    fn new() -> Self {
        Self { entries: 0, bytes: 0, responses: Vec::new(), sets: Vec::new(), audit: Vec::new(), tick: None }
    }
}

impl<R: Runtime> Machine<R> {
    pub(crate) fn new(
        core: Arc<Shared>,
        position: LogPosition,
        snapshots: Arc<Snapshots>,
        offload: Offload<R>,
        entries_between_files: u64,
    ) -> Self {
        let state = core.visible_state();
        Self { core, position, state, snapshots, offload, audit_sync: None, entries_between_files }
    }

    /// Applies one entry to the working copy.
    fn apply_entry(&mut self, committed: EntryResponder<R>, batch: &mut Batch<R>) -> Result<(), StopReason> {
        let (entry, responder) = committed;
        let response = match entry.payload {
            EntryPayload::Blank => ApplyOutcome(None),
            EntryPayload::Membership(membership) => {
                self.position.membership = StoredMembership::new(Some(entry.log_id), membership);
                ApplyOutcome(None)
            }
            EntryPayload::Normal(command) => {
                if mutation::is_on(Mutation::AppliedTwice) {
                    self.apply_command(entry.log_id.index, &command, batch)?;
                }
                self.apply_command(entry.log_id.index, &command, batch)?
            }
        };

        self.position.applied = Some(entry.log_id);
        batch.entries += 1;
        if let Some(responder) = responder {
            batch.responses.push((responder, response));
        }
        Ok(())
    }

    fn apply_command(
        &mut self,
        index: u64,
        Proposal(bytes): &Proposal,
        batch: &mut Batch<R>,
    ) -> Result<ApplyOutcome, StopReason> {
        let stop = |error: &dyn std::error::Error| StopReason(format!("cannot apply log entry {index}: {error}"));

        // Stop at a command that this build does not support, before it changes anything.
        let command = Command::decode(bytes).map_err(|error| stop(&error))?;
        let index = LogIndex::new(index);
        self.state.check_level(index, &command, self.core.level_max).map_err(|halt| stop(&halt))?;

        // Apply the command. Occasionally keep a clone of the state, to compare its hash with the other voters'.
        let time_before = self.state.last_time();
        let outcome = self.state.apply(index, &command).map_err(|halt| stop(&halt))?;
        if hashes::is_sample_due(time_before, &self.state) {
            self.core.integrity.hashes.lock().sample = Some(self.state.clone());
        }

        // Collect the results for `publish`.
        batch.bytes += bytes.len();
        batch.sets.extend(outcome.change_set);
        batch.audit.extend(outcome.encoded_audit);
        match command.body {
            CommandBody::Tick if outcome.result.is_ok() => batch.tick = Some(self.state.last_time()),
            // Log time was reset, so drop any earlier tick of this batch. Otherwise a checkpoint would combine the old
            // time with the new state.
            CommandBody::ResetTime { .. } => batch.tick = None,
            _ => {}
        }
        Ok(ApplyOutcome(Some(outcome.result)))
    }

    /// Publishes the results of a batch. The order of the steps matters: see the module header.
    async fn publish(&mut self, batch: Batch<R>) -> Result<(), StopReason> {
        if batch.entries == 0 {
            return Ok(());
        }

        // No change may become visible without its audit entry.
        self.emit_audit(batch.audit)
            .await
            .map_err(|error| StopReason(format!("could not write to the audit log: {}", types::with_causes(&error))))?;

        // Expose the state before replying, so that callers can read their own writes.
        debug_invariant!(
            self.core.visible.lock().applied_index() <= self.state.applied_index(),
            "the visible state went backwards"
        );
        *self.core.visible.lock() = self.state.clone();
        self.core.vitals.record_applied();
        for (responder, response) in batch.responses {
            responder.send(response);
        }

        // Notify the listener, which replicates the changes to the edges.
        self.core.applied.applied(&batch.sets, &self.state);
        if let Some(time) = batch.tick {
            self.core.applied.ticked(&self.state, time);
        }

        // Account for the growth of the log, and request a snapshot file if one is due.
        metrics::histogram!("cinnabar_consensus_apply_batch_entries").record(batch.entries as f64);
        if let Some(id) = self.position.applied {
            metrics::gauge!("cinnabar_consensus_applied_index").set(id.index as f64);
            self.core.retention.lock().add(id.index, batch.bytes, self.state.stored_bytes());
        }

        let records = batch.sets.iter().map(|set| set.changes.len()).sum();
        let mut replay = self.core.replay.lock();
        replay.add(batch.entries, batch.bytes, records, batch.tick.is_some());
        if replay.is_snapshot_due(self.state.stored_bytes()) {
            self.core.snapshot_due.notify_one();
        }
        Ok(())
    }

    /// Passes audit entries to the sink, and starts a background sync if one is due. Only one sync runs at a time. This
    /// waits for it only if the sink's buffer is full, so a disk that hangs does not stop writes.
    async fn emit_audit(&mut self, entries: Vec<EncodedAuditEntry>) -> io::Result<()> {
        let backlog = self.core.audit.emit(entries, self.state.last_time())?;
        if backlog == AuditBacklog::Small {
            return Ok(());
        }

        if let Some(running) = &mut self.audit_sync {
            let synced = if backlog == AuditBacklog::Full { Some(running.await) } else { running.now_or_never() };
            let Some(synced) = synced else { return Ok(()) };
            self.audit_sync = None;
            synced.unwrap_or(Ok(()))?;
        }

        let (done, audit_sync) = oneshot::channel();
        let offload = self.offload;
        let core = self.core.clone();
        let sync = move || {
            let _timed = core.vitals.disk.start();
            core.audit.sync()
        };

        // Sync in the background. A failure is not lost, because the next sync or `emit` reports it.
        drop(R::spawn(async move { drop(done.send(offload.run(sync).await)) }));
        self.audit_sync = Some(audit_sync);
        Ok(())
    }

    fn stop_voter(&self, reason: StopReason) -> io::Error {
        tracing::error!(%reason, "the voter is stopping");
        self.core.stop(reason.clone());
        io::Error::other(reason)
    }
}

impl<R: Runtime> RaftStateMachine<Types<R>> for Machine<R> {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder<R>;

    async fn applied_state(&mut self) -> io::Result<(Option<crate::raft::LogId>, StoredMembership)> {
        Ok((self.position.applied, self.position.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<R>>> + Unpin + OptionalSend,
    {
        let _timed = self.core.vitals.apply.start();
        let mut batch = Batch::new();

        while let Some(entry) = entries.try_next().await? {
            if let Err(reason) = self.apply_entry(entry, &mut batch) {
                // The earlier entries are committed and applied, so publish them before stopping.
                self.publish(batch).await.map_err(|reason| self.stop_voter(reason))?;
                return Err(self.stop_voter(reason));
            }

            if batch.entries >= BATCH_ENTRIES_MAX || batch.bytes >= BATCH_BYTES_MAX {
                let full = std::mem::replace(&mut batch, Batch::new());
                self.publish(full).await.map_err(|reason| self.stop_voter(reason))?;
            }
        }

        self.publish(batch).await.map_err(|reason| self.stop_voter(reason))
    }

    /// openraft calls this after every `snapshot_entries` entries, and when this crate triggers a snapshot.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder<R>> {
        let wanted = self.core.snapshot_requested.swap(false, Ordering::Relaxed);
        let is_worthwhile =
            self.core.replay.lock().is_snapshot_worthwhile(self.state.stored_bytes(), self.entries_between_files);
        if force || wanted || is_worthwhile { Some(self.get_snapshot_builder().await) } else { None }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder<R> {
        *self.core.replay.lock() = Replay::default();
        SnapshotBuilder {
            core: self.core.clone(),
            position: self.position.clone(),
            state: self.state.clone(),
            snapshots: self.snapshots.clone(),
            offload: self.offload,
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, file: SnapshotFile) -> io::Result<()> {
        let _timed = self.core.vitals.apply.start();

        // Load and validate the leader's state.
        let snapshots = self.snapshots.clone();
        let (position, state) = self.offload.run(move || snapshots.install(&file)).await?;
        if position.applied != meta.last_log_id {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the snapshot file covers a different log entry than the leader announced",
            ));
        }
        self.core.check_feature_level(&state).map_err(|reason| self.stop_voter(reason))?;

        // Replace the local state with the snapshot's state.
        let state =
            if mutation::is_on(Mutation::SnapshotMerged) { merge_control_records(&self.state, state) } else { state };
        self.state = state;
        self.position = position;
        *self.core.replay.lock() = Replay::default();

        *self.core.visible.lock() = self.state.clone();
        self.core.vitals.record_applied();
        self.core.applied.replaced(&self.state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.newest().map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// A deliberate bug that tests must catch: keeps the old state's control-only records when a snapshot is installed.
fn merge_control_records(old: &State, snapshot: State) -> State {
    let mut records: BTreeMap<_, _> = old.records().filter(|(key, _)| !key.is_propagated()).collect();
    records.extend(snapshot.records());
    State::from_records(records).unwrap_or(snapshot)
}

/// Writes a snapshot file from an immutable copy of the state, while more entries are applied.
pub(crate) struct SnapshotBuilder<R> {
    core: Arc<Shared>,
    position: LogPosition,
    state: State,
    snapshots: Arc<Snapshots>,
    offload: Offload<R>,
}

impl<R: Runtime> RaftSnapshotBuilder<Types<R>> for SnapshotBuilder<R> {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshots = self.snapshots.clone();
        let position = self.position.clone();
        let state = self.state.clone();
        let core = self.core.clone();

        let written = self.offload.run(move || write_snapshot(&core, &snapshots, &position, &state));
        let (meta, snapshot) = written.await?;
        Ok(Snapshot { meta, snapshot })
    }
}

/// Syncs the audit log, and then writes a snapshot file. Blocks.
///
/// Returning an error would stop the voter. So if the audit sync succeeds and the snapshot write fails, this requests a
/// retry and returns the previous snapshot file.
fn write_snapshot(
    core: &Shared,
    snapshots: &Snapshots,
    position: &LogPosition,
    state: &State,
) -> io::Result<(SnapshotMeta, SnapshotFile)> {
    if !mutation::is_on(Mutation::AuditLeftBehind) {
        core.audit.sync()?;
    }

    let written = snapshots.write(position, state);
    *core.snapshot_error.lock() = written.as_ref().err().map(|error| types::with_causes(error));
    let Err(error) = &written else { return written };

    metrics::counter!("cinnabar_consensus_snapshots_failed_total").increment(1);
    tracing::error!(
        error = %types::with_causes(error),
        "could not write a snapshot file; retrying. No data is lost. Check the free disk space"
    );
    core.snapshot_requested.store(true, Ordering::Relaxed);
    Ok(snapshots.newest().unwrap_or_default())
}
