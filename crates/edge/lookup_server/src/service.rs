//! Serves lookups over gRPC: `Get`, `GetMany`, `List`, the watches and the pipelined `Stream`. Submodules add the
//! framed protocol (`frames.rs`) and plain HTTP (`http.rs`, `plain_get.rs`, `variables.rs`).
//!
//! The server that mounts [`Service`] puts a [`ProvenPeer`](lookup::ProvenPeer) into the extensions of each request.
//! The other part of a credential is the `authorization` metadata.
//!
//! `Stream` has no task or channel of its own. Its reply stream polls the request stream, so HTTP/2 flow control limits
//! the work in progress, and replies that are ready together are sent in one frame. A unary reply has no such
//! backpressure: it stays in memory until the client reads it. So the bytes of replies with values are counted
//! (`bounds.rs`).
//!
//! Watches, streams and reply bytes are limited by permits. Only callers that exist in the current state get permits,
//! and one caller gets at most a quarter (`permits.rs`).
//!
//! **Failure**: a rejected lookup fails a unary call or `WatchAll`. In the other calls, the error is one of the
//! outcomes. When the node stops, streams end with "unavailable".

mod bounds;
mod credential;
mod frames;
mod http;
mod permits;
mod pipeline;
mod plain_get;
#[cfg(test)]
mod tests;
mod variables;
pub mod vault;
mod wait;
mod watch_all;

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{Stream, stream};
use lookup::{Authenticator, BoundName, Caller, Listing, Lookup, LookupError, OpenedValue, Query, Watch};
use runtime::listen::WaitPermit;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use types::{BindingName, ConsumerRef, NodeName, Position, UnixMillis, Version};
use wire::{
    ErrorKind,
    parse::{ConsumerTarget, FieldError, FreshnessTarget, GetManyTarget, GetTarget, LookupTarget},
    v1,
};

use self::{
    bounds::BoundedRequests,
    credential::CallId,
    permits::{Permit, PermitOwner, Permits},
    pipeline::{Pipeline, StreamLookups},
};
pub use self::{
    credential::Credential,
    http::{build_error_response, describe_url, encode_error},
};
pub(crate) use self::{
    frames::FrameLimits,
    plain_get::{GET, HEADERS_MAX, PlainGet, PlainResponder},
};

/// The overhead in bytes that is charged for each reply, in addition to its values.
const REPLY_WEIGHT: usize = 1024;
/// Watches may follow this many names on average. Each takes about half a KiB.
const NAMES_PER_WATCH: usize = 256;

/// The limits of the service. One caller gets at most a quarter of the watches, streams and reply bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceOptions {
    /// Watches above this limit fail with "busy".
    pub(crate) watches_max: usize,
    /// Lookup streams above this limit fail with "busy".
    pub(crate) streams_max: usize,
    /// Limits the bytes of unary replies that clients have not read yet. Further replies fail with "busy".
    pub(crate) reply_bytes_max: usize,
    /// How many lookups per stream may wait for a position. At the limit, the server stops reading the stream.
    pub(crate) stream_waiting_max: usize,
    /// The time that a lookup waits for its `min_position` if the call has no deadline.
    pub(crate) position_timeout: Duration,
    /// Caps a lookup's wait, even if the call's deadline is later. Also the timeout for plain HTTP requests.
    pub(crate) timeout_max: Duration,
}

impl Default for ServiceOptions {
    fn default() -> Self {
        Self {
            watches_max: 4096,
            streams_max: 1024,
            // A single caller can use a quarter of this limit, which is enough for two replies of the maximum size.
            reply_bytes_max: 136 << 20,
            stream_waiting_max: 64,
            position_timeout: Duration::from_secs(1),
            timeout_max: Duration::from_secs(30),
        }
    }
}

/// The gRPC service. Clones share all of its state.
#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) lookup: Arc<Lookup>,
    authenticator: Authenticator,
    node: NodeName,
    options: ServiceOptions,
    watches: Arc<Permits>,
    watched_names: Arc<Permits>,
    streams: Arc<Permits>,
    reply_bytes: Arc<Permits>,
    /// Numbers the calls that came without an id.
    next_call_id: Arc<AtomicU64>,
    stop: CancellationToken,
}

