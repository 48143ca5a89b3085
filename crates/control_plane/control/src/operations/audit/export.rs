//! Streams the log, oldest entry first, up to the newest one at the time of the request. The stream also proves that no
//! entry is missing. Entries that this node lacks come from other control nodes, and must fit into its own hash chain.

use std::sync::Arc;

use bytes::Bytes;
use consensus::{AuditCut, AuditLog, ExportFormat, audit_head_signing_bytes};
use feed::SigningKey;
use keeper::KeyName;
use state::{AuditEntry, Right, record::AuditHeadRecord};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use types::{Hash, to_hex};
use wire::{ErrorKind, parse::FieldError, reason, v1};

use super::{AuditQuery, require_visibility, resolve_query};
use crate::{
    audit::{acquire_reader_permit, peers::fetch_entries, prepare_log, show, unread},
    core::Core,
    error::{ApiError, IntoApi},
    operations::{
        operation::{Need, Operation},
        send_part,
    },
    request::{call::Call, caller::Caller},
};

/// How many parts are buffered for a slow receiver.
const QUEUED_PARTS_MAX: usize = 256;
const READ_CHUNK_BYTES: usize = 256 << 10;

pub(crate) type Parts = ReceiverStream<Result<v1::ExportAuditReply, Status>>;

enum ExportError {
    /// The receiver has disconnected, or the node is shutting down.
    Closed,
    Rejected(ApiError),
}

impl From<ApiError> for ExportError {
    fn from(error: ApiError) -> Self {
        Self::Rejected(error)
    }
}

fn show_cut(core: &Core, cut: AuditCut) -> v1::AuditCut {
    let keys =
        core.node_keys.get(KeyName::Signing).ok().and_then(|file| SigningKey::read_with_previous(file.expose()).ok());
    let cut = cut.with_current_signature(
        core.cluster,
        |bytes, signature| {
            keys.iter()
                .flat_map(|(_, previous)| previous)
                .any(|key| feed::is_valid_signature(&key.public(), bytes, signature))
        },
        |bytes| core.audit.signer.sign(bytes),
    );

    v1::AuditCut {
        sequence: cut.sequence,
        hash: cut.hash.to_string(),
        index: cut.index.get(),
        time_ms: cut.time.get(),
        node_id: cut.signature.map_or(0, |signed| signed.node.get()),
        signature: cut.signature.map(|signed| to_hex(&signed.signature)).unwrap_or_default(),
    }
}

pub(crate) static EXPORT: Operation<v1::ExportAuditRequest, Parts> =
    Operation::read("audit.export", Need::Somewhere(Right::ReadAudit), &export);

/// Starts an export and returns its stream. If the receiver disconnects, the export stops at the next part. If the
/// caller's token is revoked, expires or loses an audit permission, it stops at the next read of the log.
async fn export(core: Arc<Core>, call: Call, message: v1::ExportAuditRequest) -> Result<Parts, ApiError> {
    let query = resolve_query(&core, &call, message.filter).await?;
    let after = message.after.map(|after| parse_after(&after, &query)).transpose()?;
    let permits = (acquire_reader_permit(&core.audit.long)?, acquire_reader_permit(&core.audit.readers)?);
    if after.is_none() {
        tracing::info!(request = call.origin.request, peer = call.origin.peer, "exporting the audit log");
    }

    let (sender, receiver) = mpsc::channel(QUEUED_PARTS_MAX);
    let span = tracing::Span::current();
    tokio::task::spawn_blocking(move || {
        let _entered = span.enter();
        let _permits = permits;
        let request_id = call.origin.request.clone();
        let emit = |part: Result<v1::export_audit_reply::Part, Status>| {
            let part = part.map(|part| v1::ExportAuditReply { part: Some(part) });
            if send_part(&core, &sender, part) { Ok(()) } else { Err(ExportError::Closed) }
        };

        match send_all(&core, &call, &query, after, |part| emit(Ok(part))) {
            Ok(()) | Err(ExportError::Closed) => {}
            Err(ExportError::Rejected(error)) => {
                let _ = emit(Err(error.with_request_id(request_id).into()));
            }
        }
    });

    Ok(ReceiverStream::new(receiver))
}

