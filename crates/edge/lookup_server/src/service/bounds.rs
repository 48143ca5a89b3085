//! Limits the memory that a request may use before its sender is authenticated.
//!
//! tonic allocates the memory for a message as soon as its length has arrived, and decodes the message before the
//! handler can check the caller. So the sender is checked before that, by headers and connection alone:
//!
//! | sender | largest message |
//! |---|---|
//! | has no valid credential | none: the call is rejected immediately |
//! | unknown to this replica, for example with a new token | 2 KiB, and a limited number of concurrent calls |
//! | known | 16 KiB, or 256 KiB for calls that may name many secrets |
//!
//! Replies are limited too, because they stay in memory until the client reads them. The handler puts a [`Permit`] into
//! the reply's extensions, and this layer moves it into the body.

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use lookup::{LookupError, ProvenPeer};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{
    body::Body,
    codegen::{BoxFuture, Service as HttpService, http},
    server::NamedService,
};
use wire::v1::lookup_server::LookupServer;

use super::{
    Service,
    credential::{CallId, Credential},
    permits::{Permit, hold_until_sent},
};

/// The request size limit for the calls in `MANY_NAMES`. It fits 256 of the longest names.
const MANY_NAMES_BYTES_MAX: usize = 256 << 10;
/// The default request size limit for an authenticated sender. It fits 256 secret names of typical length.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// The request size limit for a sender that this replica does not know. It fits one lookup with the longest names.
const UNKNOWN_BYTES_MAX: usize = 2 << 10;
/// Limits concurrent calls from unknown senders, across all connections. tonic needs another 8 KiB for each.
const UNKNOWN_CALLS_MAX: usize = 2048;

/// The calls whose requests may name many secrets.
const MANY_NAMES: [&str; 3] = ["/GetMany", "/ReportUse", "/Stream"];

/// The service for tonic's router. It limits the size of each request by its sender.
#[derive(Clone)]
pub(crate) struct BoundedRequests(Arc<Bounded>);

struct Bounded {
    service: Service,
    small: LookupServer<Service>,
    standard: LookupServer<Service>,
    large: LookupServer<Service>,
    unknown_calls: Arc<Semaphore>,
}

impl BoundedRequests {
    pub(super) fn new(service: Service) -> Self {
        let bounded = |bytes| LookupServer::new(service.clone()).max_decoding_message_size(bytes);
        Self(Arc::new(Bounded {
            small: bounded(UNKNOWN_BYTES_MAX),
            standard: bounded(REQUEST_BYTES_MAX),
            large: bounded(MANY_NAMES_BYTES_MAX),
            unknown_calls: Arc::new(Semaphore::new(UNKNOWN_CALLS_MAX)),
            service,
        }))
    }
}

impl Bounded {
    /// Selects the gRPC server whose request size limit applies to this sender. For a sender that this replica does not
    /// know, also acquires a permit, which limits the number of such concurrent calls.
    fn choose_server<B>(
        &self,
        request: &http::Request<B>,
    ) -> Result<(&LookupServer<Service>, Option<OwnedSemaphorePermit>), LookupError> {
        let may_be_large = MANY_NAMES.iter().any(|call| request.uri().path().ends_with(call));
        let connection = request.extensions().get::<ProvenPeer>();
        if !may_be_large && connection.is_some_and(|connection| connection.has_called) {
            return Ok((&self.standard, None));
        }

        let known = match Credential::from_head(request.headers(), request.extensions())
            .verify_caller(&self.service.authenticator, None)
        {
            Ok(caller) => self.service.lookup.whoami(&caller).is_ok(),
            // A local user who may act as several consumers counts as known. The request body will name the consumer.
            Err(LookupError::PeerAmbiguous { .. }) => true,
            Err(error) => return Err(error),
        };

        match (known, may_be_large) {
            (true, true) => Ok((&self.large, None)),
            (true, false) => Ok((&self.standard, None)),
            (false, _) => {
                let busy = LookupError::Busy {
                    what: "concurrent unauthenticated requests",
                    whose: "on this edge",
                    max: UNKNOWN_CALLS_MAX,
                };
                Ok((&self.small, Some(Arc::clone(&self.unknown_calls).try_acquire_owned().map_err(|_| busy)?)))
            }
        }
    }
}

impl NamedService for BoundedRequests {
    const NAME: &'static str = LookupServer::<Service>::NAME;
}

impl<B> HttpService<http::Request<B>> for BoundedRequests
where
    LookupServer<Service>: HttpService<
            http::Request<B>,
            Response = http::Response<Body>,
            Error = Infallible,
            Future = BoxFuture<http::Response<Body>, Infallible>,
        >,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<http::Response<Body>, Infallible>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.standard.clone().poll_ready(context)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let (response, permit) = match self.0.choose_server(&request) {
            Ok((server, permit)) => (server.clone().call(request), permit),
            Err(error) => {
                let call_id = CallId::from_headers(request.headers()).text();
                let credential = Credential::from_head(request.headers(), request.extensions());
                let error = self.0.service.reject(&credential, error);
                let rejection = self.0.service.report_error("head", call_id, &error).into_http();
                return Box::pin(async move { Ok(rejection) });
            }
        };

        Box::pin(async move {
            let mut reply = response.await?;
            drop(permit);
            Ok(match reply.extensions_mut().remove::<Arc<Permit>>() {
                Some(permit) => reply.map(|body| hold_until_sent(body, permit)),
                None => reply,
            })
        })
    }
}
