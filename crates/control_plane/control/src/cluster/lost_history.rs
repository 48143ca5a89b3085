//! Stops a control plane that has lost history, as after a start from a VM snapshot.
//!
//! Such a control plane accepts revoked tokens again, and its edges reject whatever it writes. They hold the proof: a
//! position that it has signed, but no longer has. A node with that proof accepts no writes, serves no lookups and
//! signs no checkpoints. It saves the edge's replica, from which `backup restore --from-data` repeats the revocations.
//!
//! ```text
//! DATA/lost-history/position   a `SignedPosition` message: the highest lost position
//! DATA/lost-history/replica    a `feed::SignedReplica`, once an edge has sent it
//! ```
//!
//! **Invariants**
//! 1. Only a signature by a current, unrevoked signer or its successor is proof. Each node checks that itself.
//! 2. A position is compared with a state that a quorum has just confirmed, so lagging is never taken for a loss.
//! 3. Stopping waits for no disk, and a restart does not undo it.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use feed::{SignedReplica, has_trusted_signer};
use parking_lot::Mutex;
use prost::Message as _;
use runtime::{
    health::{Check, Readiness},
    jobs::{Job, JobResult, Outcome, step},
};
use state::{BatchStatement, CommandKind, Signed, Statement};
use tokio::sync::Semaphore;
use types::{ClusterId, Position};
use wire::{ErrorKind, internal::SignedPosition};

use crate::{core::Core, error::ApiError, keys::run_blocking};

const DIR: &str = "lost-history";
const POSITION_FILE: &str = "position";
const REPLICA_FILE: &str = "replica";
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Each upload needs the memory of a replica. With two, one stalled edge does not hold up the others.
const UPLOADS_MAX: usize = 2;

/// What is needed to run `doctor`, save a backup and keep nodes connected. Edges replicate none of it.
const ALLOWED: [CommandKind; 3] = [CommandKind::NoteBackup, CommandKind::NoteCertificate, CommandKind::RecoverAccess];

/// What a control node knows about the history that it has lost.
#[derive(Clone)]
pub struct LostHistory {
    highest: Signed<BatchStatement>,
    /// The signer sets that lead to the signer of `highest`.
    signer_sets: Vec<Bytes>,
    /// The newest replica that has arrived. Its checkpoint, if any, is from after the two histories parted.
    pub replica: Option<SignedReplica>,
}

impl LostHistory {
    /// Reads the evidence in a control node's data directory, if there is any. Blocks.
    pub fn read(data: &Path, cluster: ClusterId) -> io::Result<Option<Self>> {
        let Some(highest) = read_if_exists(&data.join(DIR).join(POSITION_FILE))? else { return Ok(None) };
        let highest = SignedPosition::decode(&highest[..])?;
        let replica = read_if_exists(&data.join(DIR).join(REPLICA_FILE))?;
        let replica = replica.map(|bytes| SignedReplica::decode(cluster, bytes.into()));

        Ok(Some(Self {
            highest: Signed::decode(&highest.seal_encoded).map_err(io::Error::other)?,
            signer_sets: highest.signer_sets_encoded,
            replica: replica.transpose().map_err(io::Error::other)?,
        }))
    }

    pub fn position(&self) -> Position {
        self.highest.statement.position
    }

    pub fn replica_position(&self) -> Option<Position> {
        self.replica.as_ref().map(|replica| replica.state.position())
    }

    fn to_signed_position(&self) -> SignedPosition {
        SignedPosition { seal_encoded: self.highest.encode(), signer_sets_encoded: self.signer_sets.clone() }
    }

    fn measure_extent(&self) -> Extent {
        Extent { position: self.position(), replica: self.replica_position() }
    }

    fn write(&self, disk: &dyn seams::Disk, dir: &Path) -> io::Result<()> {
        disk.create_dir_all(dir)?;
        disk.replace(&dir.join(POSITION_FILE), &self.to_signed_position().encode_to_vec())?;
        self.replica.as_ref().map_or(Ok(()), |replica| disk.replace(&dir.join(REPLICA_FILE), &replica.encode()))
    }
}

