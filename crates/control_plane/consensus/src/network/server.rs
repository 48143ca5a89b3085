//! Handles Raft RPCs from other voters.

use std::{future::ready, sync::Arc};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use openraft::{
    Instant as _,
    raft::{AppendEntriesRequest, VoteRequest, VoteResponse},
};
use parking_lot::Mutex;

use super::{
    calls::{self, AppendResponse, SnapshotChunk, SnapshotResponse},
    leader_check::LeaderCheck,
};
use crate::{
    Runtime,
    format::FormatError,
    machine::Shared,
    offload::Offload,
    peer::{PeerError, PeerRpc},
    raft::{LogId, Raft, Snapshot, SnapshotMeta, Types, Vote},
    snapshot::{Incoming, Snapshots},
    upload::UploadInbox,
};

pub(crate) struct Server<R: Runtime> {
    pub(crate) raft: Raft<R>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) offload: Offload<R>,
    pub(crate) incoming: Mutex<Option<Transfer>>,
    pub(crate) uploads: Arc<Mutex<UploadInbox>>,
    pub(crate) pre_vote_granted: Mutex<Option<R::Instant>>,
    pub(crate) core: Arc<Shared>,
    pub(crate) leader_check: Arc<LeaderCheck<R>>,
}

/// A snapshot file that is arriving. There is one leader, so there is one transfer at a time, and a new one replaces
/// it.
pub(crate) struct Transfer {
    vote: Vote,
    last_log_id: Option<LogId>,
    length: u64,
    file: Incoming,
}

/// Larger snapshot files are rejected. Memory bounds the state long before it reaches this size.
const SNAPSHOT_BYTES_MAX: u64 = 64 << 30;

impl<R: Runtime> Server<R> {
    pub(crate) async fn handle(&self, rpc: PeerRpc, request: Bytes) -> Result<Bytes, PeerError> {
        self.core.integrity.admit(rpc).await?;

        let malformed = |error: FormatError| PeerError::Malformed { rpc, detail: error.to_string() };
        match rpc {
            PeerRpc::Append | PeerRpc::Heartbeat => {
                let request = read_append(&self.uploads, request)?;
                self.leader_check.check_append(&request)?;

                // A heartbeat names the last entry that this node has acknowledged to the leader, so a conflict means
                // that this node has lost entries.
                let names_acknowledged = rpc == PeerRpc::Heartbeat && request.prev_log_id.is_some();
                let response = self
                    .raft
                    .append_entries(request)
                    .await
                    .map(AppendResponse::from_result)
                    .map_err(|_| PeerError::Stopped)?;
                if names_acknowledged && matches!(response, AppendResponse::Conflict) {
                    self.core.integrity.fence(
                        "its Raft log was rolled back, and lacks entries that it acknowledged to the leader".to_owned(),
                    );
                    self.core.integrity.check(rpc)?;
                }
                Ok(calls::encode_append_response(&response))
            }
            PeerRpc::Vote => {
                let request = calls::decode_vote_request(request).map_err(malformed)?;
                self.check_candidate(&request)?;
                let response = self.raft.vote(self.resolve_transfer(request).await?).await;
                response.map(|response| calls::encode_vote_response(&response)).map_err(|_| PeerError::Stopped)
            }
            PeerRpc::PreVote => {
                let request = calls::decode_vote_request(request).map_err(malformed)?;
                self.check_candidate(&request)?;
                let response = self.raft.pre_vote(request).await.map_err(|_| PeerError::Stopped)?;
                if response.vote_granted {
                    *self.pre_vote_granted.lock() = Some(R::Instant::now());
                }
                Ok(calls::encode_vote_response(&response))
            }
            PeerRpc::Transfer => {
                let response =
                    self.raft.handle_transfer_leader(calls::decode_transfer(request).map_err(malformed)?).await;
                response.map(|response| calls::encode_transfer_response(&response)).map_err(|_| PeerError::Stopped)
            }
            PeerRpc::Snapshot => self.receive_chunk(SnapshotChunk::decode(request).map_err(malformed)?).await,
            PeerRpc::Propose
            | PeerRpc::ReadIndex
            | PeerRpc::Change
            | PeerRpc::Progress
            | PeerRpc::Clock
            | PeerRpc::Reach
            | PeerRpc::Health
            | PeerRpc::Upload
            | PeerRpc::HasChange
            | PeerRpc::Report => Err(PeerError::Malformed { rpc, detail: "not a Raft protocol request".to_owned() }),
        }
    }

