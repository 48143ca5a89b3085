//! Rebuilds a log that is corrupt only below a snapshot. The new log holds the vote and the entries above that
//! snapshot.
//!
//! The new log is written to `log.new`, and renamed to `log.rebuilt` once it is complete. Then the old one is moved
//! aside. So after a crash at any step, the next start either begins again or finishes the job.

use std::{io, sync::Arc};

use futures::FutureExt;
use storage::{Drive, LogError, LogOptions, LogTail, LogWriter, Slot};

use super::{Store, list_or_empty};
use crate::{format, log::split_into_appends, snapshot::LogPosition};

const UNFINISHED_DIR: &str = "log.new";
const REBUILT_DIR: &str = "log.rebuilt";

impl Store {
    pub(super) fn rebuild_log(&self, snapshot: &LogPosition, tail: LogTail) -> io::Result<()> {
        let unfinished = self.dir.join(UNFINISHED_DIR);
        for name in list_or_empty(&*self.disk, &unfinished)? {
            self.disk.remove_file(&unfinished.join(name))?;
        }

        let options = LogOptions { dir: unfinished.clone(), ..self.log_options.clone() };
        let (writer, _) = LogWriter::open(self.disk.clone(), options, Drive::Inline).map_err(io::Error::other)?;
        // This log writer does its I/O on the calling thread, so the future completes on the first poll.
        let written = tokio::task::unconstrained(write_tail(&writer, snapshot, tail)).now_or_never();
        written.ok_or(io::ErrorKind::WouldBlock)?.map_err(io::Error::other)?;

        self.disk.rename(&unfinished, &self.dir.join(REBUILT_DIR))?;
        self.disk.sync_dir(&self.dir)?;
        self.finish_rebuild()
    }

    /// Puts a rebuilt log in place, if there is one.
    pub(super) fn finish_rebuild(&self) -> io::Result<()> {
        let rebuilt = self.dir.join(REBUILT_DIR);
        if list_or_empty(&*self.disk, &rebuilt)?.is_empty() {
            return Ok(());
        }

        let log_dir = &self.log_options.dir;
        if !list_or_empty(&*self.disk, log_dir)?.is_empty() {
            self.quarantine.move_in(log_dir)?;
        }
        self.disk.rename(&rebuilt, log_dir)?;
        self.disk.sync_dir(&self.dir)
    }
}

/// Writes the intact end of the old log into the new log. Ignores each write's result, because closing the log reports
/// any failure.
async fn write_tail(writer: &LogWriter, snapshot: &LogPosition, tail: LogTail) -> Result<(), Arc<LogError>> {
    let mut next = snapshot.next_index();
    if let Some(applied) = &snapshot.applied {
        writer.purge_before(next, format::encode_log_id(applied), Box::new(drop)).await?;
    }

    for entries in split_into_appends(tail.entries) {
        let count = entries.len() as u64;
        writer.append(next, entries, Box::new(drop)).await?;
        next += count;
    }

    for (slot, bytes) in [(Slot::Vote, tail.vote), (Slot::Committed, tail.committed)] {
        if let Some(bytes) = bytes {
            writer.write_slot(slot, bytes, Box::new(drop)).await?;
        }
    }
    writer.close()
}