impl Service {
    /// Serves `lookup` on the node `node`, until `stop` is cancelled.
    pub(crate) fn new(
        lookup: Arc<Lookup>,
        authenticator: Authenticator,
        node: NodeName,
        options: ServiceOptions,
        stop: CancellationToken,
    ) -> Self {
        let open_watches = metrics::gauge!("cinnabar_watches_open", "node" => node.to_string());
        Self {
            lookup,
            authenticator,
            node,
            watches: Permits::with_gauge("watches", options.watches_max, open_watches),
            watched_names: Permits::new("watched names", options.watches_max.saturating_mul(NAMES_PER_WATCH)),
            streams: Permits::new("lookup streams", options.streams_max),
            reply_bytes: Permits::new("pending response bytes", options.reply_bytes_max),
            options,
            next_call_id: Arc::new(AtomicU64::new(1)),
            stop,
        }
    }

    /// Returns the service for tonic's router.
    pub(crate) fn into_server(self) -> BoundedRequests {
        BoundedRequests::new(self)
    }

    /// Counts the denial of a request that failed before its lookup, and returns the error.
    fn reject(&self, credential: &Credential, error: impl Into<LookupError>) -> LookupError {
        let error = error.into();
        if let Ok(caller) = credential.verify_caller(&self.authenticator, None) {
            return self.lookup.deny(&caller, None, error);
        }
        self.lookup.deny_unidentified(credential.origin(), error.kind());
        error
    }

    /// Authenticates the caller, and counts a failure as a denial.
    fn verify_caller(&self, credential: &Credential, consumer: Option<ConsumerTarget>) -> Result<Caller, LookupError> {
        credential.verify_caller(&self.authenticator, consumer).map_err(|error| self.reject(credential, error))
    }

    /// Fails, and counts a rejection, if new rules no longer admit the caller.
    fn confirm_caller(&self, caller: &Caller) -> Result<(), LookupError> {
        self.authenticator
            .confirm_caller(caller, self.lookup.serving())
            .map_err(|error| self.lookup.deny(caller, None, error))
    }

    /// Waits for the position that `freshness` demands, if any. Then rechecks the caller, because the `[[peer]]` rules
    /// may have changed meanwhile.
    async fn wait_for_position(
        &self,
        caller: &Caller,
        freshness: FreshnessTarget,
        timeout: Duration,
    ) -> Result<(), LookupError> {
        if freshness.min_position.is_none() {
            return Ok(());
        }
        self.lookup.wait_for_position(freshness, timeout).await;
        self.confirm_caller(caller)
    }

    /// Fails a lookup that asks for a write which a restore has discarded. A watch continues instead, because its
    /// position only keeps it from going back.
    fn check_not_lost(&self, freshness: FreshnessTarget) -> Result<(), LookupError> {
        match freshness.min_position.filter(|wanted| self.lookup.serving().is_lost(*wanted)) {
            Some(wanted) => Err(LookupError::PositionLost { wanted }),
            None => Ok(()),
        }
    }

    /// Whether this node will never be at a position that a reader has seen. A checkpoint from after the call `began`
    /// covers whatever the reader has seen of this history.
    fn is_unreachable(&self, position: Position, began: UnixMillis) -> bool {
        let serving = self.lookup.serving();
        serving.is_lost(position) || serving.position() < Some(position) && serving.checkpoint_time() > Some(began)
    }

    /// Counts a call that waits against its connection, and a rejection as a denial.
    fn begin_wait(&self, credential: &Credential) -> Result<WaitPermit, LookupError> {
        credential.begin_wait().map_err(|error| self.reject(credential, error))
    }

    /// Like [`Self::begin_wait`], if the call must wait for its position.
    fn begin_wait_if_behind(
        &self,
        credential: &Credential,
        freshness: FreshnessTarget,
    ) -> Result<WaitPermit, LookupError> {
        match freshness.min_position {
            Some(position) if !self.lookup.serving().can_serve_at(position) => self.begin_wait(credential),
            _ => Ok(WaitPermit::default()),
        }
    }

    /// Like [`Self::wait_for_position`], for a call that has a stream of its own.
    async fn catch_up(
        &self,
        credential: &Credential,
        caller: &Caller,
        freshness: FreshnessTarget,
    ) -> Result<(), LookupError> {
        let _waiting = self.begin_wait_if_behind(credential, freshness)?;
        self.wait_for_position(caller, freshness, credential.position_timeout(&self.options)).await
    }

    /// Logs an error and converts it to a status. Both carry the caller's request id, or a generated one.
    fn report_error(&self, call: &'static str, call_id: Option<String>, error: &LookupError) -> Status {
        let request =
            call_id.unwrap_or_else(|| format!("{}-{}", self.node, self.next_call_id.fetch_add(1, Ordering::Relaxed)));
        let public = error.public();

        // Client errors could flood the log, and are already counted and returned, so they are logged at debug level.
        if public.kind == ErrorKind::Internal {
            tracing::error!(node = %self.node, call, request, %error, "lookup failed with an internal error");
        } else {
            tracing::debug!(node = %self.node, call, request, kind = public.kind.name(), "lookup rejected");
        }
        public.with_request_id(request).into()
    }

