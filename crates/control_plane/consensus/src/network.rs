//! Carries openraft's calls between voters as bytes, over any [`PeerTransport`].
//!
//! Requests and responses are encoded with `format`. An entry is sent as its log record, so a follower appends
//! exactly the bytes that the leader has. A snapshot travels as its file, in chunks. The response to each chunk says
//! how many bytes have arrived so far. A large entry is sent ahead in parts (`upload`).
//!
//! **Invariants**
//! 1. A call that fails, times out or returns a malformed response is an error. This includes pre-votes: openraft's
//!    default would grant them, and an isolated voter could raise its term.
//! 2. A received snapshot file is verified before it is passed to Raft.
//! 3. A node that has lost data sends nothing, and its vote is not counted (`integrity`). Nor does a resigning leader
//!    send anything (`health`).

mod calls;
mod commits;
mod forms;
mod forwards;
mod leader_check;
mod server;

use std::{future::Future, sync::Arc, time::Duration};

use bytes::Bytes;
#[cfg(test)]
pub(crate) use calls::encode_append;
pub(crate) use calls::encode_transfer;
pub use forms::{Form, forms};
pub use forwards::Change;
pub(crate) use forwards::{
    AppliedEntry, EncodedOverview, EncodedProgress, LeaderResponse, ProposeCall, Timed, decode_forward, encode_forward,
};
use futures::{
    Stream, StreamExt,
    channel::oneshot,
    future::BoxFuture,
    stream::{self, BoxStream},
};
pub(crate) use leader_check::LeaderCheck;
use openraft::{
    Instant as _, OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    async_runtime::Select2,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, stream_append_sequential},
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse},
};
pub(crate) use server::Server;
use types::NodeId;

use crate::{
    Runtime,
    machine::Shared,
    offload::Offload,
    options::Timing,
    peer::{PeerError, PeerRpc, PeerTransport, call_within},
    raft::{Snapshot, SnapshotMeta, Types, Vote},
    snapshot::{SnapshotFile, Snapshots},
    upload::{PartSize, Uploader},
};

/// Creates the connection to each peer.
pub(crate) struct Peers<R> {
    pub(crate) transport: Arc<dyn PeerTransport>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) core: Arc<Shared>,
    pub(crate) timing: Timing,
    pub(crate) offload: Offload<R>,
}

impl<R: Runtime> RaftNetworkFactory<Types<R>> for Peers<R> {
    type Network = Peer<R>;

    async fn new_client(&mut self, target: u64, node: &openraft::BasicNode) -> Peer<R> {
        self.peer(target, node, PeerRpc::Append)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &openraft::BasicNode) -> Peer<R> {
        self.peer(target, node, PeerRpc::Heartbeat)
    }
}

impl<R: Runtime> Peers<R> {
    fn peer(&self, target: u64, node: &openraft::BasicNode, append: PeerRpc) -> Peer<R> {
        Peer {
            to: NodeId::new(target),
            address: node.addr.clone(),
            append,
            transport: self.transport.clone(),
            snapshots: self.snapshots.clone(),
            core: self.core.clone(),
            timing: self.timing,
            offload: self.offload,
        }
    }
}

/// The connection to one peer.
pub(crate) struct Peer<R> {
    to: NodeId,
    address: String,
    /// The RPC kind with which this connection sends appends: `Heartbeat` on the heartbeat connection, otherwise
    /// `Append`.
    append: PeerRpc,
    transport: Arc<dyn PeerTransport>,
    snapshots: Arc<Snapshots>,
    core: Arc<Shared>,
    timing: Timing,
    offload: Offload<R>,
}

impl<R> Clone for Peer<R> {
    fn clone(&self) -> Self {
        Self {
            address: self.address.clone(),
            transport: self.transport.clone(),
            snapshots: self.snapshots.clone(),
            core: self.core.clone(),
            ..*self
        }
    }
}

fn rpc_error<R: Runtime>(error: PeerError) -> RPCError<Types<R>> {
    match error {
        PeerError::Unreachable { .. } | PeerError::Fenced => RPCError::Unreachable(Unreachable::new(&error)),
        PeerError::Failed { .. } | PeerError::Malformed { .. } | PeerError::Stopped => {
            RPCError::Network(NetworkError::new(&error))
        }
    }
}

