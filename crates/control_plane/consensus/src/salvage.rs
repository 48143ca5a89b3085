//! Recovers the state from a stopped voter's directory after permanent quorum loss.
//!
//! Normal startup applies the log only up to the stored commit index, and waits for a leader to commit more. But that
//! index lags: the leader may have acknowledged an entry that this voter holds without knowing that it is committed. So
//! salvage applies every entry. The last few may never have been committed, but their callers received an unknown
//! outcome, so either result is correct.

use std::{io, path::Path, sync::Arc};

use openraft::EntryPayload;
use seams::Disk;
use state::{AuditEntry, Command, State};
use storage::{Drive, LogOptions, LogTail, LogWriter, Slot};
use types::LogIndex;

use crate::{
    format,
    log::SnapshotCoverage,
    snapshot::{LogPosition, Snapshots},
    store::describe_corruption,
};

/// The data recovered from a stopped voter's directory.
pub struct Salvaged {
    /// The state after the last entry of the log.
    pub state: State,
    /// The audit entries recreated by replaying the log after the newest snapshot file. The latest ones might not have
    /// reached the voter's audit log.
    pub audit: Vec<AuditEntry>,
    /// The number of entries in `audit` whose commands come after the voter's last known commit index. The cluster
    /// might never have committed those commands.
    pub unconfirmed: usize,
    pub corruption: Option<LogCorruption>,
    /// The term and the index of the last entry. Raft orders logs by this pair when it elects a leader.
    /// A `Position` could not order logs, because not every entry raises it, and a deposed leader may have uncommitted
    /// entries.
    pub end: (u64, u64),
}

pub enum LogCorruption {
    /// It lost no data, because the snapshot file covers it.
    Covered(String),
    /// The state ends before it, and may lack acknowledged writes.
    Truncating(String),
}

/// Loads the newest snapshot file in `dir`, and applies the whole log to it. Blocks.
///
/// Opening a log repairs it. To leave the directory unchanged, pass a `disk` that redirects writes.
///
/// # Errors
/// An error of the disk, or a command that this build cannot apply.
pub fn salvage(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<Salvaged> {
    let snapshots =
        Snapshots::open(disk.clone(), &dir.join("snapshots"), dir.join("incoming"), SnapshotCoverage::new())?;
    let (snapshot, mut state) = snapshots.load_newest()?.unwrap_or_default();

    let (tail, corruption) = read_log_above(disk, &dir.join("log"), &snapshots, &snapshot)?;
    let committed = tail
        .committed
        .filter(|bytes| !bytes.is_empty())
        .map(format::decode_log_id)
        .transpose()
        .map_err(io::Error::other)?;

    let mut audit = Vec::new();
    let mut unconfirmed = 0;
    let mut last = snapshot.applied;
    for (index, record) in (snapshot.next_index()..).zip(tail.entries) {
        let entry = format::decode_entry(index, record).map_err(io::Error::other)?;
        // Skip entries from an earlier term than the snapshot's. They were never committed, and the snapshot supersedes
        // them.
        if Some(entry.log_id) <= snapshot.applied {
            continue;
        }
        last = Some(entry.log_id);

        let EntryPayload::Normal(proposal) = entry.payload else { continue };
        let command = Command::decode(&proposal.0).map_err(io::Error::other)?;
        if let Some(audited) = state.apply(LogIndex::new(index), &command).map_err(io::Error::other)?.audit {
            unconfirmed += usize::from(committed.is_none_or(|committed| committed.index < index));
            audit.push(audited);
        }
    }

    Ok(Salvaged { state, audit, unconfirmed, corruption, end: last.map_or((0, 0), |id| (id.leader_id.term, id.index)) })
}

/// Returns the entries above the snapshot, and a description of any corruption.
fn read_log_above(
    disk: Arc<dyn Disk>,
    dir: &Path,
    snapshots: &Snapshots,
    snapshot: &LogPosition,
) -> io::Result<(LogTail, Option<LogCorruption>)> {
    let read_prefix = |corruption| {
        let prefix = storage::read_prefix(&*disk, dir, snapshot.next_index()).map_err(io::Error::other)?;
        Ok((prefix, Some(LogCorruption::Truncating(corruption))))
    };

    let options = LogOptions { name: "raft", cache_bytes_max: 0, ..LogOptions::new(dir) };
    let (_writer, log) = match LogWriter::open(disk.clone(), options, Drive::Inline) {
        Ok(opened) => opened,
        Err(error) => {
            let Some(corruption) = describe_corruption(&error) else { return Err(io::Error::other(error)) };
            return match storage::read_tail(&*disk, dir, snapshot.next_index()).map_err(io::Error::other)? {
                Some(tail) => Ok((tail, Some(LogCorruption::Covered(corruption)))),
                None => read_prefix(corruption),
            };
        }
    };
    if let Err(gap) = snapshots.check_covers(snapshot, log.first_index()) {
        return read_prefix(gap.to_string());
    }

    let records = log.read(snapshot.next_index()..u64::MAX, usize::MAX).map_err(io::Error::other)?;
    let entries = records.into_iter().map(|(_, record)| record).collect();
    Ok((LogTail { entries, vote: log.slot(Slot::Vote), committed: log.slot(Slot::Committed) }, None))
}