    /// Acquires a permit for a reply with this many bytes of values or names.
    fn acquire_reply_permit(&self, caller: &Caller, bytes: usize) -> Result<Permit, LookupError> {
        let reader = self.lookup.identify_reader(caller, FreshnessTarget::default())?;
        self.reply_bytes.take(|| PermitOwner::Consumer(reader), REPLY_WEIGHT + bytes)
    }

    fn encode_found(&self, found: &OpenedValue) -> v1::Found {
        v1::Found {
            // This is the only copy of the plaintext. The message owns it until prost has encoded it. Guarantee P2
            // documents this exception.
            value: found.value.expose().to_vec(),
            version: found.version.get(),
            position: Some(found.position.into()),
            age_ms: found.age.millis(),
            edge: self.node.to_string(),
            tag: found.tag.0,
            rollout: found.rollout.map(Into::into),
            fallback_version: found.fallback.map_or(0, Version::get),
        }
    }

    fn encode_outcome(&self, outcome: Result<OpenedValue, LookupError>) -> v1::Outcome {
        outcome.map(|found| self.encode_found(&found)).map_err(|error| error.public()).into()
    }

    async fn handle_get(
        &self,
        credential: Credential,
        request: v1::GetRequest,
    ) -> Result<Response<v1::Found>, LookupError> {
        let get = GetTarget::try_from(request).map_err(|error| self.reject(&credential, error))?;
        let caller = self.verify_caller(&credential, get.consumer)?;
        self.catch_up(&credential, &caller, get.freshness).await?;
        self.check_not_lost(get.freshness)?;

        let query = Query { caller: &caller, wanted: &get.wanted, freshness: get.freshness };
        let authorized = self.lookup.authorize(&query).await?;

        // Reserve memory for the reply before decrypting.
        let owner = || PermitOwner::Consumer(authorized.reader().clone());
        let permit = self.reply_bytes.take(owner, REPLY_WEIGHT + authorized.value_bytes())?;

        let found = self.lookup.decrypt(&authorized)?;
        Ok(reply_with_permit(permit, self.encode_found(&found)))
    }

    async fn handle_get_many(
        &self,
        credential: Credential,
        request: v1::GetManyRequest,
    ) -> Result<Response<v1::GetManyReply>, LookupError> {
        let many = GetManyTarget::try_from(request).map_err(|error| self.reject(&credential, error))?;
        let caller = self.verify_caller(&credential, many.consumer)?;
        self.catch_up(&credential, &caller, many.freshness).await?;
        self.check_not_lost(many.freshness)?;

        let valid: Vec<_> = many.wanted.iter().filter_map(|wanted| wanted.as_ref().ok().cloned()).collect();
        let found = self.lookup.fetch_many(&caller, &valid, many.freshness).await;
        if found.iter().all(Result::is_err) {
            // A reply without values needs no permit, but the caller must still be authenticated. A successful call
            // protects its connection from eviction, and an unknown caller must not gain that protection.
            self.lookup
                .identify_reader(&caller, many.freshness)
                .map_err(|error| self.lookup.deny(&caller, None, error))?;
            return Ok(Response::new(self.order_outcomes(&caller, many.wanted, found)));
        }

        let value_bytes = found.iter().flatten().map(|found| found.value.expose().len()).sum();
        let permit = self.acquire_reply_permit(&caller, value_bytes)?;
        Ok(reply_with_permit(permit, self.order_outcomes(&caller, many.wanted, found)))
    }

    /// Puts the outcomes in the order of the request. `found` has one for each entry of `wanted` that was valid.
    fn order_outcomes(
        &self,
        caller: &Caller,
        wanted: Vec<Result<LookupTarget, FieldError>>,
        found: Vec<Result<OpenedValue, LookupError>>,
    ) -> v1::GetManyReply {
        let mut found = found.into_iter();
        let outcomes = wanted.into_iter().filter_map(|wanted| match wanted {
            Ok(_) => found.next().map(|outcome| self.encode_outcome(outcome)),
            Err(error) => Some(self.encode_outcome(Err(self.lookup.deny(caller, None, error)))),
        });
        v1::GetManyReply { outcomes: outcomes.collect() }
    }

