//! Runs `audit export --follow`, which ships the audit log without losing or repeating an entry.
//!
//! Each round exports what follows the cursor, makes it durable in the [`Sink`], and only then saves the new cursor.
//! The cursor includes its entry's hash, so any control node can check that its log continues from there.
//!
//! **Failure**: an outage is retried for ten minutes. A gap in the log, a different log, a rejected token or a failed
//! write stops the command at once.

use std::{path::Path, time::Duration};

use audit_file::AuditLine;
use cli_core::{Context, Failure, Following, Session};
use client::{Client, ClientError};
use futures::FutureExt;
use runtime::{RealClock, signals};
use wire::{
    ErrorKind, reason,
    v1::{self, export_audit_reply::Part},
};

use super::sink::Sink;
use crate::commands::cursor_file::CursorFile;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// While catching up, the cursor is saved after this many entries. That bounds what a pipe gets again after a crash.
const CHECKPOINT_ENTRIES: u64 = 1000;
/// How long a pipe's reader may take to read the last entries, once the command is asked to stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

fn explain_call_error(error: ClientError) -> Failure {
    if error.error.reason == reason::AUDIT_ENTRIES_MISSING || error.kind() == ErrorKind::Precondition {
        return report_gap(&error.error.message);
    }
    error.into()
}

fn report_gap(cause: &str) -> Failure {
    Failure::failed(format!(
        "stopped at a gap: {cause}. To accept the gap, start again with a new cursor file and a new output file"
    ))
}

struct Follower<'a> {
    session: &'a Session,
    /// The context from which `client` was made.
    context: Context,
    client: Client,
    filter: v1::AuditFilter,
    sink: Sink,
    cursor_file: CursorFile<'a>,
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
    let session = &session.pin_context()?.for_service();
    let context = session.context()?;
    let client = session.control()?;
    let cursor_file = CursorFile::lock(cursor_file, "export")?;
    let mut sink = Sink::open(output, session.out)?;
    let saved = read_cursor(&cursor_file)?;

    // After a crash, the file may be ahead of the cursor.
    let cursor = [saved.clone(), sink.recover_last_entry()?].into_iter().flatten().max_by_key(|head| head.sequence);
    let mut follower = Follower { session, context, client, filter, sink, cursor_file, cursor, saved };

    let stop = signals::listen_for_stop();
    if let Some(failure) = stop.run_until_cancelled(Box::pin(follower.keep_exporting())).await {
        return Err(failure);
    }
    // If the reader is stuck, the cursor stays behind, and the next start repeats the entries.
    tokio::time::timeout(DRAIN_TIMEOUT, follower.save_cursor()).await.unwrap_or(Ok(()))
}

impl Follower<'_> {
    async fn keep_exporting(&mut self) -> Failure {
        let mut following = Following::new(self.session, POLL_INTERVAL, "read the audit log", "the export has resumed");
        loop {
            if let Err(failure) = Box::pin(following.next_or_give_up(async || self.run_round().await)).await {
                return failure;
            }
        }
    }

    async fn run_round(&mut self) -> Result<(), Failure> {
        if signals::wait_for_reload().now_or_never().is_some() {
            match self.reload_context().await {
                Ok(_) => self.session.out.say("reloaded the context"),
                Err(failure) => {
                    self.session.out.warn(&format!("cannot reload the context; keeping the old one: {failure}"))
                }
            }
        }
        self.sink.reopen_if_rotated()?;

        let mut result = self.export_new_entries().await;
        self.save_cursor().await?;
        // Someone may have given the context new addresses or a new token.
        if result.as_ref().is_err_and(|failure| failure.kind().is_some())
            && self.reload_context().await.unwrap_or(false)
        {
            result = self.export_new_entries().await;
            self.save_cursor().await?;
        }
        result
    }

    /// Returns whether the context has changed. Otherwise the client stays, because it may know more than it could save.
    async fn reload_context(&mut self) -> Result<bool, Failure> {
        let context = self.session.context()?;
        if context == self.context {
            return Ok(false);
        }

        // A context that cannot read the log must not replace one that can.
        let client = self.session.control()?;
        let request = v1::ListAuditRequest { filter: Some(self.filter.clone()), limit: 1, ..Default::default() };
        client.impatient().list_audit(request).await?;

        self.client = client;
        self.context = context;
        Ok(true)
    }

    async fn export_new_entries(&mut self) -> Result<(), Failure> {
        if self.cursor.is_some() {
            self.filter.since_ms = 0;
        }
        // If nothing has happened since the start time, the export names no entry. Without a cursor, the next start would
        // then count its `--since` from a later moment.
        let mut known_head = None;
        if (1..=RealClock::wall_millis()).contains(&self.filter.since_ms) {
            let request = v1::ListAuditRequest { filter: Some(self.filter.clone()), limit: 1, ..Default::default() };
            known_head = self.client.list_audit(request).await?.head.filter(|head| head.sequence > 0);
        }

        let request = v1::ExportAuditRequest { filter: Some(self.filter.clone()), after: self.cursor.clone() };
        let mut parts = self.client.export_audit(request).await.map_err(explain_call_error)?;

        let mut is_whole = false;
        let mut written = 0;
        while let Some(part) = parts.next().await.map_err(explain_call_error)? {
            match part {
                Part::Begin(begin) => is_whole = begin.whole,
                Part::Entry(entry) => {
                    self.write_entry(entry, is_whole).await?;
                    written += 1;
                    if written % CHECKPOINT_ENTRIES == 0 {
                        self.save_cursor().await?;
                    }
                }
                Part::End(v1::AuditEnd { head: Some(head), .. }) if head.sequence > 0 => self.cursor = Some(head),
                Part::End(_) => self.cursor = self.cursor.take().or(known_head.take()),
            }
        }
        Ok(())
    }

    async fn write_entry(&mut self, entry: v1::AuditEntry, is_whole: bool) -> Result<(), Failure> {
        if is_whole
            && let Some(cursor) = &self.cursor
            && cursor.hash != entry.previous
        {
            return Err(report_gap(&format!("entry {} does not link to entry {}", entry.sequence, cursor.sequence)));
        }

        let head = v1::AuditHead { sequence: entry.sequence, hash: entry.hash.clone() };
        self.sink.write(&super::encode_line(&AuditLine::Entry(entry.into()))?).await?;
        self.cursor = Some(head);
        Ok(())
    }

    async fn save_cursor(&mut self) -> Result<(), Failure> {
        let Some(cursor) = &self.cursor else { return Ok(()) };
        if self.saved == self.cursor {
            return Ok(());
        }

        self.sink.wait_until_delivered().await?;
        self.cursor_file.save(&format!("{}:{}", cursor.sequence, cursor.hash))?;
        self.saved.clone_from(&self.cursor);
        Ok(())
    }
}

/// Reads `SEQUENCE:HASH`, the form that `audit verify --head` takes. Returns `None` if the file does not exist.
fn read_cursor(file: &CursorFile<'_>) -> Result<Option<v1::AuditHead>, Failure> {
    let Some(text) = file.read()? else { return Ok(None) };
    if let Some((sequence, hash)) = text.split_once(':')
        && let Ok(sequence) = sequence.parse()
        && let Ok(hash) = hash.parse::<types::Hash>()
    {
        return Ok(Some(v1::AuditHead { sequence, hash: hash.to_string() }));
    }
    Err(Failure::usage(format!(
        "{} is not a cursor file, which holds SEQUENCE:HASH: choose a new file",
        file.path.display()
    )))
}