impl<R: Runtime> Peer<R> {
    fn check_may_send(&self, rpc: PeerRpc) -> Result<(), PeerError> {
        if self.core.vitals.is_silent() {
            return Err(PeerError::Unreachable { to: self.to, reason: "this node is giving up leadership".to_owned() });
        }
        self.core.integrity.check(rpc)?;
        self.core.integrity.check_peer(self.to.get())
    }

    /// Encodes an append, and uploads its entries first if they are large.
    async fn prepare_append(&self, request: &AppendEntriesRequest<Types<R>>) -> Result<Bytes, PeerError> {
        self.check_may_send(self.append)?;

        let uploader = Uploader {
            transport: &*self.transport,
            to: self.to,
            address: &self.address,
            timing: &self.timing,
            vitals: &self.core.vitals,
        };
        uploader.upload_if_large::<R>(calls::encode_append(request), calls::measure_append_header(request)).await
    }

    /// Sends appends without waiting for each response. If preparing an append fails, the returned stream yields the
    /// outstanding responses and then the error.
    async fn pipeline_appends(
        self,
        requests: BoxStream<'static, AppendEntriesRequest<Types<R>>>,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        let (report_failure, mut failure) = oneshot::channel();
        let prepared = stream::unfold(
            (self.clone(), requests, report_failure),
            |(peer, mut requests, report_failure)| async move {
                match peer.prepare_append(&requests.next().await?).await {
                    Ok(request) => Some((request, (peer, requests, report_failure))),
                    Err(error) => {
                        drop(report_failure.send(error));
                        None
                    }
                }
            },
        );

        // openraft also opens a stream when it has nothing to send, so dial only when there is a request. Otherwise
        // this node would keep dialling a peer that is down, and log its absence each time.
        let mut prepared = prepared.boxed();
        let responses = match prepared.next().await {
            Some(first) => self.transport.appends(
                self.to,
                &self.address,
                stream::iter([first]).chain(prepared).boxed(),
                self.timing.stall(),
            ),
            None => stream::empty().boxed(),
        };

        let failure = std::iter::from_fn(move || failure.try_recv().ok().flatten().map(Err));
        responses.chain(stream::iter(failure)).boxed()
    }

    async fn exchange<T>(
        &self,
        rpc: PeerRpc,
        request: Bytes,
        deadline: Duration,
        decode: impl FnOnce(Bytes) -> Result<T, crate::format::FormatError>,
    ) -> Result<T, PeerError> {
        self.core.integrity.admit(rpc).await?;
        self.check_may_send(rpc)?;
        let response = call_within::<R>(&*self.transport, self.to, &self.address, rpc, request, deadline).await?;
        decode(response).map_err(|error| PeerError::Failed { to: self.to, reason: error.to_string() })
    }

    async fn request_vote(
        &self,
        rpc: PeerRpc,
        request: &VoteRequest<Types<R>>,
        timeout: Duration,
    ) -> Result<VoteResponse<Types<R>>, PeerError> {
        let response =
            self.exchange(rpc, calls::encode_vote_request(request), timeout, calls::decode_vote_response).await?;
        if response.vote_granted
            && self.core.integrity.reports.lock().is_rolled_back(self.to.get(), response.last_log_id.map(|id| id.index))
        {
            return Err(PeerError::Fenced);
        }

        // This node may have discovered data loss during the call. If so, discard the peer's vote, because this node
        // must not win an election.
        self.core.integrity.check(rpc)?;
        Ok(response)
    }