    async fn read_listing(&self, caller: &Caller, freshness: FreshnessTarget) -> Result<Listing, LookupError> {
        let reader = caller.clone();
        let listed = self.lookup.read(move |lookup| lookup.list(&reader, freshness)).await;
        listed.map_err(|error| self.lookup.deny(caller, None, error))
    }

    async fn list_bound(
        &self,
        credential: Credential,
        request: v1::ListBoundRequest,
    ) -> Result<Response<v1::ListBoundReply>, LookupError> {
        let consumer = request
            .consumer
            .map(ConsumerTarget::try_from)
            .transpose()
            .map_err(|error| self.reject(&credential, error))?;
        let freshness = FreshnessTarget::from(request.freshness);
        let caller = self.verify_caller(&credential, consumer)?;
        self.catch_up(&credential, &caller, freshness).await?;
        self.check_not_lost(freshness)?;

        let listed = self.read_listing(&caller, freshness).await?;
        let bytes = listed.bytes();

        let ConsumerRef { account, kind, name } = listed.consumer;
        let consumer = v1::ConsumerRef {
            account: account.to_string(),
            kind: v1::ConsumerKind::from(kind).into(),
            name: name.to_string(),
        };
        let position = Some(listed.position.into());
        let unreadable =
            listed.unreadable.into_iter().map(|(name, reason)| encode_unreadable(&name, &reason)).collect();

        let foreign = listed.foreign.into_iter().map(|(name, reason)| encode_unreadable(&name, &reason)).collect();

        let permit = self.acquire_reply_permit(&caller, bytes)?;
        let bound = listed.bound.into_iter().map(encode_bound).collect();
        let exclusions = listed.exclusions;
        Ok(reply_with_permit(
            permit,
            v1::ListBoundReply {
                consumer: Some(consumer),
                bound,
                position,
                unreadable,
                foreign,
                exclusions,
                app: listed.app,
                denied_variables: listed.denied_variables,
            },
        ))
    }

    async fn begin_watch(&self, credential: Credential, request: v1::GetRequest) -> Result<OpenWatch, LookupError> {
        let get = GetTarget::try_from(request).map_err(|error| self.reject(&credential, error))?;
        let caller = self.verify_caller(&credential, get.consumer)?;
        self.catch_up(&credential, &caller, get.freshness).await?;

        let consumer = self
            .lookup
            .identify_reader(&caller, get.freshness)
            .map_err(|error| self.lookup.deny(&caller, Some(&get.wanted), error))?;
        let permit = self.watches.take(|| PermitOwner::Consumer(consumer), 1)?;
        let waiting = self.begin_wait(&credential)?;

        let watch = Watch::new(Arc::clone(&self.lookup), caller, get.wanted, get.freshness);
        Ok(OpenWatch { service: self.clone(), watch, ended: false, _permit: permit, _waiting: waiting })
    }

    /// Acquires a stream permit for the credential's consumer in the current state.
    fn acquire_stream_permit(&self, credential: &Credential) -> Result<Permit, LookupError> {
        let holder = match credential.verify_caller(&self.authenticator, None) {
            Ok(caller) => {
                let consumer = self.lookup.identify_reader(&caller, FreshnessTarget::default());
                PermitOwner::Consumer(consumer.map_err(|error| self.lookup.deny(&caller, None, error))?)
            }
            // This user may act as a different consumer in each request, so charge the permit to the uid.
            Err(LookupError::PeerAmbiguous { uid }) => PermitOwner::Uid(uid),
            Err(error) => return Err(self.reject(credential, error)),
        };
        self.streams.take(|| holder, 1)
    }
}

fn encode_bound(bound: BoundName) -> v1::Bound {
    v1::Bound {
        settled_previous: bound.settled_previous,
        binding: bound.binding.to_string(),
        secret: bound.secret.map(|name| name.to_string()).unwrap_or_default(),
        version: bound.version.get(),
        tag: bound.tag.0,
    }
}

fn encode_unreadable(binding: &BindingName, reason: &LookupError) -> v1::Unreadable {
    // Append advice only to a scope error. All other error messages already say what to do.
    let advice = if reason.kind() == ErrorKind::ScopeNotAllowed { reason.kind().advice() } else { "" };
    v1::Unreadable {
        binding: binding.to_string(),
        reason: format!("{reason}. {advice}").trim_end_matches([' ', '.']).to_owned(),
    }
}

/// Creates a reply that holds its permit until the client has read it.
fn reply_with_permit<T>(permit: Permit, reply: T) -> Response<T> {
    let mut response = Response::new(reply);
    response.extensions_mut().insert(Arc::new(permit));
    response
}

