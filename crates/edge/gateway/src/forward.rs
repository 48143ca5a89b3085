//! The request path. [`Gateway::forward`] runs its steps: authenticate the caller, route, apply limits, add the keys,
//! send, and filter the response.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::{
    HeaderMap, Request, Response, Uri, Version,
    body::{Body, Incoming},
    header,
    http::request::Parts,
};
use parking_lot::RwLock;
use percent_encoding::percent_decode_str;
use runtime::{http::PooledClient, listen::Peer};

use crate::{
    GatewayConfig, GatewayLimits,
    activity::Activity,
    edge::Edge,
    key::Key,
    record::RequestRecord,
    request::{
        ALIAS, Callers, KeyHeaders, SafePath, Upload, clean_headers, find_token, has_override, has_own_key, has_token,
        split_address,
    },
    response::{Download, Filtered, PeekedBody, RequestError, filter_response},
    send::send_once,
    upstream::{HeaderRule, Socket, Upstream, Upstreams},
};

/// The request handler of one serving thread. All threads share the upstreams and the per-caller limits.
pub(crate) struct Gateway {
    /// The path prefix of requests: `/v1/ACCOUNT/GATEWAY/`.
    prefix: String,
    upstreams: Arc<RwLock<Upstreams>>,
    edge: Edge,
    pub(crate) limits: GatewayLimits,
    callers: Arc<Callers>,
    client: PooledClient<Upload>,
}

/// The connection on which a request arrived.
pub(crate) struct Origin {
    /// The UNIX socket on which the request arrived, or `None` for TCP. Callers on a UNIX socket need no token, because
    /// the socket's file permissions control access.
    pub(crate) socket: Option<Arc<Socket>>,
    pub(crate) peer: Peer,
    pub(crate) activity: Activity,
}

/// An authenticated caller, and an upstream that it is allowed to call.
struct Admitted<'a> {
    caller: Arc<str>,
    upstream: Arc<Upstream>,
    /// The path relative to the upstream. It has not been validated yet.
    path: &'a str,
}

impl Gateway {
    pub(crate) fn new(
        config: &GatewayConfig,
        edge: Edge,
        upstreams: Arc<RwLock<Upstreams>>,
        callers: Arc<Callers>,
        client: PooledClient<Upload>,
    ) -> Self {
        Self {
            prefix: format!("/v1/{}/{}/", config.account, config.name),
            upstreams,
            edge,
            limits: config.limits.clone(),
            callers,
            client,
        }
    }

    /// Handles one request from a caller. Dropping this future cancels the request at the upstream.
    pub(crate) async fn handle_request(
        &self,
        origin: &Origin,
        request: Request<Incoming>,
    ) -> Response<Either<Download, Full<Bytes>>> {
        let mut record = RequestRecord::begin();
        origin.activity.touch();

        match self.forward(origin, request, &mut record).await {
            Ok(response) => {
                Download::begin(response, record, origin.activity.clone(), self.limits.idle_timeout).map(Either::Left)
            }
            Err(rejection) => {
                let (status, code) = rejection.classify();
                record.status = Some(status);
                record.outcome = code;
                rejection.into_response().map(Either::Right)
            }
        }
    }

    async fn forward(
        &self,
        origin: &Origin,
        request: Request<Incoming>,
        record: &mut RequestRecord,
    ) -> Result<Filtered, RequestError> {
        let (mut head, body) = request.into_parts();
        if head.version != Version::HTTP_11 {
            return Err(RequestError::OldProtocol);
        }

        // Authenticate the caller, and check that it may use this upstream.
        let Admitted { caller, upstream, path } = match &origin.socket {
            Some(socket) => self.admit_by_socket(socket, &origin.peer, &head, record)?,
            None => self.admit_by_token(&origin.peer, &head, record).await?,
        };

        // Check the request against the upstream's rules and the caller's limits.
        if is_websocket_upgrade(&head.headers) {
            return Err(RequestError::WebSocket);
        }
        let rule = upstream.choose_headers(path);
        head.uri = route(&upstream, &head, path, record)?;
        let body = self.apply_limits(&caller, body, &origin.activity, record)?;

        // Swap the caller's token for the stored keys, and send the request.
        let keys = self.replace_credentials(&upstream, rule, origin, &mut head.headers).await?;
        record.key_version = keys.first().map(|key| key.version);
        let request = Request::from_parts(head, body);
        let response = send_once(&self.client, &self.limits, request, &origin.activity, record).await?;

        // Report the health of any rollout candidate, then remove the keys from the response.
        let mut response = response.map(PeekedBody::new);
        self.report_to_rollouts(&upstream, &keys, &mut response).await;
        filter_response(response, keys, record).await
    }

