//! Reads the data directory of a stopped control node. When quorum is permanently lost, that directory may be the last
//! copy of the cluster, and is newer than any backup.
//!
//! **Invariants**
//! 1. Nothing in the directory is written, created or removed.
//! 2. A running node is rejected, and no node can start while its directory is being read.

mod shadow;

use std::{
    fs::{File, TryLockError},
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use cli_core::{Failure, FromData, Global, Output, failed, misused};
use consensus::{AuditLog, AuditOptions, LogCorruption, Salvaged};
use feed::SigningKey;
use keeper::{KeeperError, KeyName, KeyStore};
use runtime::config::{self, ControlConfig};
use state::{AuditEntry, State, record::SignerSetRecord};
use types::{ClusterId, NodeId, NodeName};

use crate::{blocking::block_on, key_files::read_recovery_key};
use shadow::ShadowDisk;

const READ_BATCH_BYTES: usize = 1 << 20;

pub(crate) struct StoppedNode {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) name: NodeName,
    pub(crate) salvaged: Salvaged,
    /// The current signer set, which includes this node.
    pub(crate) signers: SignerSetRecord,
    pub(crate) key: SigningKey,
    /// The node's previous public signing keys.
    pub(crate) previous_keys: Vec<[u8; 32]>,
    dir: PathBuf,
    _lock: Option<File>,
}

/// Checks that `dir` belongs to a control node that is not running, and keeps it from starting.
pub(crate) fn lock_data_dir(dir: &Path) -> Result<Option<File>, Failure> {
    let shown = dir.display();
    let raft = dir.join("raft");
    match raft.join("log").metadata() {
        Ok(_) => {}
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Err(Failure::usage(format!(
                "{shown} has no raft/log: specify the `node.data_dir` of a control node that has run before"
            )));
        }
        Err(error) => return Err(Failure::failed(format!("cannot read {shown}: {error}"))),
    }

    acquire_shared_lock(dir)
}

pub(crate) fn replay_log(dir: &Path, accepts_prefix: bool) -> Result<Salvaged, Failure> {
    let reject = |problem: &str, last_resort: &str| {
        Failure::failed(format!(
            "cannot read the state in {}: {problem}. Use another surviving node, or restore a backup \
             directory{last_resort}",
            dir.display()
        ))
    };
    let salvaged = consensus::salvage(Arc::new(ShadowDisk::default()), &dir.join("raft"))
        .map_err(|error| reject(&types::with_causes(&error), ""))?;

    match &salvaged.corruption {
        Some(LogCorruption::Truncating(problem)) if !accepts_prefix => {
            let last_resort = format!(
                ". This log is intact up to {}: get that part with `cinnabar backup save FILE --from-data DIR \
                 --intact-prefix`",
                describe_end(&salvaged.state)
            );
            Err(reject(problem, &last_resort))
        }
        _ => Ok(salvaged),
    }
}

pub(crate) fn open_audit_log(dir: &Path) -> Result<AuditLog, Failure> {
    AuditLog::open(Arc::new(ShadowDisk::default()), AuditOptions::new(dir.join("audit"))).map_err(failed)
}

/// Calls `visit` with each entry in a range of sequence numbers, and with its stored bytes.
pub(crate) fn visit_audit_entries(
    salvaged: &Salvaged,
    log: &AuditLog,
    numbers: Range<u64>,
    mut visit: impl FnMut(&AuditEntry, &Bytes) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (held_from, stored_end) = log.bounds();
    let mut next = numbers.start.max(held_from);
    loop {
        let entries = log.read(next..stored_end.min(numbers.end), READ_BATCH_BYTES).map_err(failed)?;
        let Some((last, _)) = entries.last() else { break };
        next = last + 1;
        for (_, stored) in &entries {
            visit(&AuditEntry::decode(stored).map_err(failed)?, stored)?;
        }
    }

    // A node stores an entry up to a second after applying its command, so the newest exist only in the Raft log.
    let mut unstored =
        salvaged.audit.iter().filter(|entry| entry.sequence >= stored_end && numbers.contains(&entry.sequence));
    unstored.try_for_each(|entry| visit(entry, &entry.encode()))
}

fn describe_end(state: &State) -> String {
    format!("position {}, {}", state.position(), runtime::date(state.last_time().get()))
}

