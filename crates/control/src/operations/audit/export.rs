//! Streams the log, oldest entry first, up to the newest one at the time of the request. The stream also proves that no
//! entry is missing. Entries that this node lacks come from other control nodes, and must fit into its own hash chain.

use std::sync::Arc;

use bytes::Bytes;
use consensus::{AuditCut, audit_head_signing_bytes};
use feed::SigningKey;
use keeper::KeyName;
use state::{AuditEntry, Right};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use types::{Hash, to_hex};
use wire::{ErrorKind, PublicError, reason, v1};

use super::{AuditQuery, require_sight, resolve_query};
use crate::{
    api::{
        call::Call,
        caller::Caller,
        operation::{Need, Operation},
    },
    audit::{acquire_reader_permit, filter::reach, peers::fetch_entries, prepare_log, show, unread},
    core::Core,
    error::corrupt,
    operations::send_part,
};

/// This many parts wait for a slow receiver.
const PARTS_WAITING: usize = 256;
/// The log is read this many bytes at a time.
const STEP_BYTES: usize = 256 << 10;

pub(crate) type Parts = ReceiverStream<Result<v1::ExportAuditReply, Status>>;

enum ExportError {
    /// The receiver has gone, or the node stops.
    Gone,
    Rejected(PublicError),
}