    /// Reports to the edge whether the upstream accepted an API key that is being rolled out. Requests that use no such
    /// key are tracked as a baseline, so that an upstream that was already failing does not fail the rollout.
    async fn report_to_rollouts(&self, upstream: &Upstream, keys: &[Key], response: &mut Response<PeekedBody>) {
        let health = &upstream.key_health;
        let status = response.status();

        if keys.iter().any(|key| key.candidate.is_some()) {
            let body = if health.needs_body(status) { response.body_mut().peek().await } else { Vec::new() };
            let Some(result) = health.classify_response(status, &body) else { return };
            for key in keys {
                self.edge.report_result(key.candidate.as_deref(), result.clone()).await;
            }
        } else if !keys.is_empty() {
            health.record_old_key_status(status);
        }
    }

    /// Authenticates the caller and finds the requested upstream. The token is validated first, so that an
    /// unauthenticated client learns nothing about the upstreams.
    async fn admit_by_token<'a>(
        &self,
        peer: &Peer,
        head: &'a Parts,
        record: &mut RequestRecord,
    ) -> Result<Admitted<'a>, RequestError> {
        let consumer = self.edge.identify(find_token(&head.headers).ok_or(RequestError::NoToken)?).await?;
        let caller = record.caller.insert(consumer.to_string().into()).clone();
        peer.keep_slot_of(Some(caller.as_bytes()));

        let unknown = || RequestError::NoUpstream { prefix: self.prefix.clone() };
        let (name, path) = split_address(head.uri.path(), &self.prefix).ok_or_else(unknown)?;
        let upstream = self.upstreams.read().find(|upstream| &*upstream.name == name).ok_or_else(unknown)?;
        record.upstream = Some(upstream.name.clone());

        if !upstream.admits(&consumer) {
            return Err(RequestError::CallerNotAllowed { caller: caller.to_string() });
        }
        Ok(Admitted { caller, upstream, path })
    }

    fn admit_by_socket<'a>(
        &self,
        socket: &Socket,
        peer: &Peer,
        head: &'a Parts,
        record: &mut RequestRecord,
    ) -> Result<Admitted<'a>, RequestError> {
        let upstream = self
            .upstreams
            .read()
            .find(|upstream| upstream.socket.as_ref() == Some(socket))
            .ok_or(RequestError::SocketRemoved)?;

        let caller = record.caller.insert(format!("socket/{}", upstream.name).into()).clone();
        peer.keep_slot();
        record.upstream = Some(upstream.name.clone());
        Ok(Admitted { caller, upstream, path: head.uri.path() })
    }

    /// Counts the request against the limits of its caller.
    fn apply_limits(
        &self,
        caller: &Arc<str>,
        body: Incoming,
        activity: &Activity,
        record: &mut RequestRecord,
    ) -> Result<Upload, RequestError> {
        let max = self.limits.body_max;
        if body.size_hint().lower() > max.bytes() {
            return Err(RequestError::TooLarge { max });
        }

        let permit = record.permit.insert(Arc::new(self.callers.admit(caller)?)).clone();
        Ok(Upload::new(body, max.bytes(), activity.clone(), permit))
    }

    /// Removes the headers that identify the caller, and adds the current stored keys. Returns the keys, so that they
    /// can be masked in the response.
    async fn replace_credentials(
        &self,
        upstream: &Upstream,
        rule: &HeaderRule,
        origin: &Origin,
        headers: &mut HeaderMap,
    ) -> Result<Vec<Key>, RequestError> {
        if upstream.takes_own_keys && origin.socket.is_none() && has_own_key(headers) {
            clean_headers(headers, KeyHeaders::OwnKey);
            return Ok(Vec::new());
        }

        let secrets = rule.list_secrets(headers.get(ALIAS)).ok_or(RequestError::UnknownAlias)?;
        let keys = self.edge.read_keys(secrets).await?;

        clean_headers(headers, if upstream.takes_own_keys { KeyHeaders::Removed } else { KeyHeaders::Kept });
        rule.set_headers(&keys, headers)
            .map_err(|_| RequestError::KeyUnusable { secret: format!("of {}", upstream.name) })?;
        Ok(keys)
    }
}

fn is_websocket_upgrade(headers: &HeaderMap) -> bool {
    headers.get(header::UPGRADE).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Checks the method and path against the upstream's rules, and returns the URI to call.
fn route(upstream: &Upstream, head: &Parts, path: &str, record: &mut RequestRecord) -> Result<Uri, RequestError> {
    let path = SafePath::check(upstream.strip_optional_prefix(path)).ok_or(RequestError::BadPath)?;
    let query = head.uri.query();

    if !upstream.allows(&head.method, &path) {
        record.set_denied_path(head.method.as_str(), path.raw());
        return Err(RequestError::PathNotAllowed);
    }
    if [path.raw(), query.unwrap_or_default()].iter().any(|part| has_token(&Cow::from(percent_decode_str(part)))) {
        return Err(RequestError::TokenInAddress);
    }
    if query.is_some_and(has_override) {
        return Err(RequestError::OverrideInQuery);
    }

    upstream.build_uri(&head.method, &path, query).map_err(|_| RequestError::BadPath)
}
