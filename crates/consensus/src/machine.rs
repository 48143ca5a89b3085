//! Implements openraft's state machine on [`State`].
//!
//! The machine applies a batch of committed entries to a working copy. Then it hands the audit entries to the audit
//! log, shows the new state ([`Shared::shown_state`]), sends the replies to the proposers, and reports the change sets
//! to the listener, in this order. The state lives in memory. On disk are the log and, now and then, a new snapshot
//! file. The next start rebuilds the state from them.
//!
//! **Invariants**
//! 1. A reply is sent only after its state is shown, so that a caller can read its own write.
//! 2. The shown state only moves forward in the log, or is replaced as a whole by a snapshot that is further.
//! 3. A snapshot file is written only after the audit entries behind it are durable, because replay could not make them
//!    again.
//!
//! **Failure**: A command that cannot be decoded or applied stops the voter, and so does an audit sink that fails. The
//! entries of the batch before such a command are still shown and answered.
//!
//! **Left out**: There is no table on disk that follows each write. It would save the replay at a start, but it took a
//! third of the processor time of every write.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::{Stream, TryStreamExt, channel::oneshot};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, storage::RaftStateMachine};
use parking_lot::Mutex;
use seams::{
    Clock,
    mutation::{self, Mutation},
};
use state::{AuditEntry, ChangeSet, Command, CommandBody, State};
use tokio::sync::{Notify, SetOnce};
use types::{FeatureLevel, LogIndex, UnixMillis};

