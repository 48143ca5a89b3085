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
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use consensus::{AuditLog, AuditOptions, LogCorruption, Salvaged};
use state::{AuditEntry, State};

use crate::error::{RestoreError, failed};
use shadow::ShadowDisk;

const READ_BATCH_BYTES: usize = 1 << 20;

/// Checks that `dir` belongs to a control node that is not running, and keeps it from starting.
pub fn lock_data_dir(dir: &Path) -> Result<Option<File>, RestoreError> {
    let shown = dir.display();
    let raft = dir.join("raft");
    match raft.join("log").metadata() {
        Ok(_) => {}
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Err(RestoreError::usage(format!(
                "{shown} has no raft/log: specify the `node.data_dir` of a control node that has run before"
            )));
        }
        Err(error) => return Err(RestoreError::failed(format!("cannot read {shown}: {error}"))),
    }

    acquire_shared_lock(dir)
}

pub fn replay_log(dir: &Path, accepts_prefix: bool) -> Result<Salvaged, RestoreError> {
    let reject = |problem: &str, last_resort: &str| {
        RestoreError::failed(format!(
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

pub fn open_audit_log(dir: &Path) -> Result<AuditLog, RestoreError> {
    AuditLog::open(Arc::new(ShadowDisk::default()), AuditOptions::new(dir.join("audit"))).map_err(failed)
}

/// Calls `visit` with each entry in a range of sequence numbers, and with its stored bytes. `convert` turns a read
/// error into the caller's error type.
pub fn visit_audit_entries<E>(
    salvaged: &Salvaged,
    log: &AuditLog,
    numbers: Range<u64>,
    convert: fn(RestoreError) -> E,
    mut visit: impl FnMut(&AuditEntry, &Bytes) -> Result<(), E>,
) -> Result<(), E> {
    let (held_from, stored_end) = log.bounds();
    let mut next = numbers.start.max(held_from);
    loop {
        let entries = log.read(next..stored_end.min(numbers.end), READ_BATCH_BYTES).map_err(failed).map_err(convert)?;
        let Some((last, _)) = entries.last() else { break };
        next = last + 1;
        for (_, stored) in &entries {
            visit(&AuditEntry::decode(stored).map_err(failed).map_err(convert)?, stored)?;
        }
    }

    // A node stores an entry up to a second after applying its command, so the newest exist only in the Raft log.
    let mut unstored =
        salvaged.audit.iter().filter(|entry| entry.sequence >= stored_end && numbers.contains(&entry.sequence));
    unstored.try_for_each(|entry| visit(entry, &entry.encode()))
}

pub fn describe_end(state: &State) -> String {
    format!("position {}, {}", state.position(), runtime::date(state.last_time().get()))
}

/// Takes a shared lock on the data directory, without creating the lock file.
fn acquire_shared_lock(dir: &Path) -> Result<Option<File>, RestoreError> {
    let lock_error = |error: io::Error| RestoreError::failed(format!("cannot lock {}: {error}", dir.display()));
    let file = match File::open(dir.join("lock")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(lock_error)?,
    };

    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(RestoreError::usage(format!(
            "{} is in use by a running node: stop it first. If the cluster still has a quorum, omit --from-data \
             instead",
            dir.display()
        ))),
        Err(TryLockError::Error(error)) => Err(lock_error(error)),
    }
}
