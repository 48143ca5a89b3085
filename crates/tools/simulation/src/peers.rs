//! Delivers RPCs between voters. Each call has its own delay, so calls are reordered. Some are lost, and some arrive
//! late.
//!
//! Like a packet in flight, the task that delivers a call belongs to no process. So a call arrives even if its caller
//! has given up or crashed, and the peer still handles it. Across a partition, a call either fails immediately or
//! hangs, because only some routers report an unreachable host.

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

/// The longest time for which a call across a partition hangs.
const HANG_MAX: Duration = Duration::from_secs(3);
/// The number of appends that may be in flight on one stream.
const IN_FLIGHT_MAX: usize = 16;
/// The loss rate of snapshot chunks, and also of their responses. A transfer resumes where it was interrupted.
const CHUNK_LOSS_PERCENT: u64 = 12;

/// The size of a snapshot chunk. It is small, so that a transfer has several chunks and can be interrupted.
const CHUNK_BYTES: usize = 16 << 10;

/// One voter's connection to the others.
pub(super) struct SimTransport {
    pub(super) network: Network,
    pub(super) from: NodeId,
    /// Whether appends are sent in streams.
    pub(super) pipelines: bool,
}

impl PeerTransport for SimTransport {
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
                // Sending fails if the caller has timed out or crashed, which is fine.
                let _ = done.send(deliver_call(&network, from, to, rpc, request, deadline).await);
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
        match Appends::new(&self.network, self.from, to, requests, deadline) {
            Some(appends) => stream::unfold(appends, Appends::next).fuse().boxed(),
            None => stream::once(ready(Err(unreachable(to, "down")))).boxed(),
        }
    }
}

/// The caller's side of a stream of appends. As on a real transport, requests are pipelined, responses arrive in order,
/// a late response fails the stream, and a stream with nothing in flight closes without an error.
struct Appends {
    to: NodeId,
    requests: BoxStream<'static, Bytes>,
    /// `None` after the last request was sent.
    send: Option<mpsc::Sender<Bytes>>,
    responses: mpsc::Receiver<Result<Bytes, PeerError>>,
    in_flight: usize,
    deadline: Duration,
    is_closed: bool,
}

/// The next event in a stream of appends.
enum Event {
    Request(Option<Bytes>),
    Response(Option<Result<Bytes, PeerError>>),
    TimedOut,
}

impl Appends {
    /// Opens a stream, or returns `None` if the peer is down. The tasks that deliver its messages belong to no process,
    /// and exit at the first lost message.
    fn new(
        network: &Network,
        from: NodeId,
        to: NodeId,
        requests: BoxStream<'static, Bytes>,
        deadline: Duration,
    ) -> Option<Self> {
        let peer = network.endpoint(to)?;
        let (send, mut sent) = mpsc::channel::<Bytes>(IN_FLIGHT_MAX);
        let (arrive, arrived) = mpsc::channel::<Bytes>(IN_FLIGHT_MAX);
        let (respond, mut handled) = mpsc::channel::<Result<Bytes, PeerError>>(IN_FLIGHT_MAX);
        let (deliver, responses) = mpsc::channel::<Result<Bytes, PeerError>>(IN_FLIGHT_MAX);

        // Deliver the requests to the peer.
        let outbound = network.clone();
        drop(SimRuntime::spawn(async move {
            while let Some(request) = sent.recv().await {
                if transmit(&outbound, from, to, request.len(), deadline).await.is_err()
                    || arrive.send(request).await.is_err()
                {
                    return;
                }
            }
        }));

        // Handle the requests in the peer's process.
        let consensus = peer.consensus.clone();
        peer.process.spawn(async move {
            let mut results = consensus.handle_appends(ReceiverStream::new(arrived).boxed());
            while let Some(response) = results.next().await {
                if respond.send(response).await.is_err() {
                    return;
                }
            }
        });

        // Deliver the responses to the caller.
        let network = network.clone();
        drop(SimRuntime::spawn(async move {
            while let Some(result) = handled.recv().await {
                if transmit(&network, to, from, result.as_ref().map_or(0, Bytes::len), deadline).await.is_err()
                    || deliver.send(result).await.is_err()
                {
                    return;
                }
            }
        }));

        Some(Self { to, requests, send: Some(send), responses, in_flight: 0, deadline, is_closed: false })
    }

    async fn next(mut self) -> Option<(Result<Bytes, PeerError>, Self)> {
        while !self.is_closed {
            let has_capacity = self.send.is_some() && self.in_flight < IN_FLIGHT_MAX;
            let event = tokio::select! {
                biased;
                response = self.responses.recv() => Event::Response(response),
                request = self.requests.next(), if has_capacity => Event::Request(request),
                () = SimRuntime::sleep(self.deadline), if self.in_flight > 0 => Event::TimedOut,
            };

            let response = match event {
                Event::Request(Some(request)) => {
                    let sent = self.send.as_ref().is_some_and(|send| send.try_send(request).is_ok());
                    self.in_flight += usize::from(sent);
                    if sent { continue } else { Err(failed(self.to, "the stream is gone")) }
                }
                Event::Request(None) => {
                    self.send = None;
                    self.is_closed = self.in_flight == 0;
                    continue;
                }
                Event::Response(None) if self.in_flight == 0 => return None,
                Event::Response(None) => Err(failed(self.to, "the peer has ended the stream")),
                Event::Response(Some(response)) => response,
                Event::TimedOut => Err(failed(self.to, "no answer")),
            };

            self.in_flight = self.in_flight.saturating_sub(1);
            self.is_closed = response.is_err() || self.send.is_none() && self.in_flight == 0;
            return Some((response, self));
        }
        None
    }
}

/// Delivers a request and its response.
async fn deliver_call(
    network: &Network,
    from: NodeId,
    to: NodeId,
    rpc: PeerRpc,
    request: Bytes,
    deadline: Duration,
) -> Result<Bytes, PeerError> {
    transmit(network, from, to, request.len(), deadline).await.map_err(|reason| unreachable(to, reason))?;
    let is_chunk = rpc == PeerRpc::Snapshot;
    if is_chunk && network.loses_chunk(CHUNK_LOSS_PERCENT) {
        network.history().count("chunks of snapshots lost");
        return Err(unreachable(to, "a chunk was lost"));
    }

    let peer = network.endpoint(to).ok_or_else(|| unreachable(to, "down"))?;
    if is_chunk {
        network.history().count("chunks of snapshots");
        network.snapshot_arrived(to);
    }
    let handled = peer.process.call(async move { peer.consensus.handle(rpc, request).await }).await;
    let response = handled.unwrap_or_else(|| Err(failed(to, "the process died")))?;

    transmit(network, to, from, response.len(), deadline).await.map_err(|reason| failed(to, reason))?;
    if is_chunk && network.loses_chunk(CHUNK_LOSS_PERCENT) {
        network.history().count("chunks of snapshots lost");
        return Err(failed(to, "the answer to a chunk was lost"));
    }
    Ok(response)
}

/// Simulates the transit of one message: waits for its delay, and fails if it is lost.
async fn transmit(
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
