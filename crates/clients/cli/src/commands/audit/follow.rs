//! Runs `audit export --follow`, which ships the audit log without losing or repeating an entry.
//!
//! Each round exports what follows the cursor, makes it durable in the [`Sink`], and only then saves the new cursor.
//! The cursor includes its entry's hash, so any control node can check that its log continues from there.
//!
//! **Failure**: an outage is retried for as long as it lasts. A gap in the log, or a different log, stops the command.

use std::{
    fs::{self, File},
    io,
    path::Path,
    time::Duration,
};

use audit_file::AuditLine;
use cli_core::{Failure, Session};
use client::{Client, ClientError};
use wire::{
    ErrorKind, reason,
    v1::{self, export_audit_reply::Part},
};

use super::sink::Sink;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// While catching up, the cursor is saved after this many entries. That bounds what a pipe gets again after a crash.
const CHECKPOINT_ENTRIES: u64 = 1000;

enum RoundError {
    Outage(ClientError),
    Fatal(Failure),
}

impl From<Failure> for RoundError {
    fn from(failure: Failure) -> Self {
        Self::Fatal(failure)
    }
}

impl From<ClientError> for RoundError {
    fn from(error: ClientError) -> Self {
        if error.error.reason == reason::AUDIT_ENTRIES_MISSING || error.kind() == ErrorKind::Precondition {
            return Self::Fatal(report_gap(&error.error.message));
        }
        if error.kind().retryable() || error.kind() == ErrorKind::DeadlineExceeded {
            Self::Outage(error)
        } else {
            Self::Fatal(error.into())
        }
    }
}

fn report_gap(cause: &str) -> Failure {
    Failure::failed(format!(
        "stopped at a gap: {cause}. To accept the gap, start again with a new cursor file and a new output file"
    ))
}

struct Follower<'a> {
    filter: v1::AuditFilter,
    sink: Sink,
    cursor_file: &'a Path,
    /// The last entry that was written, or that the filter skipped.
    cursor: Option<v1::AuditHead>,
    saved: Option<v1::AuditHead>,
}

pub(super) async fn run(
    session: &Session,
    filter: v1::AuditFilter,
    output: &Path,
    cursor_file: &Path,
) -> Result<(), Failure> {
    let session = &session.pin_context()?;
    let mut ca = session.context()?.ca;
    let mut client = session.control()?;
    let _lock = lock_cursor(cursor_file)?;
    let mut sink = Sink::open(output)?;
    let saved = read_cursor(cursor_file)?;

    // After a crash, the file may be ahead of the cursor.
    let cursor = [saved.clone(), sink.recover_last_entry()?].into_iter().flatten().max_by_key(|head| head.sequence);
    let mut follower = Follower { filter, sink, cursor_file, cursor, saved };

    let mut is_failing = false;
    loop {
        follower.sink.reopen_if_rotated()?;
        let result = follower.export_new_entries(&client).await;
        follower.save_cursor().await?;

        let was_failing = std::mem::replace(&mut is_failing, result.is_err());
        match result {
            Err(RoundError::Fatal(failure)) => return Err(failure),
            Err(RoundError::Outage(error)) if !was_failing => {
                session.out.warn(&format!("cannot read the audit log, retrying: {error}"))
            }
            Ok(()) if was_failing => session.out.warn("the export has resumed"),
            _ => {}
        }

        // A client keeps the CAs that it was made with.
        cli_core::trust::refresh(session).await;
        if let Ok(context) = session.context()
            && context.ca != ca
        {
            client = session.control()?;
            ca = context.ca;
        }

        #[expect(clippy::disallowed_methods, reason = "a command is never simulated")]
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Follower<'_> {
    async fn export_new_entries(&mut self, client: &Client) -> Result<(), RoundError> {
        if self.cursor.is_some() {
            self.filter.since_ms = 0;
        }
        let request = v1::ExportAuditRequest { filter: Some(self.filter.clone()), after: self.cursor.clone() };
        let mut parts = client.export_audit(request).await?;

        let mut is_whole = false;
        let mut written = 0;
        while let Some(part) = parts.next().await? {
            match part {
                Part::Begin(begin) => is_whole = begin.whole,
                Part::Entry(entry) => {
                    self.write_entry(entry, is_whole)?;
                    written += 1;
                    if written % CHECKPOINT_ENTRIES == 0 {
                        self.save_cursor().await?;
                    }
                }
                Part::End(v1::AuditEnd { head: Some(head), .. }) if head.sequence > 0 => self.cursor = Some(head),
                Part::End(_) => {}
            }
        }
        Ok(())
    }

    fn write_entry(&mut self, entry: v1::AuditEntry, is_whole: bool) -> Result<(), Failure> {
        if is_whole
            && let Some(cursor) = &self.cursor
            && cursor.hash != entry.previous
        {
            return Err(report_gap(&format!("entry {} does not link to entry {}", entry.sequence, cursor.sequence)));
        }

        let head = v1::AuditHead { sequence: entry.sequence, hash: entry.hash.clone() };
        self.sink.write(&super::encode_line(&AuditLine::Entry(entry.into()))?)?;
        self.cursor = Some(head);
        Ok(())
    }

    async fn save_cursor(&mut self) -> Result<(), Failure> {
        let Some(cursor) = &self.cursor else { return Ok(()) };
        if self.saved == self.cursor {
            return Ok(());
        }

        self.sink.wait_until_delivered().await?;
        let text = format!("{}:{}\n", cursor.sequence, cursor.hash);
        disk::replace_file(self.cursor_file, text.as_bytes(), None)
            .map_err(|error| explain_cursor_error(self.cursor_file, &error))?;
        self.saved.clone_from(&self.cursor);
        Ok(())
    }
}

/// Keeps a second follower from using the same cursor. The lock is on a separate file, because the cursor file is
/// replaced.
fn lock_cursor(cursor_file: &Path) -> Result<File, Failure> {
    let lock = File::create(cursor_file.with_added_extension("lock"))
        .map_err(|error| explain_cursor_error(cursor_file, &error))?;
    lock.try_lock().map_err(|_| Failure::failed(format!("another export is using {}", cursor_file.display())))?;
    Ok(lock)
}

/// Reads `SEQUENCE:HASH`, the form that `audit verify --head` takes. Returns `None` if the file does not exist.
fn read_cursor(path: &Path) -> Result<Option<v1::AuditHead>, Failure> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| explain_cursor_error(path, &error))?,
    };

    let text = types::decode_text(&bytes).unwrap_or_default();
    if let Some((sequence, hash)) = text.trim().split_once(':')
        && let Ok(sequence) = sequence.parse()
        && let Ok(hash) = hash.parse::<types::Hash>()
    {
        return Ok(Some(v1::AuditHead { sequence, hash: hash.to_string() }));
    }
    Err(Failure::usage(format!(
        "{} is not a cursor file, which holds SEQUENCE:HASH: choose a new file",
        path.display()
    )))
}

fn explain_cursor_error(path: &Path, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot use the cursor file {}: {error}", path.display()))
}
