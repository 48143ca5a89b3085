//! Routes each connection to the code for its protocol. The UNIX socket serves HTTP with gRPC, and lookups in frames
//! ([`wire::frames`]). The first four bytes tell which one it is. On the socket and over TLS, plain reads of values
//! bypass the HTTP server.

use std::{io, sync::Arc};

use bytes::BytesMut;
use futures::{Stream, StreamExt};
use runtime::{
    TokioSpawn,
    config::ConnectionLimits,
    listen::{Connection, STOP_GRACE, TlsConnection, UnixConnection, wait_for_stop_grace},
};
use seams::{Clock, Spawn, timeout};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use wire::frames;

use crate::{
    grpc::{LINGER, convert_peer, wait_for_cutoff},
    http2::AnyAuthority,
    service::{FrameLimits, GET, PlainResponder, Service},
};

/// The capacity of the queue of connections for the gRPC server. The exact value does not matter, because the server
/// accepts them immediately.
const READY_MAX: usize = 64;

/// Hands a connection to the HTTP server. If that server is gone, the connection is dropped.
type ToServer<C> = mpsc::Sender<io::Result<AnyAuthority<C>>>;

#[derive(Clone)]
pub(crate) struct Dispatcher {
    service: Service,
    /// The API that serves plain reads.
    responder: Arc<dyn PlainResponder>,
    limits: FrameLimits,
    clock: Arc<dyn Clock>,
    stop: CancellationToken,
}

impl Dispatcher {
    pub(crate) fn new(service: Service, limits: &ConnectionLimits, tasks: &TokioSpawn, clock: &Arc<dyn Clock>) -> Self {
        let limits = FrameLimits {
            hello_timeout: limits.handshake_timeout,
            write_timeout: limits.request_timeout,
            age_min: STOP_GRACE,
            age_max: limits.connection_age_max,
        };
        let responder = Arc::new(service.clone());
        Self { service, responder, limits, clock: Arc::clone(clock), stop: tasks.token().child_token() }
    }

    /// Returns a dispatcher for a listener with another API than the native one.
    pub(crate) fn with_responder(&self, responder: Arc<dyn PlainResponder>) -> Self {
        Self { responder, ..self.clone() }
    }

    /// Runs `route` for each connection, and returns a stream of those that need the HTTP server. It ends with
    /// `incoming`. The number of connections is limited where they are accepted.
    pub(crate) fn dispatch<C: Send + 'static, F: Future<Output = ()> + Send + 'static>(
        &self,
        incoming: impl Stream<Item = io::Result<C>> + Send + 'static,
        route: fn(Self, C, ToServer<C>) -> F,
        tasks: &TokioSpawn,
    ) -> ReceiverStream<io::Result<AnyAuthority<C>>> {
        let (server, taken) = mpsc::channel(READY_MAX);
        let dispatcher = self.clone();
        let spawn = tasks.clone();

        let accepting = async move {
            let mut incoming = std::pin::pin!(incoming);
            while let Some(accepted) = incoming.next().await {
                let Ok(accepted) = accepted else { continue };
                spawn.spawn("lookup_connection", Box::pin(route(dispatcher.clone(), accepted, server.clone())));
            }
        };
        tasks.spawn("dispatch_lookups", Box::pin(accepting));
        ReceiverStream::new(taken)
    }

    pub(crate) async fn route_unix(self, mut accepted: UnixConnection, server: ToServer<UnixConnection>) {
        let mut preface = [0; 4];
        let read = tokio::select! {
            biased;
            read = timeout(&*self.clock, self.limits.hello_timeout, accepted.read_exact(&mut preface)) => read,
            () = wait_for_stop_grace(&self.stop) => None,
        };
        let Some(Ok(_)) = read else { return };

        if preface == frames::PREFACE {
            // Drop the sender, so that this connection does not keep the HTTP server's accept stream open.
            drop(server);
            let peer = accepted.peer().clone();
            // The session closes itself at shutdown, unless the client has stopped reading.
            tokio::select! {
                () = self.service.serve_frames(accepted, convert_peer(&peer), self.limits, || peer.keep_slot()) => {}
                () = wait_for_cutoff(&self.stop, &*self.clock) => {}
            }
            return;
        }

        // The HTTP server also handles invalid data, and reports what is wrong.
        let unhandled = if preface == GET {
            self.serve_plain_gets(&preface, &mut accepted).await
        } else {
            Some(preface[..].into())
        };
        if let Some(unhandled) = unhandled {
            let _ = server.send(Ok(AnyAuthority::new(&unhandled, accepted))).await;
        }
    }

    /// Serves a TLS connection on the fast path, or hands it to the HTTP server. There is no timeout for the first
    /// request, because proxies open connections before they need them.
    pub(crate) async fn route_tls(self, mut accepted: TlsConnection, server: ToServer<TlsConnection>) {
        let mut unhandled = BytesMut::new();
        if !accepted.is_http2() {
            match self.serve_plain_gets(&[], &mut accepted).await {
                // The node is stopping. Wait briefly for a request that may be in flight.
                Some(rest) if rest.is_empty() => {
                    drop(timeout(&*self.clock, LINGER, accepted.read_buf(&mut unhandled)).await)
                }
                rest => unhandled = rest.unwrap_or_default(),
            }

            if unhandled.is_empty() {
                // Shut down cleanly, because strict clients report an error if a connection ends without TLS
                // `close_notify`.
                timeout(&*self.clock, LINGER, accepted.shutdown()).await;
                return;
            }
        }

        let _ = server.send(Ok(AnyAuthority::unchanged(&unhandled, accepted))).await;
    }

    /// Returns the unhandled bytes for the HTTP server, or `None` if the connection is closed.
    async fn serve_plain_gets<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        first: &[u8],
        accepted: &mut Connection<S>,
    ) -> Option<BytesMut> {
        let peer = accepted.peer().clone();
        let proved = convert_peer(&peer);
        let keep_slot = |token: Option<&[u8]>| peer.keep_slot_of(token);
        let serving =
            self.service.serve_plain_gets(first, accepted, self.limits, &*self.responder, &proved, &keep_slot);
        tokio::select! {
            biased;
            unhandled = serving => unhandled,
            () = wait_for_cutoff(&self.stop, &*self.clock) => None,
        }
    }
}