fn parse_after(after: &v1::AuditHead, query: &AuditQuery) -> Result<AuditHeadRecord, ApiError> {
    if query.filter.since.is_some() {
        return Err(FieldError::new("after", "cannot be combined with a start time").into());
    }
    let hash = after.hash.parse().map_err(|_| FieldError::new("after.hash", "must be 64 hex digits"))?;
    let after = AuditHeadRecord { sequence: after.sequence, hash };

    let head = query.state.audit_head()?;
    if after.sequence >= head.sequence && after != head {
        return Err(different_log(after));
    }
    Ok(after)
}

fn different_log(after: AuditHeadRecord) -> ApiError {
    let message = format!(
        "the audit log does not continue from entry {}: this is another cluster, or it was restored from a backup",
        after.sequence
    );
    ApiError::new(ErrorKind::Precondition, message)
}

/// The error for entries missing from the middle or the end of the log. An export without them would look tampered
/// with.
fn missing_entries(from: u64, end: u64) -> ApiError {
    let message = format!(
        "this node does not have audit entries {from} to {}, and no other control node returned them: start any \
         nodes that are down, or export from a later time",
        end - 1
    );
    ApiError::new(ErrorKind::Unavailable, message).with_reason(reason::AUDIT_ENTRIES_MISSING)
}

fn broken_chain(sequence: u64) -> ExportError {
    let message =
        format!("the control nodes' audit logs differ at entry {sequence}: export from each node and compare");
    ApiError::new(ErrorKind::Precondition, message).into()
}

/// Emits a header, the matching entries and a signed trailer. Blocks.
fn send_all(
    core: &Core,
    call: &Call,
    query: &AuditQuery,
    after: Option<AuditHeadRecord>,
    emit: impl Fn(v1::export_audit_reply::Part) -> Result<(), ExportError>,
) -> Result<(), ExportError> {
    use v1::export_audit_reply::Part;

    let AuditQuery { visibility, filter, state } = query;
    let audit = &core.audit;
    let log = prepare_log(core);
    log.flush_pending().map_err(|error| {
        tracing::error!(%error, "cannot write this node's audit log");
        ApiError::new(ErrorKind::Unavailable, "this node can no longer write its audit log: use another control node")
    })?;

    let head = state.audit_head().into_api()?;
    let end = head.sequence + 1;
    // After cluster time was reset, timestamps are out of order, so filtering by `before` may leave gaps in the
    // sequence.
    let is_consecutive = filter.before.is_none_or(|time| log.is_sorted_at(time));
    let whole = visibility.is_whole() && filter.is_whole() && is_consecutive;

    let initial_cut = log.cut();
    let mut cursor = match after {
        Some(after) => after.sequence + 1,
        None => find_first_sequence(core, &log, query, initial_cut, end)?,
    };

    // Send the header, with the keys that a verifier needs.
    let set = state.signer_set().into_api()?;
    let signers = set.map(|set| set.keys).unwrap_or_default();
    emit(Part::Begin(v1::AuditBegin {
        cluster_id: core.cluster.to_string(),
        node_id: core.node.get(),
        node_name: core.name.to_string(),
        held_from: if cursor < end && filter.since.is_none() && after.is_none() { cursor } else { 0 },
        whole,
        cut: initial_cut.map(|cut| show_cut(core, cut)),
        signers: signers
            .iter()
            .map(|key| v1::AuditSigner { node_id: key.node.get(), public_key: to_hex(&key.key) })
            .collect(),
    }))?;

    let mut has_fetched = false;
    let mut resumed_at = 0;
    let mut first = None;
    let mut last: Option<(u64, Bytes)> = None;
    let mut sent: u64 = 0;
    'all: while cursor < end {
        // Read the next chunk, from other nodes if the local log has a gap here.
        let mut entries = log.read(cursor..end, READ_CHUNK_BYTES).map_err(|error| unread(&error))?;
        if log.cut().map(|cut| cut.sequence) > initial_cut.map(|cut| cut.sequence) && log.bounds().0 > cursor {
            let message = "retention limits removed old entries during the export: start the export again";
            return Err(ApiError::new(ErrorKind::Unavailable, message).into());
        }
        let gap = cursor..entries.first().map_or(end, |(sequence, _)| *sequence);
        if !gap.is_empty() {
            entries = fetch_entries(core, gap.clone());
            has_fetched = true;
        }

        reauthorize(core, call, query)?;

        let available = entries.first().map_or(gap.end, |(sequence, _)| *sequence);
        if available != cursor {
            if after.is_some() || !log.is_lost(cursor) {
                return Err(missing_entries(cursor, available).into());
            }
            // The export leaves out what corruption has destroyed, so that its verification reports that.
            cursor = available;
            resumed_at = available;
        }

        for (sequence, stored) in entries {
            if sequence != cursor {
                continue 'all;
            }
            cursor = sequence + 1;
            let entry = decode_entry(sequence, &stored)?;

            if let Some(after) = after
                && sequence == after.sequence + 1
                && entry.previous != after.hash
            {
                return Err(different_log(after).into());
            }

            // Entries from other nodes must fit into this node's hash chain.
            let follows_last = || {
                sequence == resumed_at
                    || last.as_ref().is_none_or(|(_, last)| AuditEntry::hash_of(last) == entry.previous)
            };
            if has_fetched && (!follows_last() || cursor == end && AuditEntry::hash_of(&stored) != head.hash) {
                return Err(broken_chain(sequence));
            }

            // Keep to the requested time range.
            if first.is_none() && filter.since.is_some_and(|since| entry.time < since) {
                continue;
            }
            if filter.before.is_some_and(|before| entry.time >= before && log.is_sorted_at(before)) {
                break 'all;
            }

            // The signed range also covers the entries that the filter omits.
            first.get_or_insert((sequence, entry.previous));
            let is_fully_visible = visibility.covers_entry(&entry);
            if let Some(entry) =
                filter.pick(visibility, entry).filter(|entry| filter.before.is_none_or(|before| entry.time < before))
            {
                emit(Part::Entry(show::entry(&entry, &stored, is_fully_visible)))?;
                sent += 1;
            }
            last = Some((sequence, stored));
        }
    }

    // Sign the exported range, so that a verifier can detect truncation.
    let first = first.unwrap_or((0, Hash::ZERO));
    let last = last.map_or((0, Hash::ZERO), |(sequence, stored)| (sequence, AuditEntry::hash_of(&stored)));
    let last = if resumed_at == end { (head.sequence, head.hash) } else { last };
    let sign =
        |format| to_hex(&audit.signer.sign(&audit_head_signing_bytes(format, core.cluster, core.node, first, last)));
    let signature = sign(ExportFormat::V1);
    let has_full = query.state.signs_export_format().map_err(ApiError::from)?;
    let full_signature = if has_full { sign(ExportFormat::V2) } else { String::new() };
    let head = v1::AuditHead { sequence: last.0, hash: last.1.to_string() };
    emit(Part::End(v1::AuditEnd { head: Some(head), signature, full_signature, entries: sent }))
}