    fn check_candidate(&self, request: &VoteRequest<Types<R>>) -> Result<(), PeerError> {
        let candidate = request.vote.leader_id.voted_for;
        if self.core.integrity.reports.lock().is_rolled_back(candidate, request.last_log_id.map(|id| id.index)) {
            return Err(PeerError::Fenced);
        }
        self.core.integrity.check_peer(candidate)
    }

    /// Adds the previous leader to a vote request that results from a leadership transfer. openraft needs this to grant
    /// the vote before that leader's lease expires. The previous leader is the leader of the term before the
    /// candidate's.
    async fn resolve_transfer(&self, mut request: VoteRequest<Types<R>>) -> Result<VoteRequest<Types<R>>, PeerError> {
        if request.leadership_transfer_from.is_none() {
            return Ok(request);
        }

        let own = self.own_vote().await?;
        let is_next_term = own.leader_id.term.checked_add(1) == Some(request.vote.leader_id.term);
        request.leadership_transfer_from = if own.committed && is_next_term { Some(own) } else { None };
        Ok(request)
    }

    pub(crate) async fn reject_pre_vote(&self) -> Result<Bytes, PeerError> {
        let response = self.raft.with_raft_state(|state| VoteResponse::new(state.vote_ref(), None, false)).await;
        response.map(|response| calls::encode_vote_response::<R>(&response)).map_err(|_| PeerError::Stopped)
    }

    /// Handles a stream of appends, in order. Like openraft's, the stream closes after the first unsuccessful response.
    /// It also closes at a malformed or rejected request.
    pub(crate) fn appends(&self, requests: BoxStream<'static, Bytes>) -> BoxStream<'static, Result<Bytes, PeerError>> {
        stream_appends(self.uploads.clone(), self.leader_check.clone(), requests).flatten_stream().boxed()
    }

    /// Stores a chunk. After the last chunk, verifies and installs the file.
    async fn receive_chunk(&self, chunk: SnapshotChunk) -> Result<Bytes, PeerError> {
        if chunk.length > SNAPSHOT_BYTES_MAX
            || chunk.offset.checked_add(chunk.bytes.len() as u64).is_none_or(|end| end > chunk.length)
        {
            return Err(reject_snapshot(
                "the chunk is outside the bounds of the snapshot file, or the file is too large".to_owned(),
            ));
        }

        // Accept a snapshot only from the current leader.
        self.leader_check.check(&chunk.vote, chunk.meta.last_log_id)?;
        let own = self.own_vote().await?;
        if own > chunk.vote {
            return Ok(SnapshotResponse { vote: own, received: 0 }.encode());
        }

        let vote = chunk.vote;
        let Some(mut transfer) = self.take_or_start_transfer(&chunk).await else {
            // This is not the next chunk of the current transfer. Respond with the offset to resume from.
            let received = match &*self.incoming.lock() {
                Some(current) if current.matches_chunk(&chunk) => current.file.received,
                _ => 0,
            };
            return Ok(SnapshotResponse { vote, received }.encode());
        };

        // Append the chunk to the file.
        let SnapshotChunk { bytes, length, meta, .. } = chunk;
        let snapshots = self.snapshots.clone();
        let stored = self.offload.run(move || match snapshots.receive(&mut transfer.file, &bytes) {
            Ok(()) => Ok(transfer),
            Err(error) => {
                snapshots.discard(&transfer.file);
                Err(error)
            }
        });
        let stored = stored.await;
        let transfer = stored.map_err(|error| reject_snapshot(format!("cannot store the chunk: {error}")))?;

        let received = transfer.file.received;
        self.core.vitals.record_transfer(None);
        if received < length {
            // Another transfer may have begun while this chunk was written. Discard that one, with its file.
            let abandoned = self.incoming.lock().replace(transfer);
            self.discard(abandoned).await;
            return Ok(SnapshotResponse { vote, received }.encode());
        }

        let vote = self.install_received(vote, meta, transfer.file).await?;
        Ok(SnapshotResponse { vote, received }.encode())
    }

    /// Verifies a complete file and passes it to Raft. Returns this node's vote afterwards.
    async fn install_received(&self, vote: Vote, meta: SnapshotMeta, file: Incoming) -> Result<Vote, PeerError> {
        let snapshots = self.snapshots.clone();
        let expected = meta.clone();
        let finished = self.offload.run(move || snapshots.finish(file, &expected)).await;
        let snapshot = finished.map_err(|error| {
            let leader = vote.leader_id.voted_for;
            tracing::error!(
                leader,
                %error,
                "rejected a corrupt snapshot file from the leader. If this repeats, run `cinnabar cluster transfer`"
            );
            reject_snapshot(format!("the received snapshot file is corrupt: {error}"))
        })?;

        // Check the leader again, because verifying a large file takes a while.
        self.leader_check.check(&vote, meta.last_log_id)?;
        let path = snapshot.path.clone();
        let response =
            self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await.map_err(|_| PeerError::Stopped)?;

        // Installation moves the file away. Remove it if Raft ignored it instead, which happens if its entries were
        // applied meanwhile or the vote is stale.
        let snapshots = self.snapshots.clone();
        let removed = self.offload.run(move || snapshots.remove_if_exists(&path)).await;
        removed.map_err(|error| reject_snapshot(format!("the received file cannot be removed: {error}")))?;
        Ok(response.vote)
    }

    /// Takes the transfer that `chunk` continues, or starts a new one for a first chunk. An empty chunk only queries
    /// the offset.
    async fn take_or_start_transfer(&self, chunk: &SnapshotChunk) -> Option<Transfer> {
        if chunk.bytes.is_empty() {
            return None;
        }

        if chunk.offset == 0 {
            let abandoned = self.incoming.lock().take();
            self.discard(abandoned).await;
            let file = self.snapshots.incoming();
            return Some(Transfer {
                vote: chunk.vote,
                last_log_id: chunk.meta.last_log_id,
                length: chunk.length,
                file,
            });
        }

        self.incoming.lock().take_if(|transfer| transfer.matches_chunk(chunk) && transfer.file.received == chunk.offset)
    }

    /// Removes the file of an abandoned transfer. Uses a blocking thread, because removing a large file is slow.
    async fn discard(&self, abandoned: Option<Transfer>) {
        let Some(transfer) = abandoned else { return };
        let snapshots = self.snapshots.clone();
        let discarded = self.offload.run(move || {
            snapshots.discard(&transfer.file);
            Ok(())
        });
        // An error only means that the node is shutting down. The next start removes the file.
        let _ = discarded.await;
    }

    async fn own_vote(&self) -> Result<Vote, PeerError> {
        self.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|_| PeerError::Stopped)
    }
}

