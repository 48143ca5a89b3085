//! Carries calls between voters. Each call takes its own time, so calls overtake each other. Some get lost, and some
//! come late.
//!
//! The task that carries a call belongs to no process, as packets belong to nobody. So a call arrives even if its
//! caller has given up or died, and the peer works on it even if nobody waits for the response. Across a cut, a call
//! fails at once or hangs, because some routers answer for the dead and others do not.

use std::time::Duration;

use bytes::Bytes;
use consensus::{PeerError, PeerRpc, PeerTransport};
use futures::{
    StreamExt,
    future::{BoxFuture, ready},
    stream::{self, BoxStream},
};
use openraft::AsyncRuntime;
use sim_runtime::SimRuntime;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use types::NodeId;

use super::net::Network;

/// The longest time for which a call across a cut hangs.
const HANG_MAX: Duration = Duration::from_secs(3);
/// The number of appends that may be under way in one stream.
const UNDER_WAY: usize = 16;
/// The percentage of chunks of snapshot files that get lost, and the percentage of lost answers. A transfer continues
/// where it was cut.
const CHUNKS_LOST: u64 = 12;

/// The size of a chunk. It is so small that a snapshot file takes several, and a transfer can be cut in the middle.
const CHUNK_BYTES: usize = 16 << 10;

/// One voter's connection to the others.
pub(super) struct Port {
    pub(super) network: Network,
    pub(super) from: NodeId,
    /// Send appends in streams.
    pub(super) pipelines: bool,
}

impl PeerTransport for Port {
    fn call(
        &self,
        to: NodeId,
        _address: &str,
        rpc: PeerRpc,
        request: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let network = self.network.clone();
        let from = self.from;
        Box::pin(async move {
            let (done, response) = oneshot::channel();
            drop(SimRuntime::spawn(async move {
                // The caller may have gone.
                let _ = done.send(carry(&network, (from, to), rpc, request, deadline).await);
            }));
            response.await.unwrap_or_else(|_| Err(failed(to, "it was lost")))
        })
    }

    fn pipelines(&self) -> bool {
        self.pipelines
    }

    fn commit_may_wait(&self, to: NodeId) -> bool {
        to.get().is_multiple_of(2)
    }

    fn snapshot_chunk_bytes(&self) -> usize {
        CHUNK_BYTES
    }

    fn appends(
        &self,
        to: NodeId,
        _address: &str,
        requests: BoxStream<'static, Bytes>,
        deadline: Duration,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        Appends::new(&self.network, (self.from, to), requests, deadline).map_or_else(
            || stream::once(ready(Err(unreachable(to, "down")))).boxed(),
            |appends| stream::unfold(appends, Appends::next).fuse().boxed(),
        )
    }
}

/// A stream of appends as its caller sees it. It behaves like one over a real transport: requests go out without
/// waiting, answers come in order, a response that takes too long ends the stream, and a stream with nothing under way
/// ends without an error.
struct Appends {
    to: NodeId,
    requests: BoxStream<'static, Bytes>,
    /// None after the last request was sent.
    send: Option<mpsc::Sender<Bytes>>,
    responses: mpsc::Receiver<Result<Bytes, PeerError>>,
    under_way: usize,
    deadline: Duration,
    ended: bool,
}

/// The next event in a stream of appends.
enum Event {
    Request(Option<Bytes>),
    Response(Option<Result<Bytes, PeerError>>),
    Late,
}

impl Appends {
    /// Opens a stream to a peer that is up. The tasks that carry its messages belong to no process, and end with the
    /// first lost one.
    fn new(
        network: &Network,
        (from, to): (NodeId, NodeId),
        requests: BoxStream<'static, Bytes>,
        deadline: Duration,
    ) -> Option<Self> {
        let peer = network.endpoint(to)?;
        let (send, mut sent) = mpsc::channel::<Bytes>(UNDER_WAY);
        let (arrive, arrived) = mpsc::channel::<Bytes>(UNDER_WAY);
        let (response, mut answered) = mpsc::channel::<Result<Bytes, PeerError>>(UNDER_WAY);
        let (back, responses) = mpsc::channel::<Result<Bytes, PeerError>>(UNDER_WAY);
        let there = network.clone();
        drop(SimRuntime::spawn(async move {
            while let Some(request) = sent.recv().await {
                if travel(&there, from, to, request.len(), deadline).await.is_err()
                    || arrive.send(request).await.is_err()
                {
                    return;
                }
            }
        }));
        let consensus = peer.consensus.clone();
        peer.process.spawn(async move {
            let mut answered = consensus.handle_appends(ReceiverStream::new(arrived).boxed());
            while let Some(one) = answered.next().await {
                if response.send(one).await.is_err() {
                    return;
                }
            }
        });
        let network = network.clone();
        drop(SimRuntime::spawn(async move {
            while let Some(one) = answered.recv().await {
                if travel(&network, to, from, one.as_ref().map_or(0, Bytes::len), deadline).await.is_err()
                    || back.send(one).await.is_err()
                {
                    return;
                }
            }
        }));
        Some(Self { to, requests, send: Some(send), responses, under_way: 0, deadline, ended: false })
    }