struct OpenWatch {
    service: Service,
    watch: Watch,
    ended: bool,
    _permit: Permit,
    _waiting: WaitPermit,
}

impl OpenWatch {
    /// The step function for `stream::unfold`. The stream ends after an error that no later change can resolve.
    async fn step(mut self) -> Option<(Result<v1::WatchReply, Status>, Self)> {
        if self.ended {
            return None;
        }

        let response = self.wait_for_response().await;
        self.ended = response.as_ref().is_err_and(LookupError::is_final);
        let reply = v1::WatchReply { outcome: Some(self.service.encode_outcome(response)) };
        Some((Ok(reply), self))
    }

    async fn wait_for_response(&mut self) -> Result<OpenedValue, LookupError> {
        let mut rules = self.service.authenticator.watch_rules();
        loop {
            self.service.confirm_caller(self.watch.caller())?;
            tokio::select! {
                biased;
                () = self.service.stop.cancelled() => return Err(LookupError::Stopping),
                Ok(()) = rules.changed() => {}
                response = self.watch.next() => return response,
            }
        }
    }
}

#[tonic::async_trait]
impl v1::lookup_server::Lookup for Service {
    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::Found>, Status> {
        let credential = Credential::from_request(&request);
        let call_id = CallId::from_headers(request.metadata().as_ref());
        self.handle_get(credential, request.into_inner())
            .await
            .map_err(|error| self.report_error("get", call_id.text(), &error))
    }

    async fn get_many(&self, request: Request<v1::GetManyRequest>) -> Result<Response<v1::GetManyReply>, Status> {
        let credential = Credential::from_request(&request);
        let call_id = CallId::from_headers(request.metadata().as_ref());
        self.handle_get_many(credential, request.into_inner())
            .await
            .map_err(|error| self.report_error("get_many", call_id.text(), &error))
    }

    async fn list(&self, request: Request<v1::ListBoundRequest>) -> Result<Response<v1::ListBoundReply>, Status> {
        let credential = Credential::from_request(&request);
        let call_id = CallId::from_headers(request.metadata().as_ref());
        let listed = self.list_bound(credential, request.into_inner()).await;
        listed.map_err(|error| self.report_error("list", call_id.text(), &error))
    }

    async fn report_use(&self, request: Request<v1::ReportUseRequest>) -> Result<Response<v1::ReportUseReply>, Status> {
        let credential = Credential::from_request(&request);
        let call_id = CallId::from_headers(request.metadata().as_ref());

        let consumer =
            request.get_ref().consumer.clone().map(ConsumerTarget::try_from).transpose().map_err(LookupError::from);
        let report = request.into_inner();
        let reply = match consumer.and_then(|named| credential.verify_caller(&self.authenticator, named)) {
            Ok(caller) => self.lookup.read(move |lookup| lookup.report_use(&caller, &report)).await,
            Err(error) => Err(error),
        };
        reply.map(Response::new).map_err(|error| self.report_error("report_use", call_id.text(), &error))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::WatchReply, Status>> + Send>>;

    async fn watch(&self, request: Request<v1::GetRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let credential = Credential::from_request(&request);
        let call_id = CallId::from_headers(request.metadata().as_ref());
        let begun = self.begin_watch(credential, request.into_inner()).await;
        let watching = begun.map_err(|error| self.report_error("watch", call_id.text(), &error))?;
        Ok(Response::new(Box::pin(stream::unfold(watching, OpenWatch::step))))
    }

    type WatchAllStream = Pin<Box<dyn Stream<Item = Result<v1::WatchAllReply, Status>> + Send>>;

    async fn watch_all(&self, request: Request<v1::WatchAllRequest>) -> Result<Response<Self::WatchAllStream>, Status> {
        watch_all::serve(self, request).await.map(Response::new)
    }

    type StreamStream = Pin<Box<dyn Stream<Item = Result<v1::StreamReply, Status>> + Send>>;

    async fn stream(
        &self,
        request: Request<Streaming<v1::StreamRequest>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let credential = Credential::from_request(&request);
        let call_id = CallId::from_headers(request.metadata().as_ref());
        let report = |error| self.report_error("stream", call_id.text(), &error);
        let permit = self.acquire_stream_permit(&credential).map_err(report)?;
        let waiting = self.begin_wait(&credential).map_err(report)?;

        let lookups = StreamLookups::new(self.clone(), credential);
        let pipeline =
            Pipeline { lookups, requests: request.into_inner(), ended: false, _permit: permit, _waiting: waiting };
        Ok(Response::new(Box::pin(stream::unfold(pipeline, Pipeline::step))))
    }
}