fn reject_snapshot(detail: String) -> PeerError {
    PeerError::Malformed { rpc: PeerRpc::Snapshot, detail }
}

fn read_append<R: Runtime>(
    uploads: &Mutex<UploadInbox>,
    request: Bytes,
) -> Result<AppendEntriesRequest<Types<R>>, PeerError> {
    let malformed = |detail: String| PeerError::Malformed { rpc: PeerRpc::Append, detail };
    let request =
        uploads.lock().restore_request(request).ok_or_else(|| malformed("its upload is missing".to_owned()))?;
    calls::decode_append(request).map_err(|error| malformed(error.to_string()))
}

async fn stream_appends<R: Runtime>(
    uploads: Arc<Mutex<UploadInbox>>,
    leader_check: Arc<LeaderCheck<R>>,
    requests: BoxStream<'static, Bytes>,
) -> BoxStream<'static, Result<Bytes, PeerError>> {
    if let Err(error) = leader_check.integrity.admit(PeerRpc::Append).await {
        return stream::once(ready(Err(error))).boxed();
    }

    let admitted = requests.scan(leader_check.clone(), move |check, bytes| {
        let request =
            read_append(&uploads, bytes).inspect_err(|error| tracing::error!(%error, "malformed append request")).ok();
        ready(request.filter(|request| check.check_append(request).is_ok()))
    });
    let responses = leader_check.raft.stream_append(admitted);
    responses
        .map(|response| response.map(|result| calls::encode_streamed_response(&result)).map_err(|_| PeerError::Stopped))
        .boxed()
}

impl Transfer {
    fn matches_chunk(&self, chunk: &SnapshotChunk) -> bool {
        self.vote == chunk.vote && self.last_log_id == chunk.meta.last_log_id && self.length == chunk.length
    }
}
