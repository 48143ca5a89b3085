//! Middleware that detects a connection's first successful call, which protects it from eviction: see
//! [`slots`](super::slots).
//!
//! It also adds `Connection: close` to HTTP/1 responses when the connection is about to close. HTTP/1 has no GOAWAY, so
//! a client could otherwise send its next request just as the server closes the connection, and get no response.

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

/// Path prefixes of the gRPC and HTTP calls whose success marks a connection as authenticated. They exclude public
/// calls such as the standard health service.
const API_PREFIXES: [&str; 2] = ["/cinnabar.", "/v1/"];
/// Exceptions to `API_PREFIXES`: these calls succeed without authentication.
const PUBLIC_PREFIXES: [&str; 3] = ["/cinnabar.v1.Logins/Describe", "/cinnabar.v1.Logins/ShowTrust", "/v1/sys/"];
/// The header that carries the caller's token. A caller without a token is identified by its certificate.
const TOKEN: http::HeaderName = http::header::AUTHORIZATION;
/// The response header that marks a failed gRPC call. A successful call sends its status in a trailer instead.
const GRPC_STATUS: &str = "grpc-status";

/// A layer that marks a connection as authenticated after its first successful call. It must wrap every layer that can
/// reject a call.
#[derive(Clone, Debug)]
pub struct KeepCallers {
    /// The server closes connections at this age.
    pub connection_age_max: Duration,
    /// The server closes all connections soon after this token is cancelled.
    pub stop: CancellationToken,
}

impl<S> Layer<S> for KeepCallers {
    type Service = KeepCallersService<S>;

    fn layer(&self, inner: S) -> KeepCallersService<S> {
        // Send `Connection: close` from half the maximum age, so that an active client sees it before the server
        // closes.
        KeepCallersService { inner, http1_age_max: self.connection_age_max / 2, stop: Arc::new(self.stop.clone()) }
    }
}

/// The service that [`KeepCallers`] returns.
#[derive(Clone, Debug)]
pub struct KeepCallersService<S> {
    inner: S,
    /// Once an HTTP/1 connection is this old, its next response includes `Connection: close`.
    http1_age_max: Duration,
    /// The shutdown token. It is in an `Arc`, because the service is cloned per request and cloning the token takes a
    /// lock.
    stop: Arc<CancellationToken>,
}

impl<S, A, B> Service<http::Request<A>> for KeepCallersService<S>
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
        let should_close = request.version() < Version::HTTP_2 && (is_old() || self.stop.is_cancelled());

        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| request.uri().path().starts_with(prefix));
        let needs_auth = || has_prefix(&API_PREFIXES) && !has_prefix(&PUBLIC_PREFIXES);
        let unauthenticated = peer.filter(|peer| !peer.keeps_slot() && needs_auth()).cloned();
        if unauthenticated.is_none() && !should_close {
            return Either::Left(self.inner.call(request));
        }

        // The token is needed only to mark the connection as authenticated, so skip the clone once that has happened.
        let token = unauthenticated.as_ref().and_then(|_| request.headers().get(TOKEN).cloned());
        let response = self.inner.call(request);
        Either::Right(Box::pin(async move {
            let mut response = response.await?;
            if should_close {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            if let Some(peer) = unauthenticated
                && response.status().is_success()
                && !response.headers().contains_key(GRPC_STATUS)
            {
                peer.keep_slot_of(token.as_ref().map(|token| token.as_bytes()));
            }
            Ok(response)
        }))
    }
}
