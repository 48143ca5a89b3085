//! Makes a backup on request, and streams it to the caller while it is being sealed.

use std::{sync::Arc, time::Duration};

use backup::BackupError;
use state::{GrantScope, Right};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use types::LogIndex;
use wire::{ErrorKind, PublicError, v1};

use super::send_part;
use crate::{
    api::{
        call::Call,
        caller::Caller,
        limits::acquire_permit,
        operation::{Need, Operation},
    },
    core::Core,
    node::snapshots::{draft_backup, note_saved},
};

/// This many backups can be made at the same time. Each holds a whole state in memory, and keeps one core busy while it
/// is sealed.
pub(crate) const SAVES_MAX: usize = 2;
/// This many parts wait for a slow receiver. They take half a MiB.
const PARTS_WAITING: usize = 2;

pub(crate) type Parts = ReceiverStream<Result<v1::SaveSnapshotReply, Status>>;

pub(crate) static SAVE: Operation<v1::SaveSnapshotRequest, Parts> =
    Operation::read("snapshots.save", Need::Everywhere(Right::SaveSnapshots), &save);

/// Begins to save the state, and returns the stream of its backup. The work ends with the next part if the receiver
/// goes away, or if the caller's token is revoked, expires or loses the right to save snapshots, however slowly the
/// parts are read.
async fn save(core: Arc<Core>, call: Call, message: v1::SaveSnapshotRequest) -> Result<Parts, PublicError> {
    // A backup must contain everything that was acknowledged before the request, so it needs the newest state.
    let (caller, state) = core.require_everywhere(&call).await?;
    // Log this before the transfer starts: a caller who receives only a part of the state matters, too.
    tracing::info!(
        principal = caller.name(),
        peer = call.origin.peer,
        request = call.origin.request,
        position = %state.position(),
        "saving a backup"
    );
    let busy = "this node has reached its limit of concurrent backups: try again later";
    let place = acquire_permit(&core.saves, busy, Duration::from_secs(1))?;
    let label = call.origin.request.clone();
    let (send, receive) = mpsc::channel(PARTS_WAITING);
    tokio::task::spawn_blocking(move || {
        let _place = place;
        let part = |part| v1::SaveSnapshotReply { part: Some(part) };
        let gone = || BackupError::Io { operation: "send", source: std::io::ErrorKind::BrokenPipe.into() };
        let stands = || {
            let known = Caller::identify(&core.consensus.local_state(), &call, core.now());
            let allowed = known.and_then(|caller| caller.require(GrantScope::Cluster));
            allowed.map_err(|error| Status::from(error.with_request_id(label.clone())))
        };
        let put = |reply: Result<v1::SaveSnapshotReply, Status>| {
            let reply = reply.and_then(|reply| stands().map(|()| reply));
            let rejected = reply.is_err();
            if send_part(&core, &send, reply) && !rejected { Ok(()) } else { Err(gone()) }
        };
        let made = (|| -> Result<u64, BackupError> {
            let first = state.first_signer_set()?.ok_or(BackupError::Empty)?.hash(core.cluster);
            let draft = draft_backup(&core, state)?;
            let index = draft.header().applied;
            put(Ok(part(v1::save_snapshot_reply::Part::Begin(v1::SnapshotBegin {
                cluster_id: draft.header().cluster.to_string(),
                position: Some(draft.header().position.into()),
                records: draft.header().records,
                bytes_about: draft.estimate_length(),
                first_signer_set: first.to_string(),
            }))))?;
            let bytes = draft.write(&mut |bytes| put(Ok(part(v1::save_snapshot_reply::Part::Data(bytes.into())))))?;
            if !message.will_confirm {
                // Note it first, so that the status shows the backup when the caller has it.
                note_saved(&core, index);
            }
            let index = if message.will_confirm { index.get() } else { 0 };
            put(Ok(part(v1::save_snapshot_reply::Part::End(v1::SnapshotEnd { bytes, index }))))?;
            Ok(bytes)
        })();
        match made {
            Ok(bytes) => tracing::info!(bytes, request = label, "saved a backup"),
            Err(BackupError::Io { .. }) => {
                tracing::info!(
                    request = label,
                    "backup transfer incomplete: the client disconnected or lost permission"
                )
            }
            Err(error) => {
                tracing::error!(error = &error as &dyn std::error::Error, request = label, "backup failed");
                let kind = match error {
                    BackupError::NoSigner | BackupError::Empty => ErrorKind::Unavailable,
                    _ => ErrorKind::Internal,
                };
                let _ = put(Err(PublicError::new(kind, error.to_string()).with_request_id(label.clone()).into()));
            }
        }
    });
    Ok(ReceiverStream::new(receive))
}

pub(crate) static CONFIRM: Operation<v1::ConfirmSnapshotRequest, v1::ConfirmSnapshotReply> =
    Operation::repeatable_change("snapshots.confirm", Need::Everywhere(Right::SaveSnapshots), &confirm);

/// Counts a backup that the caller has stored. Only the caller can know that: the last parts may still be lost after
/// they were sent.
async fn confirm(
    core: Arc<Core>,
    call: Call,
    message: v1::ConfirmSnapshotRequest,
) -> Result<v1::ConfirmSnapshotReply, PublicError> {
    let (_, state) = core.require_everywhere(&call).await?;
    if !(1..=state.applied_index().get()).contains(&message.index) {
        return Err(PublicError::new(
            ErrorKind::InvalidArgument,
            "index: no backup of this cluster ends at this index",
        ));
    }
    note_saved(&core, LogIndex::new(message.index));
    Ok(v1::ConfirmSnapshotReply {})
}