    async fn next(mut self) -> Option<(Result<Bytes, PeerError>, Self)> {
        while !self.ended {
            let room = self.send.is_some() && self.under_way < UNDER_WAY;
            let event = tokio::select! {
                biased;
                response = self.responses.recv() => Event::Response(response),
                request = self.requests.next(), if room => Event::Request(request),
                () = SimRuntime::sleep(self.deadline), if self.under_way > 0 => Event::Late,
            };
            let response = match event {
                Event::Request(Some(request)) => {
                    let sent = self.send.as_ref().is_some_and(|send| send.try_send(request).is_ok());
                    self.under_way += usize::from(sent);
                    if sent { continue } else { Err(failed(self.to, "the stream is gone")) }
                }
                Event::Request(None) => {
                    self.send = None;
                    self.ended = self.under_way == 0;
                    continue;
                }
                Event::Response(None) if self.under_way == 0 => return None,
                Event::Response(None) => Err(failed(self.to, "the peer has ended the stream")),
                Event::Response(Some(response)) => response,
                Event::Late => Err(failed(self.to, "no answer")),
            };
            self.under_way = self.under_way.saturating_sub(1);
            self.ended = response.is_err() || self.send.is_none() && self.under_way == 0;
            return Some((response, self));
        }
        None
    }
}

/// Carries a call and its response.
async fn carry(
    network: &Network,
    (from, to): (NodeId, NodeId),
    rpc: PeerRpc,
    request: Bytes,
    deadline: Duration,
) -> Result<Bytes, PeerError> {
    travel(network, from, to, request.len(), deadline).await.map_err(|reason| unreachable(to, reason))?;
    let chunk = rpc == PeerRpc::Snapshot;
    if chunk && network.loses_chunk(CHUNKS_LOST) {
        network.history().count("chunks of snapshots lost");
        return Err(unreachable(to, "a chunk was lost"));
    }
    let peer = network.endpoint(to).ok_or_else(|| unreachable(to, "down"))?;
    if chunk {
        network.history().count("chunks of snapshots");
        network.snapshot_arrived(to);
    }
    let answered = peer.process.call(async move { peer.consensus.handle(rpc, request).await }).await;
    let response = answered.unwrap_or_else(|| Err(failed(to, "the process died")))?;
    travel(network, to, from, response.len(), deadline).await.map_err(|reason| failed(to, reason))?;
    if chunk && network.loses_chunk(CHUNKS_LOST) {
        network.history().count("chunks of snapshots lost");
        return Err(failed(to, "the answer to a chunk was lost"));
    }
    Ok(response)
}

async fn travel(
    network: &Network,
    from: NodeId,
    to: NodeId,
    bytes: usize,
    deadline: Duration,
) -> Result<(), &'static str> {
    let Some(transfer) = network.reserve_link(from, to, bytes) else {
        SimRuntime::sleep(deadline.min(HANG_MAX)).await;
        return Err("too large for the link");
    };
    SimRuntime::sleep(transfer + network.delay()).await;
    if network.is_cut(from, to) {
        if network.draw(2) == 0 {
            SimRuntime::sleep(deadline.min(HANG_MAX)).await;
        }
        return Err("cut off");
    }
    if network.loses() {
        network.history().count("calls lost");
        return Err("lost");
    }
    Ok(())
}

fn unreachable(to: NodeId, reason: &str) -> PeerError {
    PeerError::Unreachable { to, reason: reason.to_owned() }
}

fn failed(to: NodeId, reason: &str) -> PeerError {
    PeerError::Failed { to, reason: reason.to_owned() }
}
