//! Notices which clients have made a successful call. They keep their slot: see [`slots`](super::slots).
//!
//! It also tells clients of HTTP/1 when their connection is about to end. HTTP/2 has a message for that. In HTTP/1,
//! only a response can say so. Without that, a client may send its next request just when the server closes the
//! connection, and get no response.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::future::{BoxFuture, Either};
use tokio_util::sync::CancellationToken;
use tonic::codegen::http::{self, HeaderValue, Version, header};
use tower::{Layer, Service};

use super::Peer;

/// The paths of calls that count, in gRPC and in plain HTTP. Calls that anyone may make do not count, such as those to
/// the standard health service.
const OWN_CALLS: [&str; 2] = ["/cinnabar.", "/v1/"];
/// These calls succeed without authentication.
const OPEN_CALLS: [&str; 2] = ["/cinnabar.v1.Logins/Describe", "/v1/sys/"];
/// The header that identifies a caller, unless its certificate does.
const TOKEN: http::HeaderName = http::header::AUTHORIZATION;
/// gRPC sets this header at once if a call has failed. A successful response does not have it.
const STATUS: &str = "grpc-status";

/// A layer around the services of a listener. It must be outside all layers that check calls.
#[derive(Clone, Debug)]
pub struct KeepCallers {
    /// The server ends connections at this age.
    pub connection_age_max: Duration,
    /// The server ends all connections soon after this is cancelled.
    pub stop: CancellationToken,
}

impl<S> Layer<S> for KeepCallers {
    type Service = KeepingCallers<S>;

    fn layer(&self, inner: S) -> KeepingCallers<S> {
        // Then clients that call at least this often learn in time that their connection ends.
        KeepingCallers { inner, http1_age_max: self.connection_age_max / 2, stop: Arc::new(self.stop.clone()) }
    }
}

/// The service that [`KeepCallers`] returns.
#[derive(Clone, Debug)]
pub struct KeepingCallers<S> {
    inner: S,
    /// From this age on, the next answer ends a connection of HTTP/1.
    http1_age_max: Duration,
    /// The service is cloned for each request, and cloning a token would take a lock.
    stop: Arc<CancellationToken>,
}

impl<S, A, B> Service<http::Request<A>> for KeepingCallers<S>
where
    S: Service<http::Request<A>, Response = http::Response<B>>,
    S::Future: Send + 'static,
    S::Error: 'static,
    B: 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<A>) -> Self::Future {
        let peer = request.extensions().get::<Peer>();
        let is_old = || peer.is_some_and(|peer| peer.age() >= self.http1_age_max);
        let ends = request.version() < Version::HTTP_2 && (is_old() || self.stop.is_cancelled());
        let is_among = |calls: [&str; 2]| calls.iter().any(|start| request.uri().path().starts_with(start));
        let is_own = || is_among(OWN_CALLS) && !is_among(OPEN_CALLS);
        let stranger = peer.filter(|peer| !peer.keeps_slot() && is_own()).cloned();
        if stranger.is_none() && !ends {
            return Either::Left(self.inner.call(request));
        }
        // This copy is made once per connection.
        let token = stranger.as_ref().and_then(|_| request.headers().get(TOKEN).cloned());
        let response = self.inner.call(request);
        Either::Right(Box::pin(async move {
            let mut response = response.await?;
            if ends {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            if let Some(peer) =
                stranger.filter(|_| response.status().is_success() && !response.headers().contains_key(STATUS))
            {
                peer.keep_slot_of(token.as_ref().map(|token| token.as_bytes()));
            }
            Ok(response)
        }))
    }
}