pub(super) fn read_if_exists(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

#[derive(Clone, Copy, PartialEq)]
struct Extent {
    position: Position,
    replica: Option<Position>,
}

/// Holds the evidence of a running node.
pub(crate) struct HistoryGuard {
    dir: PathBuf,
    lost: Mutex<Option<LostHistory>>,
    saved: Mutex<Option<Extent>>,
    pub(crate) uploads: Semaphore,
}

impl HistoryGuard {
    pub(crate) fn open(data: &Path, cluster: ClusterId) -> Result<Self, crate::ControlError> {
        let dir = data.join(DIR);
        let failed = |source| crate::ControlError::Io { operation: "read", what: dir.display().to_string(), source };
        let lost = LostHistory::read(data, cluster).map_err(failed)?;

        let saved = Mutex::new(lost.as_ref().map(LostHistory::measure_extent));
        Ok(Self { dir, lost: Mutex::new(lost), saved, uploads: Semaphore::new(UPLOADS_MAX) })
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.lost.lock().is_some()
    }

    pub(crate) fn list_signer_sets(&self) -> Vec<Bytes> {
        self.lost.lock().as_ref().map(|lost| lost.signer_sets.clone()).unwrap_or_default()
    }

    pub(crate) fn check_write(&self, kind: CommandKind) -> Result<(), ApiError> {
        if !self.is_lost() || ALLOWED.contains(&kind) {
            return Ok(());
        }
        let message = "the control plane has lost changes that its edges hold, so it accepts no writes: run \
             `cinnabar doctor`";
        Err(ApiError::new(ErrorKind::Unavailable, message))
    }
}

/// Describes the loss, as text to print after the node's name.
pub(crate) fn describe(core: &Core) -> Option<String> {
    let lost = core.history.lost.lock().as_ref()?.position();
    let own = core.consensus.local_state().position();
    let is_saved = core.history.saved.lock().is_some_and(|saved| saved.replica >= Some(lost));

    let loss = if lost > own {
        format!("has lost the changes after {own}, up to {lost}")
    } else {
        format!("has lost changes up to {lost}, and has written others up to {own}")
    };
    Some(format!("{loss}; an edge's copy is {}", if is_saved { "saved" } else { "not saved yet" }))
}

/// Whether `signed`, which attests `batch`, proves that this node's cluster has lost history.
async fn is_proof<T: Statement + Sync>(
    core: &Core,
    sets: &[Bytes],
    signed: &Signed<T>,
    batch: BatchStatement,
) -> Result<bool, ApiError> {
    let state = core.newest_state().await?;
    let is_ours = batch.cluster == core.cluster
        && batch.position.generation == state.generation()
        && has_trusted_signer(state.propagated(), sets, signed);

    Ok(is_ours && (batch.position > state.position() || core.publisher.contradicts(batch.position, batch.chain_hash)))
}

/// Stops this node if `signed` proves a loss. Returns true if the replica at that position is needed.
pub(crate) async fn compare(core: &Core, signed: Signed<BatchStatement>, sets: Vec<Bytes>) -> Result<bool, ApiError> {
    let position = signed.statement.position;
    let has_replica = core.history.lost.lock().as_ref().is_some_and(|lost| lost.replica_position() >= Some(position));
    if has_replica || !is_proof(core, &sets, &signed, signed.statement).await? {
        return Ok(false);
    }

    let mut lost = core.history.lost.lock();
    let lost = lost.get_or_insert(LostHistory { highest: signed, signer_sets: sets.clone(), replica: None });
    if position > lost.position() {
        lost.highest = signed;
        lost.signer_sets = sets;
    }
    suspend_lookups(core);
    Ok(true)
}

/// Keeps a replica for whose position [`compare`] has returned true.
pub(crate) async fn keep_replica(core: &Core, mut replica: SignedReplica) -> Result<(), ApiError> {
    // A restore spares what is newer than the checkpoint. With an old one, an edge could hide revocations.
    if let Some(checkpoint) = &replica.checkpoint
        && !is_proof(core, &core.history.list_signer_sets(), checkpoint, checkpoint.statement.batch()).await?
    {
        replica.checkpoint = None;
    }

    if let Some(lost) = &mut *core.history.lost.lock()
        && lost.replica_position() < Some(replica.state.position())
    {
        lost.replica = Some(replica);
    }
    Ok(())
}

fn suspend_lookups(core: &Core) {
    if let Some(lookups) = &core.lookups {
        lookups.serving().set_suspended(true);
    }
}

/// Call this before lookups are served.
pub(crate) fn start_jobs(core: &Arc<Core>, readiness: Readiness) {
    if core.history.is_lost() {
        suspend_lookups(core);
    }

    let watched = core.clone();
    let mut check: Option<Check> = None;
    core.jobs.watch(Job::new("check_history", CHECK_INTERVAL), move || {
        let Some(loss) = describe(&watched) else { return };
        if check.is_none() {
            tracing::error!("this node {loss}. Writes, lookups and checkpoints have stopped: run `cinnabar doctor`");
        }
        check.get_or_insert_with(|| readiness.check("history")).not_ready(format!("{loss}: run `cinnabar doctor`"));
    });

    let saving = Job { writes_files: true, ..Job::new("save_lost_history", CHECK_INTERVAL) };
    core.jobs.start(saving, core.clone(), |core| step(save_if_changed(core)));
    core.jobs.start(Job::new("offer_history", CHECK_INTERVAL), core.clone(), |core| step(tell_peers(core)));
}

async fn save_if_changed(core: &Core) -> JobResult {
    let Some(lost) = core.history.lost.lock().clone() else { return Ok(Outcome::Done) };
    let extent = Some(lost.measure_extent());

    if *core.history.saved.lock() != extent {
        let disk = core.enrolment.disk.clone();
        let dir = core.history.dir.clone();
        run_blocking(move || lost.write(&*disk, &dir)).await??;
        *core.history.saved.lock() = extent;
    }
    Ok(Outcome::Done)
}

/// Keeps telling every member, because one may return at any time.
async fn tell_peers(core: &Core) -> JobResult {
    let Some(lost) = core.history.lost.lock().clone() else { return Ok(Outcome::Done) };
    let position = lost.replica.as_ref().map_or_else(|| lost.to_signed_position(), SignedReplica::to_signed_position);

    let members = core.consensus.membership();
    let mut offers = Vec::new();
    for (node, address) in members.voters.into_iter().chain(members.learners).filter(|(node, _)| *node != core.node) {
        let replica = lost.replica.clone();
        let read_replica = move || replica.into_iter().flat_map(|replica| replica.to_messages());
        offers.push(enrol::offer_history(
            &*core.clock,
            core.transport.channel(node, &address)?,
            position.clone(),
            read_replica,
        ));
    }

    // Failing the job would back off, and leave a returning member uninformed for longer.
    for error in futures::future::join_all(offers).await.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "cannot tell a control node about the lost history");
    }
    Ok(Outcome::Done)
}