    /// Sends the file in chunks. Returns the peer's vote from the last response, which it sends after installing the
    /// file.
    async fn send_file(
        &self,
        vote: &Vote,
        meta: &SnapshotMeta,
        file: &SnapshotFile,
        deadline: Duration,
    ) -> Result<Vote, PeerError> {
        let read_failed = |error: std::io::Error| {
            self.core.scrub.request_pass();
            PeerError::Failed { to: self.to, reason: format!("cannot read the snapshot file: {error}") }
        };
        let length = file.bytes;

        // Resume an interrupted transfer. An empty chunk queries how much of this file the peer already has.
        let probe =
            calls::SnapshotChunk { vote: *vote, meta: meta.clone(), length, offset: length, bytes: Bytes::new() };
        let probed_at = R::Instant::now();
        let progress =
            self.exchange(PeerRpc::Snapshot, probe.encode(), deadline, calls::SnapshotResponse::decode).await?;
        let mut size = PartSize::new(&self.timing);
        size.adjust(0, R::Instant::now() - probed_at);

        let mut offset = if progress.received < length { progress.received } else { 0 };
        loop {
            let snapshots = self.snapshots.clone();
            let opened = file.clone();
            let chunk_bytes =
                (length - offset).min(self.transport.snapshot_chunk_bytes().clamp(1, size.bytes) as u64) as usize;
            let bytes =
                self.offload.run(move || snapshots.read(&opened, offset, chunk_bytes)).await.map_err(read_failed)?;
            let is_last = offset + chunk_bytes as u64 == length;
            let request = calls::SnapshotChunk { vote: *vote, meta: meta.clone(), length, offset, bytes };

            let sent_at = R::Instant::now();
            let response =
                self.exchange(PeerRpc::Snapshot, request.encode(), deadline, calls::SnapshotResponse::decode).await;
            size.adjust(chunk_bytes, R::Instant::now() - sent_at);
            if is_last && response.is_err() {
                // The peer verifies the file after the last chunk, so a failure may mean that this node's file is
                // corrupt. Have the scrub check it.
                self.core.scrub.request_pass();
            }
            let response = response?;

            if response.vote > *vote {
                return Ok(response.vote);
            }
            if response.received > offset {
                self.core.vitals.record_transfer(Some(self.to));
            }
            match response.received {
                received if is_last && received == length => return Ok(response.vote),
                // Continue from the peer's offset. It may have moved back, if the peer restarted or another leader sent
                // it a file.
                received if received <= length && received != offset => offset = received,
                received => {
                    return Err(PeerError::Failed {
                        to: self.to,
                        reason: format!("the peer stopped accepting the snapshot after {received} of {length} bytes"),
                    });
                }
            }
        }
    }
}

/// Returns an error if this node or the peer is excluded from Raft, or if the next entry to send is unreadable. The
/// error closes the append stream, which lets openraft purge an unreadable entry and send a snapshot instead.
fn check_replication<R: Runtime>(
    core: &Shared,
    to: NodeId,
    result: AppendResult<Types<R>>,
) -> Result<AppendResult<Types<R>>, PeerError> {
    core.integrity.check(PeerRpc::Append)?;
    core.integrity.check_peer(to.get())?;

    if let Ok(matched) = &result
        && core.scrub.failed_reads.lock().remove(&matched.map_or(0, |id| id.index.saturating_add(1)))
    {
        return Err(PeerError::Unreachable {
            to,
            reason: "the log entries that it needs are corrupt on this node".to_owned(),
        });
    }
    Ok(result)
}

/// The responses to a stream of appends, in the form that openraft takes.
type AppendResponses<'s, R> = BoxStream<'s, Result<AppendResult<Types<R>>, RPCError<Types<R>>>>;