impl From<PublicError> for ExportError {
    fn from(error: PublicError) -> Self {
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

/// Begins an export, and returns its stream. If the receiver goes away, the work ends with the next part. If the
/// caller's token is revoked or expires, or loses a right to read the log, it ends with the next read of the log.
async fn export(core: Arc<Core>, call: Call, message: v1::ExportAuditRequest) -> Result<Parts, PublicError> {
    let asked = resolve_query(&core, &call, message.filter).await?;
    let places = (acquire_reader_permit(&core.audit.long)?, acquire_reader_permit(&core.audit.readers)?);
    tracing::info!(request = call.origin.request, peer = call.origin.peer, "exporting the audit log");
    let (send, receive) = mpsc::channel(PARTS_WAITING);
    tokio::task::spawn_blocking(move || {
        let _places = places;
        let label = call.origin.request.clone();
        let put = |part: Result<v1::export_audit_reply::Part, Status>| {
            let part = part.map(|part| v1::ExportAuditReply { part: Some(part) });
            if send_part(&core, &send, part) { Ok(()) } else { Err(ExportError::Gone) }
        };
        match send_all(&core, &call, &asked, |part| put(Ok(part))) {
            Ok(()) | Err(ExportError::Gone) => {}
            Err(ExportError::Rejected(error)) => {
                let _ = put(Err(error.with_request_id(label).into()));
            }
        }
    });
    Ok(ReceiverStream::new(receive))
}

/// Makes the response if this node lacks entries in the middle or at the end. An export without them would look as if
/// somebody had removed them.
fn missing(from: u64, end: u64) -> PublicError {
    let message = format!(
        "this node never received audit entries {from} to {}, and no other control node returned them: start any \
         nodes that are down, or export from a later time",
        end - 1
    );
    PublicError::new(ErrorKind::Unavailable, message).with_reason(reason::AUDIT_ENTRIES_MISSING)
}

fn broken_chain(sequence: u64) -> ExportError {
    let message =
        format!("the control nodes' audit logs differ at entry {sequence}: export from each node and compare");
    PublicError::new(ErrorKind::Precondition, message).into()
}

fn send_all(
    core: &Core,
    call: &Call,
    asked: &AuditQuery,
    put: impl Fn(v1::export_audit_reply::Part) -> Result<(), ExportError>,
) -> Result<(), ExportError> {
    use v1::export_audit_reply::Part;
    let AuditQuery { sight, filter, state } = asked;
    let audit = &core.audit;
    let log = prepare_log(core);
    log.store_waiting().map_err(|error| {
        tracing::error!(%error, "cannot write this node's audit log");
        PublicError::new(
            ErrorKind::Unavailable,
            "this node can no longer write its audit log: use another control node",
        )
    })?;
    let unread = |error: Arc<storage::LogError>| ExportError::Rejected(unread(&error));
    let head = state.audit_head().map_err(corrupt)?;
    let end = head.sequence + 1;
    // After a reset of cluster time, the entries before a time need not be consecutive.
    let is_consecutive = filter.before.is_none_or(|time| log.is_sorted_at(time));
    let whole = sight.is_whole() && filter.is_whole() && is_consecutive;
    let cut_at_first = log.cut();
    let (own_from, next) = log.bounds();
    let own_from = if own_from < next { own_from } else { end };
    let mut at = filter.since.map_or(Ok(own_from), |since| log.seek(since)).map_err(unread)?.max(own_from).max(1);
    if at == own_from {
        // Older members may have entries from before this node joined. Those that its own retention has removed stay
        // out.
        let retained_from = cut_at_first.map_or(1, |cut| cut.sequence + 1);
        at = fetch_entries(core, retained_from..at).first().map_or(at, |(sequence, _)| *sequence);
    }
    let set = state.signer_set().map_err(corrupt)?;
    let signers = set.map(|set| set.keys).unwrap_or_default();
    put(Part::Begin(v1::AuditBegin {
        cluster_id: core.cluster.to_string(),
        node_id: core.node.get(),
        node_name: core.name.to_string(),
        held_from: if at < end && filter.since.is_none() { at } else { 0 },
        whole,
        cut: cut_at_first.map(|cut| show_cut(core, cut)),
        signers: signers
            .iter()
            .map(|key| v1::AuditSigner { node_id: key.node.get(), public_key: to_hex(&key.key) })
            .collect(),
    }))?;
    let mut has_fetched = false;
    let mut first = None;
    let mut last: Option<(u64, Bytes)> = None;
    let mut sent: u64 = 0;
    'all: while at < end {
        let mut entries = log.read(at..end, STEP_BYTES).map_err(unread)?;
        if log.cut().map(|cut| cut.sequence) > cut_at_first.map(|cut| cut.sequence) && log.bounds().0 > at {
            let message = "retention limits removed old entries during the export: start the export again";
            return Err(PublicError::new(ErrorKind::Unavailable, message).into());
        }
        let gap = at..entries.first().map_or(end, |(sequence, _)| *sequence);
        if !gap.is_empty() {
            (entries, has_fetched) = (fetch_entries(core, gap.clone()), true);
        }
        let caller = Caller::identify(&core.consensus.local_state(), call, core.now())?;
        if !require_sight(&caller)?.includes(sight) {
            let message = "this token's audit log permissions were reduced during the export: start the export again";
            return Err(PublicError::new(ErrorKind::Denied, message).into());
        }
        let available = entries.first().map_or(gap.end, |(sequence, _)| *sequence);
        if available != at {
            return Err(missing(at, available).into());
        }
        for (sequence, stored) in entries {
            if sequence != at {
                continue 'all;
            }
            at = sequence + 1;
            let entry = AuditEntry::decode(&stored).map_err(|error| {
                tracing::error!(sequence, %error, "cannot read an audit log entry");
                PublicError::new(
                    ErrorKind::Unavailable,
                    format!("this node cannot read entry {sequence}: try another control node"),
                )
            })?;
            let follows_last = || last.as_ref().is_none_or(|(_, last)| AuditEntry::hash_of(last) == entry.previous);
            if has_fetched && (!follows_last() || at == end && AuditEntry::hash_of(&stored) != head.hash) {
                return Err(broken_chain(sequence));
            }
            if first.is_none() && filter.since.is_some_and(|since| entry.time < since) {
                continue;
            }
            if filter.before.is_some_and(|before| entry.time >= before && log.is_sorted_at(before)) {
                break 'all;
            }
            first.get_or_insert((sequence, entry.previous));
            let all_of_it = sight.is_whole()
                || (sight.covers(reach(&entry)) && !matches!(entry.outcome, state::AuditOutcome::Noted { .. }));
            if let Some(entry) =
                filter.pick(sight, entry).filter(|entry| filter.before.is_none_or(|before| entry.time < before))
            {
                put(Part::Entry(show::entry(&entry, &stored, all_of_it)))?;
                sent += 1;
            }
            last = Some((sequence, stored));
        }
    }
    let first = first.unwrap_or((0, Hash::ZERO));
    let last = last.map_or((0, Hash::ZERO), |(sequence, stored)| (sequence, AuditEntry::hash_of(&stored)));
    let signature = audit.signer.sign(&audit_head_signing_bytes(core.cluster, core.node, first, last));
    let head = v1::AuditHead { sequence: last.0, hash: last.1.to_string() };
    put(Part::End(v1::AuditEnd { head: Some(head), signature: to_hex(&signature), entries: sent }))
}
