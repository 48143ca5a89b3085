//! Creates a backup on request, and streams it to the caller while encrypting it. Also serves the backup directory.

use std::{sync::Arc, time::Duration};

use backup::BackupError;
use state::{GrantScope, Right, State};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use types::LogIndex;
use wire::{ErrorKind, v1, v1::save_backup_reply::Part};

use super::send_part;
pub(crate) use super::{secrets::recovery::RECOVER, take_over::TAKE_OVER};
use crate::{
    backups::{copies, draft_backup, note_saved},
    core::Core,
    error::ApiError,
    keys::run_blocking,
    operations::operation::{Need, Operation},
    request::{call::Call, caller::Caller, limits::acquire_permit},
};

/// The limit on concurrent backups. Each holds a whole state in memory, and uses one CPU core for encryption.
pub(crate) const SAVES_MAX: usize = 2;
/// How many parts are buffered for a slow receiver: half a MiB in total.
const QUEUED_PARTS_MAX: usize = 2;

pub(crate) type Parts = ReceiverStream<Result<v1::SaveBackupReply, Status>>;

pub(crate) static SAVE: Operation<v1::SaveBackupRequest, Parts> =
    Operation::read("backups.save", Need::Everywhere(Right::SaveBackups), &save);

/// Starts a backup and returns its stream. However slowly the stream is read, it stops at the next part if the receiver
/// disconnects, or if the caller's token is revoked, expires or loses the permission to save backups.
async fn save(core: Arc<Core>, call: Call, message: v1::SaveBackupRequest) -> Result<Parts, ApiError> {
    // A backup must contain everything that was acknowledged before the request, so it needs the newest state.
    let (caller, state) = core.require_everywhere(&call).await?;
    crate::cluster::hold::check_write(&core, state::CommandKind::NoteBackup)?;

    // Log before the transfer starts, so that a partial download is recorded too.
    tracing::info!(
        principal = caller.name(),
        peer = call.origin.peer,
        request = call.origin.request,
        position = %state.position(),
        "saving a backup"
    );

    let busy = "this node has reached its limit of concurrent backups: try again later";
    let permit = acquire_permit(&core.saves, busy, Duration::from_secs(1))?;

    let request_id = call.origin.request.clone();
    let (sender, receiver) = mpsc::channel(QUEUED_PARTS_MAX);
    let span = tracing::Span::current();
    tokio::task::spawn_blocking(move || {
        let _entered = span.enter();
        let _permit = permit;
        let stream_closed = || BackupError::Io { operation: "send", source: std::io::ErrorKind::BrokenPipe.into() };
        let reauthorize = || {
            let identified = Caller::identify(&core.consensus.local_state(), &call, core.now());
            let allowed = identified.and_then(|caller| caller.require(GrantScope::Cluster));
            allowed.map_err(|error| Status::from(error.with_request_id(request_id.clone())))
        };
        let emit = |reply: Result<v1::SaveBackupReply, Status>| {
            let reply = reply.and_then(|reply| reauthorize().map(|()| reply));
            let rejected = reply.is_err();
            if send_part(&core, &sender, reply) && !rejected { Ok(()) } else { Err(stream_closed()) }
        };

        let emit_part = |part| emit(Ok(v1::SaveBackupReply { part: Some(part) }));
        match stream_backup(&core, state, message.will_confirm, emit_part) {
            Ok(bytes) => tracing::info!(bytes, request = request_id, "saved a backup"),
            Err(BackupError::Io { .. }) => {
                tracing::info!(
                    request = request_id,
                    "backup transfer incomplete: the client disconnected or lost permission"
                )
            }
            Err(error) => {
                tracing::error!(error = &error as &dyn std::error::Error, request = request_id, "backup failed");
                let kind = match error {
                    BackupError::NoSigner | BackupError::Empty => ErrorKind::Unavailable,
                    _ => ErrorKind::Internal,
                };
                let _ = emit(Err(ApiError::new(kind, error.to_string()).with_request_id(request_id.clone()).into()));
            }
        }
    });

    Ok(ReceiverStream::new(receiver))
}