impl StoppedNode {
    /// Loads the node's signing key and replays its whole log. This call blocks.
    pub(crate) fn read(global: &Global, dir: &Path, arguments: &FromData) -> Result<Self, Failure> {
        let shown = dir.display();
        let lock = lock_data_dir(dir)?;
        let (newest, previous) = open_signing_keys(global, dir, arguments)?;
        let salvaged = replay_log(dir, arguments.intact_prefix)?;

        let state = &salvaged.state;
        let Some((settings, signers)) = state.settings().map_err(failed)?.zip(state.signer_set().map_err(failed)?)
        else {
            return Err(Failure::failed(format!("{shown} has no state: the node was never added to its cluster")));
        };

        // Identify the node by whichever of its signing keys is in the signer set.
        let previous_keys = previous.iter().map(SigningKey::public).collect();
        let find_node =
            |key: SigningKey| Some((signers.keys.iter().find(|member| member.key == key.public())?.node, key));
        let Some((node, key)) = previous.into_iter().chain([newest]).find_map(find_node) else {
            return Err(Failure::failed(format!(
                "the node in {shown} is not in its cluster's signer set: it was removed, or its log ends before \
                 it joined. Use another node's data directory"
            )));
        };
        let record = state
            .node(node)
            .map_err(failed)?
            .ok_or_else(|| Failure::failed(format!("the registry in {shown} has no record of this node")))?;

        Ok(Self {
            cluster: settings.cluster,
            node,
            name: record.name,
            salvaged,
            signers,
            key,
            previous_keys,
            dir: dir.to_owned(),
            _lock: lock,
        })
    }

    pub(crate) fn open_audit_log(&self) -> Result<AuditLog, Failure> {
        open_audit_log(&self.dir)
    }

    /// Warns the operator that writes after the end of this node's log are missing.
    pub(crate) fn warn_about_log_end(&self, out: Output) {
        let Salvaged { state, unconfirmed, end: (term, index), .. } = &self.salvaged;
        let name = &self.name;
        let time = runtime::date(state.last_time().get());
        out.warn(&format!(
            "the log of {name} ends at term {term}, index {index}, {time}. Writes that never reached this node \
             are missing. If other control nodes survive, use the one with the highest term, then the highest \
             index"
        ));

        match &self.salvaged.corruption {
            Some(LogCorruption::Covered(problem)) => {
                out.warn(&format!("{problem}. A snapshot covers that part, so nothing is lost"));
            }
            Some(LogCorruption::Truncating(problem)) => out.warn(&format!(
                "{problem}. The intact part ends at {}. Any later writes and revocations are missing",
                describe_end(state)
            )),
            None => {}
        }
        if *unconfirmed > 0 {
            out.say(&format!("changes included from its log that were not yet confirmed as committed: {unconfirmed}"));
        }
    }
}

/// Takes a shared lock on the data directory, without creating the lock file.
fn acquire_shared_lock(dir: &Path) -> Result<Option<File>, Failure> {
    let lock_error = |error: io::Error| Failure::failed(format!("cannot lock {}: {error}", dir.display()));
    let file = match File::open(dir.join("lock")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(lock_error)?,
    };

    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(Failure::usage(format!(
            "{} is in use by a running node: stop it first. If the cluster still has a quorum, omit --from-data \
             instead",
            dir.display()
        ))),
        Err(TryLockError::Error(error)) => Err(lock_error(error)),
    }
}

fn open_signing_keys(
    global: &Global,
    dir: &Path,
    arguments: &FromData,
) -> Result<(SigningKey, Vec<SigningKey>), Failure> {
    let mut config: ControlConfig =
        arguments.config.as_deref().map(config::load).transpose().map_err(misused)?.unwrap_or_default();

    // Look for the key files in `dir` instead of the configured data directory, because `dir` may be a copy or another
    // machine's disk.
    let configured = std::mem::replace(&mut config.node.data_dir, dir.to_owned());
    for path in [&mut config.tls.key, &mut config.keys.node, &mut config.keys.signing] {
        if let Ok(relative) = path.strip_prefix(&configured) {
            *path = dir.join(relative);
        }
    }

    let recovery =
        arguments.recovery_key_file.as_deref().map(|file| read_recovery_key(Some(file), global)).transpose()?;
    let keys =
        block_on(KeyStore::control(&config).with_recovery_key(recovery).read()).map_err(|error| match error {
            KeeperError::NoKeeper { path } => Failure::usage(format!(
                "the node's keys are encrypted in {}: add --config with the file that configures its keeper, or \
             --recovery-key-file",
                path.display()
            )),
            KeeperError::NoSlotOpens { .. } => Failure::failed(format!(
                "{}. If the keepers are lost, add --recovery-key-file",
                types::with_causes(&error)
            )),
            error => failed(error),
        })?;

    let missing = || {
        Failure::usage(format!(
            "{} does not exist: if the key is stored elsewhere, add --config",
            config.keys.signing.display()
        ))
    };
    SigningKey::read_with_previous(keys.get(KeyName::Signing).ok_or_else(missing)?.expose()).map_err(failed)
}