impl<R: Runtime> RaftNetworkV2<Types<R>> for Peer<R> {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types<R>>,
        _: RPCOption,
    ) -> Result<AppendResult<Types<R>>, RPCError<Types<R>>> {
        // Use a longer timeout than the single heartbeat interval that openraft suggests. On a congested link responses
        // take longer, and a late response still extends the lease.
        let deadline = if self.append == PeerRpc::Heartbeat { self.timing.election_min } else { self.timing.stall() };
        let request = self.prepare_append(&rpc).await.map_err(rpc_error)?;
        let response =
            self.exchange(self.append, request, deadline, calls::decode_append_response).await.map_err(rpc_error)?;

        let invalid = || PeerError::Failed {
            to: self.to,
            reason: "the peer reported a conflict before the first log entry".to_owned(),
        };
        let result = response.into_result(&rpc).ok_or_else(invalid).map_err(rpc_error)?;
        if self.append == PeerRpc::Heartbeat {
            return Ok(result);
        }
        check_replication(&self.core, self.to, result).map_err(rpc_error)
    }

    /// Pipelines appends if the transport supports it, and otherwise sends one at a time.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResponses<'s, R>, RPCError<Types<R>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types<R>>> + OptionalSend + Unpin + 'static,
    {
        if self.append != PeerRpc::Append || !self.transport.pipelines() {
            return stream_append_sequential(self, input, option);
        }

        let to = self.to;
        let transport = self.transport.clone();
        let merged = commits::merge_commits::<R>(input, move || transport.commit_may_wait(to));
        let responses = stream::once(self.clone().pipeline_appends(merged.boxed())).flatten();

        let core = self.core.clone();
        let decode = move |response: Result<Bytes, PeerError>| {
            let decoded = response.and_then(|bytes| {
                calls::decode_streamed_response(bytes)
                    .map_err(|error| PeerError::Failed { to, reason: error.to_string() })
            });
            decoded.and_then(|result| check_replication(&core, to, result)).map_err(rpc_error)
        };
        Box::pin(async move { Ok(responses.map(decode).boxed()) })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<R>>, RPCError<Types<R>>> {
        self.request_vote(PeerRpc::Vote, &rpc, option.hard_ttl()).await.map_err(rpc_error)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<R>>, RPCError<Types<R>>> {
        self.request_vote(PeerRpc::PreVote, &rpc, option.hard_ttl()).await.map_err(rpc_error)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types<R>>, StreamingError<Types<R>>> {
        let sent = self.send_file(&vote, &snapshot.meta, &snapshot.snapshot, option.hard_ttl());
        match R::select2(cancel, sent).await {
            Select2::First(closed) => Err(StreamingError::Closed(closed)),
            Select2::Second(Ok(vote)) => Ok(SnapshotResponse::new(vote)),
            Select2::Second(Err(error)) => Err(rpc_error::<R>(error).into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<openraft::raft::TransferLeaderResponse<Types<R>>, RPCError<Types<R>>> {
        let bytes = calls::encode_transfer(&request);
        self.exchange(PeerRpc::Transfer, bytes, option.hard_ttl(), calls::decode_transfer_response)
            .await
            .map_err(rpc_error)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::ready,
        path::Path,
        sync::atomic::{AtomicUsize, Ordering},
    };

    use futures::FutureExt;
    use seams::sim::{ManualClock, SimDisk};
    use sim_runtime::SimRuntime;

    use super::*;
    use crate::{AuditLog, AuditOptions, Drive, log::SnapshotCoverage};

    /// A transport on which every peer is down. It counts the attempts.
    #[derive(Default)]
    struct DownTransport(AtomicUsize);

    impl PeerTransport for DownTransport {
        fn call(
            &self,
            to: NodeId,
            _: &str,
            _: PeerRpc,
            _: Bytes,
            _: Duration,
        ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
            async move { Err(PeerError::Unreachable { to, reason: "down".to_owned() }) }.boxed()
        }

        fn pipelines(&self) -> bool {
            true
        }

        fn appends(
            &self,
            to: NodeId,
            _: &str,
            _: BoxStream<'static, Bytes>,
            _: Duration,
        ) -> BoxStream<'static, Result<Bytes, PeerError>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            stream::once(ready(Err(PeerError::Unreachable { to, reason: "down".to_owned() }))).boxed()
        }
    }

    fn peer(transport: Arc<DownTransport>) -> Peer<SimRuntime> {
        let clock = Arc::new(ManualClock::at(Default::default()));
        let disk = Arc::new(SimDisk::new());
        let audit = AuditLog::open(disk.clone(), AuditOptions::new("/audit")).unwrap();
        let snapshots =
            Snapshots::open(disk, Path::new("/snapshots"), "/incoming".into(), SnapshotCoverage::new()).unwrap();

        Peer {
            to: NodeId::new(2),
            address: "control-2:7400".to_owned(),
            append: PeerRpc::Append,
            transport,
            snapshots: Arc::new(snapshots),
            core: Arc::new(Shared::new(
                state::State::empty(),
                Arc::new(()),
                Arc::new(audit),
                clock,
                state::FEATURE_LEVEL_MAX,
            )),
            timing: Timing::default(),
            offload: Offload::new(Drive::Manual),
        }
    }

    #[test]
    fn append_stream_connects_lazily_to_its_peer() {
        let down = Arc::new(DownTransport::default());
        let mut peer = peer(down.clone());
        let option = || RPCOption::new(Duration::from_secs(1));

        {
            let opened = peer.stream_append(stream::pending(), option());
            let mut responses = opened.now_or_never().unwrap().unwrap();
            assert!(responses.next().now_or_never().is_none(), "it waits for a request");
            assert_eq!(down.0.load(Ordering::Relaxed), 0);
        }

        let request =
            AppendEntriesRequest { vote: Vote::new(1, 1), prev_log_id: None, entries: Vec::new(), leader_commit: None };
        let opened = peer.stream_append(stream::iter([request]), option());
        let mut responses = opened.now_or_never().unwrap().unwrap();
        assert!(matches!(responses.next().now_or_never(), Some(Some(Err(RPCError::Unreachable(_))))));
        assert_eq!(down.0.load(Ordering::Relaxed), 1);
    }
}