use crate::{
    Runtime,
    audit::AuditSink,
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

/// How many entries may be applied before their changes are shown. This bounds the wait of the first one.
const BATCH_ENTRIES_MAX: usize = 512;
/// A batch ends after this many bytes of commands.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// The parts of a voter that its handle and its state machine share.
pub(crate) struct Shared {
    pub(crate) shown: Mutex<State>,
    pub(crate) applied: Arc<dyn Applied>,
    pub(crate) audit: Arc<dyn AuditSink>,
    pub(crate) level_max: FeatureLevel,
    /// The first cause that stopped the voter.
    pub(crate) stopped: SetOnce<StopReason>,
    /// Set to have a snapshot file written at the next occasion, even if it does not pay.
    pub(crate) file_wanted: AtomicBool,
    /// The log above the newest snapshot file.
    pub(crate) replay: Mutex<Replay>,
    pub(crate) retention: Mutex<Retention>,
    /// Wakes the task that asks openraft for a snapshot file.
    pub(crate) file_due: Notify,
    /// The reason why the last snapshot file could not be written. The log keeps the entries that the file would have
    /// covered, so the voter goes on.
    pub(crate) file_trouble: Mutex<Option<String>>,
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
            shown: state.into(),
            applied,
            audit,
            level_max,
            stopped: SetOnce::new(),
            file_wanted: AtomicBool::new(false),
            replay: Mutex::default(),
            retention: Mutex::default(),
            file_due: Notify::new(),
            file_trouble: Mutex::default(),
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
    pub(crate) fn shown_state(&self) -> State {
        self.shown.lock().clone()
    }

    /// Checks that this voter supports the feature level of a state that others made.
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
    standing: LogPosition,
    state: State,
    snapshots: Arc<Snapshots>,
    offload: Offload<R>,
    /// Completes when the running sync of the audit log has ended.
    auditing: Option<oneshot::Receiver<io::Result<()>>>,
    entries_between_files: u64,
}

/// The results of a batch of entries.
struct Batch<R: Runtime> {
    entries: usize,
    bytes: usize,
    responses: Vec<(openraft::storage::ApplyResponder<Types<R>>, ApplyOutcome)>,
    sets: Vec<Arc<ChangeSet>>,
    audit: Vec<AuditEntry>,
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
        standing: LogPosition,
        snapshots: Arc<Snapshots>,
        offload: Offload<R>,
        entries_between_files: u64,
    ) -> Self {
        let state = core.shown_state();
        Self { core, standing, state, snapshots, offload, auditing: None, entries_between_files }
    }

    /// Applies one entry to the working copy.
    fn apply_entry(&mut self, (entry, responder): EntryResponder<R>, batch: &mut Batch<R>) -> Result<(), StopReason> {
        let response = match entry.payload {
            EntryPayload::Blank => ApplyOutcome(None),
            EntryPayload::Membership(membership) => {
                self.standing.membership = StoredMembership::new(Some(entry.log_id), membership);
                ApplyOutcome(None)
            }
            EntryPayload::Normal(command) => {
                if mutation::is_on(Mutation::AppliedTwice) {
                    self.apply_command(entry.log_id.index, &command, batch)?;
                }
                self.apply_command(entry.log_id.index, &command, batch)?
            }
        };
        self.standing.applied = Some(entry.log_id);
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
        let command = Command::decode(bytes).map_err(|error| stop(&error))?;
        let index = LogIndex::new(index);
        self.state.check_level(index, &command, self.core.level_max).map_err(|halt| stop(&halt))?;

        let time_before = self.state.last_time();
        let outcome = self.state.apply(index, &command).map_err(|halt| stop(&halt))?;
        if hashes::is_sample_due(time_before, &self.state) {
            self.core.integrity.hashes.lock().sample = Some(self.state.clone());
        }

        batch.bytes += bytes.len();
        batch.sets.extend(outcome.change_set);
        batch.audit.extend(outcome.audit);
        match command.body {
            CommandBody::Tick if outcome.result.is_ok() => batch.tick = Some(self.state.last_time()),
            // A time from before the reset must not be signed for the state after it.
            CommandBody::ResetTime { .. } => batch.tick = None,
            _ => {}
        }
        Ok(ApplyOutcome(Some(outcome.result)))
    }

    /// Shows the results of a batch, in the order that the module header gives.
    async fn publish(&mut self, batch: Batch<R>) -> Result<(), StopReason> {
        if batch.entries == 0 {
            return Ok(());
        }
        self.emit_audit(batch.audit)
            .await
            .map_err(|error| StopReason(format!("could not write to the audit log: {}", types::with_causes(&error))))?;
        *self.core.shown.lock() = self.state.clone();
        self.core.vitals.record_applied();
        for (responder, response) in batch.responses {
            responder.send(response);
        }
        self.core.applied.applied(&batch.sets, &self.state);
        if let Some(time) = batch.tick {
            self.core.applied.ticked(&self.state, time);
        }
        metrics::histogram!("cinnabar_consensus_apply_batch_entries").record(batch.entries as f64);
        if let Some(id) = self.standing.applied {
            metrics::gauge!("cinnabar_consensus_applied_index").set(id.index as f64);
            self.core.retention.lock().add(id.index, batch.bytes, self.state.stored_bytes());
        }
        let records = batch.sets.iter().map(|set| set.changes.len()).sum();
        let mut replay = self.core.replay.lock();
        replay.add(batch.entries, batch.bytes, records, batch.tick.is_some());
        if replay.is_file_due(self.state.stored_bytes()) {
            self.core.file_due.notify_one();
        }
        Ok(())
    }

    /// Hands audit entries to the sink. A background task stores them, one group at a time. If the next group is due
    /// before that, this waits for the task.
    async fn emit_audit(&mut self, entries: Vec<AuditEntry>) -> io::Result<()> {
        if !self.core.audit.emit(entries, self.state.last_time())? {
            return Ok(());
        }
        if let Some(auditing) = self.auditing.take() {
            auditing.await.unwrap_or(Ok(()))?;
        }
        let (done, auditing) = oneshot::channel();
        let offload = self.offload;
        let core = self.core.clone();
        let sync = move || {
            let _timed = core.vitals.disk.start();
            core.audit.sync()
        };
        // Nobody joins this task. The next group waits for its end, and the next `emit` reports a failure too.
        drop(R::spawn(async move { drop(done.send(offload.run(sync).await)) }));
        self.auditing = Some(auditing);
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
        Ok((self.standing.applied, self.standing.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<R>>> + Unpin + OptionalSend,
    {
        let _timed = self.core.vitals.apply.start();
        let mut batch = Batch::new();
        while let Some(entry) = entries.try_next().await? {
            if let Err(reason) = self.apply_entry(entry, &mut batch) {
                // The entries before this one are committed and applied. Show and answer them before the voter stops.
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

    /// openraft calls this after every `snapshot_entries` entries, and when a file is due or wanted.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder<R>> {
        let wanted = self.core.file_wanted.swap(false, Ordering::Relaxed);
        let pays = self.core.replay.lock().file_pays(self.state.stored_bytes(), self.entries_between_files);
        if force || wanted || pays { Some(self.get_snapshot_builder().await) } else { None }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder<R> {
        *self.core.replay.lock() = Replay::default();
        SnapshotBuilder {
            core: self.core.clone(),
            standing: self.standing.clone(),
            state: self.state.clone(),
            snapshots: self.snapshots.clone(),
            offload: self.offload,
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, file: SnapshotFile) -> io::Result<()> {
        let _timed = self.core.vitals.apply.start();
        let snapshots = self.snapshots.clone();
        let (standing, state) = self.offload.run(move || snapshots.install(&file)).await?;
        if standing.applied != meta.last_log_id {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the snapshot file covers a different log entry than the leader announced",
            ));
        }
        self.core.check_feature_level(&state).map_err(|reason| self.stop_voter(reason))?;
        let state = if mutation::is_on(Mutation::SnapshotMerged) { on_top(&self.state, state) } else { state };
        self.state = state;
        self.standing = standing;
        *self.core.replay.lock() = Replay::default();
        *self.core.shown.lock() = self.state.clone();
        self.core.vitals.record_applied();
        self.core.applied.replaced(&self.state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.newest().map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// Returns the snapshot's state with those old records added that only control nodes hold. Only a mutation does this.
fn on_top(old: &State, snapshot: State) -> State {
    let mut records: BTreeMap<_, _> = old.records().filter(|(key, _)| !key.is_propagated()).collect();
    records.extend(snapshot.records());
    State::from_records(records).unwrap_or(snapshot)
}

/// Writes a snapshot file from an immutable copy of the state, while more entries are applied.
pub(crate) struct SnapshotBuilder<R> {
    core: Arc<Shared>,
    standing: LogPosition,
    state: State,
    snapshots: Arc<Snapshots>,
    offload: Offload<R>,
}

impl<R: Runtime> RaftSnapshotBuilder<Types<R>> for SnapshotBuilder<R> {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshots = self.snapshots.clone();
        let standing = self.standing.clone();
        let state = self.state.clone();
        let core = self.core.clone();
        let written = self.offload.run(move || {
            if !mutation::is_on(Mutation::AuditLeftBehind) {
                core.audit.sync()?;
            }
            let written = snapshots.write(&standing, &state);
            *core.file_trouble.lock() = written.as_ref().err().map(|error| types::with_causes(error));
            Ok(written.unwrap_or_else(|error| {
                metrics::counter!("cinnabar_consensus_snapshots_failed_total").increment(1);
                tracing::error!(
                    error = %types::with_causes(&error),
                    "could not write a snapshot file; retrying. No data is lost. Check the free disk space"
                );
                core.file_wanted.store(true, Ordering::Relaxed);
                snapshots.newest().unwrap_or_default()
            }))
        });
        let (meta, snapshot) = written.await?;
        Ok(Snapshot { meta, snapshot })
    }
}
