//! Stops a control plane that has lost history, as after a start from a VM snapshot.
//!
//! Such a control plane accepts revoked tokens again, and its edges reject whatever it writes. They hold the proof: a
//! position that it has signed, but no longer has. A node with that proof accepts no writes, serves no lookups and
//! signs no checkpoints. A restore then takes the lost changes from the edges.
//!
//! ```text
//! DATA/lost-history/position   a `SignedPosition` message: the highest lost position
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
use feed::has_trusted_signer;
use parking_lot::Mutex;
use prost::Message as _;
use runtime::{
    health::{Check, Readiness},
    jobs::{Job, JobResult, Outcome, step},
};
use state::{BatchStatement, CommandKind, Signed};
use types::Position;
use wire::{ErrorKind, internal::SignedPosition};

use crate::{core::Core, error::ApiError, keys::run_blocking};

const DIR: &str = "lost-history";
const POSITION_FILE: &str = "position";
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// What is needed to run `doctor`, save a backup and keep nodes connected. Edges replicate none of it.
const ALLOWED: [CommandKind; 3] = [CommandKind::NoteBackup, CommandKind::NoteCertificate, CommandKind::RecoverAccess];

/// The highest position that a control node is known to have lost.
#[derive(Clone)]
struct LostHistory {
    highest: Signed<BatchStatement>,
    /// The signer sets that lead to the signer of `highest`.
    signer_sets: Vec<Bytes>,
}

impl LostHistory {
    fn read(dir: &Path) -> io::Result<Option<Self>> {
        let Some(highest) = read_if_exists(&dir.join(POSITION_FILE))? else { return Ok(None) };
        let highest = SignedPosition::decode(&highest[..])?;
        Ok(Some(Self {
            highest: Signed::decode(&highest.seal_encoded).map_err(io::Error::other)?,
            signer_sets: highest.signer_sets_encoded,
        }))
    }

    const fn position(&self) -> Position {
        self.highest.statement.position
    }

    fn to_signed_position(&self) -> SignedPosition {
        SignedPosition { seal_encoded: self.highest.encode(), signer_sets_encoded: self.signer_sets.clone() }
    }

    fn write(&self, disk: &dyn seams::Disk, dir: &Path) -> io::Result<()> {
        disk.create_dir_all(dir)?;
        disk.replace(&dir.join(POSITION_FILE), &self.to_signed_position().encode_to_vec())
    }
}

pub(super) fn read_if_exists(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// Holds the evidence of a running node.
pub(crate) struct HistoryGuard {
    dir: PathBuf,
    lost: Mutex<Option<LostHistory>>,
    saved: Mutex<Option<Position>>,
}

impl HistoryGuard {
    pub(crate) fn open(data: &Path) -> Result<Self, crate::ControlError> {
        let dir = data.join(DIR);
        let failed = |source| crate::ControlError::Io { operation: "read", what: dir.display().to_string(), source };
        let lost = LostHistory::read(&dir).map_err(failed)?;
        let saved = Mutex::new(lost.as_ref().map(LostHistory::position));
        Ok(Self { dir, lost: Mutex::new(lost), saved })
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.lost.lock().is_some()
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
    Some(if lost > own {
        format!("has lost the changes after {own}, up to {lost}")
    } else {
        format!("has lost changes up to {lost}, and has written others up to {own}")
    })
}

/// Stops this node if `signed` proves that its cluster has lost history.
pub(crate) async fn compare(core: &Core, signed: Signed<BatchStatement>, sets: Vec<Bytes>) -> Result<(), ApiError> {
    let BatchStatement { cluster, position, chain_hash, .. } = signed.statement;
    if core.history.lost.lock().as_ref().is_some_and(|lost| lost.position() >= position) {
        return Ok(());
    }

    let state = core.newest_state().await?;
    let is_ours = cluster == core.cluster
        && position.generation == state.generation()
        && has_trusted_signer(state.propagated(), &sets, &signed);
    if is_ours && (position > state.position() || core.publisher.contradicts(position, chain_hash)) {
        let mut lost = core.history.lost.lock();
        if lost.as_ref().is_none_or(|lost| lost.position() < position) {
            *lost = Some(LostHistory { highest: signed, signer_sets: sets });
        }
        suspend_lookups(core);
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
    let extent = Some(lost.position());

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
    let position = lost.to_signed_position();

    let members = core.consensus.membership();
    let mut offers = Vec::new();
    for (node, address) in members.voters.into_iter().chain(members.learners).filter(|(node, _)| *node != core.node) {
        offers.push(enrol::offer_position(&*core.clock, core.transport.channel(node, &address)?, position.clone()));
    }

    // Failing the job would back off, and leave a returning member uninformed for longer.
    for error in futures::future::join_all(offers).await.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "cannot tell a control node about the lost history");
    }
    Ok(Outcome::Done)
}
