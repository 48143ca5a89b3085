//! The audit log also records authenticated callers' reads and rejected requests. These calls propose no command, so
//! this node counts them and writes the counts to the audit log as notes.
//!
//! A call adds to a row of a bounded table in memory. The table becomes a note ([`CallNotes`]) once a second if a call
//! was rejected, and once a minute if there were only reads. The notes of a node form a chain, through `note_number`
//! and `note_previous`. A note is first appended to the spool, which is a log in the node's data directory. Then it is
//! proposed as one command ([`CommandBody::NoteCalls`]), and then dropped from the spool.
//!
//! **Invariants**
//! 1. An unknown caller costs nothing here: no row, no note, and no entry in the Raft log.
//! 2. The node proposes at most one such command a second, however many calls there were.
//! 3. The table, the spool and a note are bounded. Calls that do not fit are counted, and the next note reports their
//!    number.
//! 4. If a response is lost and the note is proposed again, its request id shows that the log already has it.
//!
//! **Failure**: if the spool cannot be written, the node logs an error and continues without notes. Changes do not
//! depend on them.
//!
//! **Left out**: a crash loses the calls of the last minute.

use std::{path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use seams::{Disk, mutation, mutation::Mutation};
use state::{
    CallNotes, CallRow, Command, CommandBody, CommandKind, GrantScope, NotedPrincipal, Principal, RejectionKind,
    RequestKey,
};
use storage::{Drive, LogError, LogOptions, LogReader, LogWriter, completion};
use types::{Hash, PrincipalName, RequestId, TokenId};
use wire::{ErrorKind, PublicError};

use super::table::RowKey;
use crate::{
    core::Core,
    request::call::{Call, Credential},
};

/// The spool's location within the data directory.
const DIR: &str = "notes";
/// The spool's capacity in notes. When it is full, the oldest is dropped. A note is typically a few hundred bytes, and
/// at most 128 KiB.
const SPOOL_MAX: u64 = 512;
/// The spool's segments are small, so that dropped notes free their space.
const SEGMENT_BYTES: u64 = 256 << 10;
/// The interval between notes while calls are being rejected, and between proposals.
const NOTE_INTERVAL: Duration = Duration::from_secs(1);
/// A note with only reads is written after this many intervals, which is one minute.
const READ_NOTE_INTERVALS: u32 = 60;

/// Maps an error to the kind of rejection that an audit note records. Returns `None` for errors that are unrelated to
/// the caller's access.
const fn noted_rejection(kind: ErrorKind) -> Option<RejectionKind> {
    match kind {
        ErrorKind::Denied => Some(RejectionKind::Denied),
        ErrorKind::NotFound => Some(RejectionKind::NotFound),
        ErrorKind::Unauthenticated => Some(RejectionKind::Unauthenticated),
        _ => None,
    }
}

/// Returns the caller's identity if it is known, even if the caller's token has expired.
fn principal(core: &Core, call: &Call) -> Option<NotedPrincipal> {
    match &call.credential {
        Credential::Token(hash) => {
            let record = core.consensus.local_state().operator_by_token(*hash).ok().flatten()?;
            Some(NotedPrincipal::Operator { token: record.token_id, name: record.name })
        }
        Credential::Node { node, public_key } => {
            let record = core.consensus.local_state().node(*node).ok().flatten()?;
            (record.public_key == *public_key).then_some(NotedPrincipal::Node { node: *node })
        }
        Credential::None | Credential::Malformed | Credential::Expired => None,
    }
}

/// Counts a successful call for the next audit note. Skips a call that proposed a command, which has its own entry.
pub(crate) fn note_read(core: &Core, call: &Call, operation: &'static str) {
    count_call(core, call, operation, None);
}

/// Counts a rejected call for the next audit note. Skips a call that proposed a command, which has its own entry.
pub(crate) fn note_rejection(core: &Core, call: &Call, operation: &'static str, error: &PublicError) {
    if let Some(kind) = noted_rejection(error.kind)
        && !mutation::is_on(Mutation::RefusalUnnoted)
    {
        // Record "this secret has no rollout" as an ordinary read rather than a rejection, because the caller may see
        // the secret.
        let is_rollout_check = operation == "rollouts.show" && error.subject == "rollout";
        let rejected = if is_rollout_check { None } else { Some(kind) };
        count_call(core, call, operation, rejected);
    }
}

/// Writes an audit note that this node was unlocked with the recovery key. A note is used because a dedicated Raft
/// command would need a quorum during startup, and would not exist at every feature level that supports keepers.
pub(crate) fn note_start_by_recovery_key(core: &Core) {
    let row = RowKey {
        principal: NotedPrincipal::Node { node: core.node },
        operation: "nodes.start_by_recovery_key",
        account: None,
        store: None,
        rejected: None,
    };
    core.audit.notes.count(row, core.clock.wall(), &crate::request::call::own_call(core).origin);
    core.audit.notes.mark_urgent();
}

/// Records a sign-in that the OIDC provider authenticated, but that matches no issuer rule. The person has no token, so
/// the token id is zero.
pub(crate) fn note_denied_sign_in(core: &Core, call: &Call, name: PrincipalName) {
    let principal = NotedPrincipal::Operator { token: TokenId::from_bytes([0; 16]), name };
    let row = RowKey {
        principal,
        operation: "logins.create",
        account: None,
        store: None,
        rejected: Some(RejectionKind::Denied),
    };
    core.audit.notes.count(row, core.clock.wall(), &call.origin);
}

fn count_call(core: &Core, call: &Call, operation: &'static str, rejected: Option<RejectionKind>) {
    let (reach, audited_elsewhere) = {
        let trace = call.lock_trace();
        (trace.reach.clone(), trace.audited_elsewhere)
    };
    if audited_elsewhere {
        return;
    }
    let Some(principal) = principal(core, call) else { return };

    let (account, store) = match reach {
        None | Some(GrantScope::Cluster) => (None, None),
        Some(GrantScope::Account(account) | GrantScope::Place(account, _)) => (Some(account), None),
        Some(GrantScope::Store(account, store)) => (Some(account), Some(store)),
    };
    core.audit.notes.count(RowKey { principal, operation, account, store, rejected }, core.clock.wall(), &call.origin);
}

/// An on-disk queue of notes that are not yet in the audit log. Note `n` is at index `n - 1`.
pub(crate) struct Spool {
    writer: LogWriter,
    reader: LogReader,
    /// The hash of the newest note, which the next note links to.
    newest: Hash,
    /// The number of calls in notes that were dropped from the spool. The next note reports this number.
    dropped: u64,
}

impl Spool {
    /// Opens the spool in the node's data directory, or creates it. Blocks.
    pub(crate) fn open(disk: Arc<dyn Disk>, data: &Path) -> Result<Self, LogError> {
        let options = LogOptions {
            name: "notes",
            segment_bytes: SEGMENT_BYTES,
            cache_bytes_max: 0,
            ..LogOptions::new(data.join(DIR))
        };
        let (writer, reader) = LogWriter::open(disk, options, Drive::Thread)?;

        let (held, note) = reader.bounds();
        let last = held.end.checked_sub(1).filter(|last| held.contains(last));
        let stored = last.map(|last| reader.read(last..last + 1, 1)).transpose().map_err(LogError::Stopped)?;
        let newest = match stored.and_then(|mut stored| stored.pop()) {
            Some((_, stored)) => CallNotes::hash_of(&stored),
            // The spool is empty. Its purge marker holds the hash of the last note.
            None => note.as_ref().try_into().map_or(Hash::ZERO, Hash::from_bytes),
        };

        Ok(Self { writer, reader, newest, dropped: 0 })
    }

    /// Adds a note and makes it durable. If there is no room, the oldest note is dropped.
    async fn add(&mut self, rows: Vec<CallRow>, left_out: u64) -> Result<(), Arc<LogError>> {
        let (held, _) = self.reader.bounds();
        if held.end - held.start >= SPOOL_MAX
            && let Some((_, oldest)) = self.oldest()?
        {
            let lost = CallNotes::decode(&oldest)
                .map_or(0, |notes| notes.rows.iter().map(|row| row.count).sum::<u64>() + notes.left_out);
            self.dropped += lost;
            metrics::counter!("cinnabar_audit_notes_dropped_total").increment(1);
            self.drop_before(held.start + 1, CallNotes::hash_of(&oldest)).await?;
        }

        let left_out = left_out + std::mem::take(&mut self.dropped);
        let stored = CallNotes { number: held.end + 1, previous: self.newest, rows, left_out }.encode();
        self.newest = CallNotes::hash_of(&stored);

        let (done, durable) = completion();
        self.writer.append(held.end, vec![stored], done).await?;
        durable.await
    }

    fn oldest(&self) -> Result<Option<(u64, Bytes)>, Arc<LogError>> {
        let (held, _) = self.reader.bounds();
        Ok(self.reader.read(held.start..held.end.min(held.start + 1), 1)?.pop())
    }

    async fn drop_before(&self, index: u64, hash: Hash) -> Result<(), Arc<LogError>> {
        let (done, durable) = completion();
        self.writer.purge_before(index, Bytes::copy_from_slice(hash.as_bytes()), done).await?;
        durable.await
    }
}

pub(crate) async fn write_notes(core: Arc<Core>, mut spool: Spool) {
    let cancelled = core.tasks.token().clone();
    let mut intervals_since_note = 0;
    while !cancelled.is_cancelled() {
        if core.audit.notes.is_empty() && matches!(spool.oldest(), Ok(None)) {
            tokio::select! {
                biased;
                () = cancelled.cancelled() => break,
                () = core.audit.notes.row_added.notified() => {}
            }
        }
        if !core.pause(NOTE_INTERVAL).await {
            break;
        }

        intervals_since_note += 1;
        let flush = async {
            if let Some((rows, left_out)) = core.audit.notes.take(intervals_since_note >= READ_NOTE_INTERVALS) {
                intervals_since_note = 0;
                spool.add(rows, left_out).await?;
            }
            propose_oldest(&core, &spool).await
        };
        if let Err(error) = flush.await {
            tracing::error!(
                error = &*error as &dyn std::error::Error,
                "cannot spool audit events: reads and rejected requests will not be audited until this node is \
                 restarted"
            );
            return;
        }
    }

    // Write the remaining call counts to the spool. They are proposed when the node next starts.
    if let Some((rows, left_out)) = core.audit.notes.take(true)
        && let Err(error) = spool.add(rows, left_out).await
    {
        tracing::error!(
            error = &*error as &dyn std::error::Error,
            "the last requests before shutdown are missing from the audit log"
        );
    }
}

/// Proposes the oldest note for the audit log. If the log cannot take it now, the note stays in the spool.
async fn propose_oldest(core: &Core, spool: &Spool) -> Result<(), Arc<LogError>> {
    let Some((index, stored)) = spool.oldest()? else { return Ok(()) };
    let level = core.consensus.local_state().feature_level().unwrap_or_default();
    if level < CommandKind::NoteCalls.level() {
        return Ok(());
    }

    let hash = CallNotes::hash_of(&stored);
    let Ok(notes) = CallNotes::decode(&stored) else {
        tracing::error!(index, "skipped an unreadable event in the audit spool");
        return spool.drop_before(index + 1, hash).await;
    };

    let id = hash.as_bytes().first_chunk().copied().unwrap_or_default();
    let command = Command {
        level,
        principal: Principal::Node { node: core.node },
        stamp: core.clock.wall(),
        request: Some(RequestKey { id: RequestId::from_bytes(id), fingerprint: *hash.as_bytes() }),
        origin: crate::request::call::own_call(core).origin,
        modifiers: Vec::new(),
        body: CommandBody::NoteCalls(Box::new(notes)),
    };

    match core.consensus.propose_within(command, core.request_timeout).await.map_err(crate::error::not_proposed) {
        Ok(_) => {
            metrics::counter!("cinnabar_audit_notes_total").increment(1);
            spool.drop_before(index + 1, hash).await
        }
        Err(error) if matches!(error.kind, ErrorKind::InvalidArgument | ErrorKind::TooLarge) => {
            tracing::error!(reason = error.message, "skipped a rejected audit event");
            spool.drop_before(index + 1, hash).await
        }
        Err(error) => {
            tracing::debug!(reason = error.message, "cannot submit an audit event; retrying");
            Ok(())
        }
    }
}