/// Emits the backup's header, data and trailer. Returns its size in bytes.
fn stream_backup(
    core: &Arc<Core>,
    state: State,
    will_confirm: bool,
    emit: impl Fn(Part) -> Result<(), BackupError>,
) -> Result<u64, BackupError> {
    let first_signer_set = state.first_signer_set()?.ok_or(BackupError::Empty)?.hash(core.cluster);
    let draft = draft_backup(core, state)?;
    let index = draft.header().applied;

    emit(Part::Begin(v1::BackupBegin {
        cluster_id: draft.header().cluster.to_string(),
        position: Some(draft.header().position.into()),
        records: draft.header().records,
        bytes_about: draft.estimate_length(),
        first_signer_set: first_signer_set.to_string(),
    }))?;
    let bytes = draft.write(&mut |bytes| emit(Part::Data(bytes.into())))?;

    if !will_confirm {
        // Record the backup before sending the last part, so that the status is up to date when the download completes.
        note_saved(core, index);
    }
    let index = if will_confirm { index.get() } else { 0 };
    emit(Part::End(v1::BackupEnd { bytes, index }))?;
    Ok(bytes)
}

pub(crate) static CONFIRM: Operation<v1::ConfirmBackupRequest, v1::ConfirmBackupReply> =
    Operation::repeatable_change("backups.confirm", Need::Everywhere(Right::SaveBackups), &confirm);

/// Records that the caller has stored a backup. Only the caller can know this, because the last parts may be lost in
/// transit.
async fn confirm(
    core: Arc<Core>,
    call: Call,
    message: v1::ConfirmBackupRequest,
) -> Result<v1::ConfirmBackupReply, ApiError> {
    let (_, state) = core.require_everywhere(&call).await?;
    if !(1..=state.applied_index().get()).contains(&message.index) {
        return Err(ApiError::new(ErrorKind::InvalidArgument, "index: no backup of this cluster ends at this index"));
    }

    note_saved(&core, LogIndex::new(message.index));
    Ok(v1::ConfirmBackupReply {})
}

/// The size of one part of a file.
const READ_BYTES: u64 = 1 << 20;

pub(crate) static COMPARE: Operation<v1::CompareBackupsRequest, v1::CompareBackupsReply> =
    Operation::read("backups.compare", Need::Everywhere(Right::SaveBackups), &compare).polled();

async fn compare(
    core: Arc<Core>,
    call: Call,
    message: v1::CompareBackupsRequest,
) -> Result<v1::CompareBackupsReply, ApiError> {
    // A node without a quorum may be far behind, so the caller should ask another.
    core.require_everywhere(&call).await?;
    if core.backups.every.is_none() {
        let message = "this control node has no backup directory, because its `backups.every` is \"never\"";
        return Err(ApiError::new(ErrorKind::Precondition, message));
    }
    if let Some(obstacle) = copies::find_obstacle(&core) {
        return Err(ApiError::new(ErrorKind::Unavailable, obstacle));
    }
    crate::backups::log::flush(&core).await;
    run_blocking(move || copies::compare(&core, message.files)).await
}

pub(crate) static READ_FILE: Operation<v1::ReadBackupFileRequest, v1::ReadBackupFileReply> =
    Operation::read("backups.read_file", Need::Everywhere(Right::SaveBackups), &read_file).polled();

async fn read_file(
    core: Arc<Core>,
    call: Call,
    message: v1::ReadBackupFileRequest,
) -> Result<v1::ReadBackupFileReply, ApiError> {
    use std::io::{self, Read, Seek};

    core.require_everywhere(&call).await?;
    let node_id = core.node.get();
    let read = run_blocking(move || {
        let mut file = std::fs::File::open(copies::locate_file(&core, &message.name).ok_or(io::ErrorKind::NotFound)?)?;
        file.seek(io::SeekFrom::Start(message.offset))?;
        let mut data = Vec::new();
        file.take(READ_BYTES).read_to_end(&mut data).map(|_| data)
    });
    match read.await? {
        Ok(data) => Ok(v1::ReadBackupFileReply { data: data.into(), node_id }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(ApiError::new(ErrorKind::NotFound, "this control node's backup directory has no such file"))
        }
        Err(error) => Err(ApiError::new(ErrorKind::Unavailable, format!("cannot read the backup file: {error}"))),
    }
}
