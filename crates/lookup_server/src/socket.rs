//! The UNIX socket serves two protocols: HTTP with gRPC, and lookups in frames ([`wire::frames`]). The first four bytes of a connection
//! tell which one it is.

use std::{io, sync::Arc, time::Duration};

use futures::{Stream, StreamExt};
use runtime::{
    TokioSpawn,
    config::ConnectionLimits,
    listen::{STOP_GRACE, UnixConnection, wait_for_stop_grace},
};
use seams::{Clock, Spawn, timeout};
use tokio::{io::AsyncReadExt, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use wire::frames;

use crate::{
    grpc::{convert_peer, wait_for_cutoff},
    http2::AnyAuthority,
    service::{FrameLimits, GET, Service},
};

/// The number of connections that may wait for the gRPC server. The server takes them at once, so any limit is enough.
const READY_MAX: usize = 64;

/// Serves connections in frames and plain reads of values, and returns a stream of the others. It ends with `incoming`. The number of connections is limited where
/// they are accepted.
pub(crate) fn split_protocols(
    incoming: impl Stream<Item = io::Result<UnixConnection>> + Send + 'static,
    service: Service,
    limits: &ConnectionLimits,
    tasks: &TokioSpawn,
    clock: &Arc<dyn Clock>,
) -> ReceiverStream<io::Result<AnyAuthority<UnixConnection>>> {
    let (ready, taken) = mpsc::channel(READY_MAX);
    let within = limits.handshake_timeout;
    let limits = FrameLimits {
        hello_timeout: within,
        write_timeout: limits.request_timeout,
        age_min: STOP_GRACE,
        age_max: limits.connection_age_max,
    };
    let (spawn, clock, cancel) = (tasks.clone(), Arc::clone(clock), tasks.token().child_token());
    let accepting = async move {
        let mut incoming = std::pin::pin!(incoming);
        while let Some(accepted) = incoming.next().await {
            let Ok(mut accepted) = accepted else { continue };
            let (ready, service, clock) = (ready.clone(), service.clone(), Arc::clone(&clock));
            let cancel = cancel.clone();
            let serving = async move {
                let preface = tokio::select! {
                    biased;
                    preface = read_preface(&mut accepted, within, &*clock) => preface,
                    () = wait_for_stop_grace(&cancel) => None,
                };
                let Some(preface) = preface else { return };
                if preface == frames::PREFACE {
                    // The stream of the other connections must not wait for this one to end.
                    drop(ready);
                    let peer = accepted.peer().clone();
                    let proved = convert_peer(&peer);
                    // It ends by itself when the node stops, unless its caller does not read.
                    tokio::select! {
                        () = service.serve_frames(accepted, proved, limits, || peer.keep_slot()) => {}
                        () = wait_for_cutoff(&cancel, &*clock) => {}
                    }
                } else if preface == GET {
                    let peer = accepted.peer().clone();
                    let proved = convert_peer(&peer);
                    let unanswered = tokio::select! {
                        biased;
                        unanswered = service.serve_plain_gets(&mut accepted, &proved, limits, |token| peer.keep_slot_of(token)) => unanswered,
                        () = wait_for_cutoff(&cancel, &*clock) => None,
                    };
                    if let Some(unanswered) = unanswered {
                        let _ = ready.send(Ok(AnyAuthority::new(&unanswered, accepted))).await;
                    }
                } else {
                    // The HTTP server also handles invalid data, and reports what is wrong. If that server is gone, the connection
                    // is dropped.
                    let _ = ready.send(Ok(AnyAuthority::new(&preface, accepted))).await;
                }
            };
            spawn.spawn("unix_connection", Box::pin(serving));
        }
    };
    tasks.spawn("divide_unix", Box::pin(accepting));
    ReceiverStream::new(taken)
}

/// Reads the first four bytes. Returns none if the connection ends or the time is over.
async fn read_preface(stream: &mut UnixConnection, within: Duration, clock: &dyn Clock) -> Option<[u8; 4]> {
    let mut preface = [0; 4];
    timeout(clock, within, stream.read_exact(&mut preface)).await?.ok().map(|_| preface)
}