/// Finds the first entry to export. `end` is the sequence number after the newest entry.
fn find_first_sequence(
    core: &Core,
    log: &AuditLog,
    query: &AuditQuery,
    cut: Option<AuditCut>,
    end: u64,
) -> Result<u64, ApiError> {
    let (first_local, next) = log.bounds();
    let first_local = if first_local < next { first_local } else { end };
    let requested = match query.filter.since {
        Some(since) => log.seek(since).map_err(|error| unread(&error))?,
        None => first_local,
    };

    let first = requested.max(first_local).max(1);
    if first != first_local {
        return Ok(first);
    }

    // Other control nodes may have entries from before this node joined. Fetch them, except for the range that this
    // node has truncated under its retention limits.
    let retained_from = cut.map_or(1, |cut| cut.sequence + 1);
    Ok(fetch_entries(core, retained_from..first).first().map_or(first, |(sequence, _)| *sequence))
}

/// Checks that the caller may still see everything that it could when the export began.
fn reauthorize(core: &Core, call: &Call, query: &AuditQuery) -> Result<(), ApiError> {
    let caller = Caller::identify(&core.consensus.local_state(), call, core.now())?;
    if !require_visibility(&caller)?.includes(&query.visibility) {
        let message = "this token's audit log permissions were reduced during the export: start the export again";
        return Err(ApiError::new(ErrorKind::Denied, message));
    }
    Ok(())
}

fn decode_entry(sequence: u64, stored: &Bytes) -> Result<AuditEntry, ApiError> {
    AuditEntry::decode(stored).map_err(|error| {
        tracing::error!(sequence, %error, "cannot read an audit log entry");
        ApiError::new(
            ErrorKind::Unavailable,
            format!("this node cannot read entry {sequence}: try another control node"),
        )
    })
}
