//! The path of a request. [`Gateway::forward`] has its steps: identify the caller, route, admit, add the keys, send,
//! and filter the response.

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
    record::Record,
    request::{
        ALIAS, Callers, KeyHeaders, SafePath, Upload, clean_headers, find_token, has_override, has_own_key, has_token,
        split_address,
    },
    response::{Download, Filtered, PeekedBody, RequestError, filter_response},
    send::send_once,
    upstream::{HeaderRule, Socket, Upstream, Upstreams},
};

/// Each thread answers requests with one of these. All threads share the upstreams and the limits of callers.
pub(crate) struct Gateway {
    /// `/v1/ACCOUNT/GATEWAY/`.
    prefix: String,
    upstreams: Arc<RwLock<Upstreams>>,
    edge: Edge,
    pub(crate) limits: GatewayLimits,
    callers: Arc<Callers>,
    client: PooledClient<Upload>,
}

/// The connection on which a request came.
pub(crate) struct Origin {
    /// The group of this socket stands for the token. There is none on the TCP listener.
    pub(crate) socket: Option<Arc<Socket>>,
    pub(crate) peer: Peer,
    pub(crate) activity: Activity,
}

/// A known caller, and the upstream that admits it.
struct Admitted<'a> {
    caller: Arc<str>,
    upstream: Arc<Upstream>,
    /// The path below the upstream, not checked yet.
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

    /// Dropping this future cancels the request at the upstream.
    pub(crate) async fn answer(
        &self,
        origin: &Origin,
        request: Request<Incoming>,
    ) -> Response<Either<Download, Full<Bytes>>> {
        let mut record = Record::begin();
        origin.activity.note();
        match self.forward(origin, request, &mut record).await {
            Ok(answer) => {
                Download::begin(answer, record, origin.activity.clone(), self.limits.idle_timeout).map(Either::Left)
            }
            Err(rejection) => {
                let (status, code) = rejection.classify();
                (record.status, record.outcome) = (Some(status), code);
                rejection.into_response().map(Either::Right)
            }
        }
    }

    async fn forward(
        &self,
        origin: &Origin,
        request: Request<Incoming>,
        record: &mut Record,
    ) -> Result<Filtered, RequestError> {
        let (mut head, body) = request.into_parts();
        if head.version != Version::HTTP_11 {
            return Err(RequestError::OldProtocol);
        }
        let Admitted { caller, upstream, path } = match &origin.socket {
            Some(socket) => self.admit_by_socket(socket, &origin.peer, &head, record)?,
            None => self.admit_by_token(&origin.peer, &head, record).await?,
        };
        if head
            .headers
            .get(header::UPGRADE)
            .is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
        {
            return Err(RequestError::WebSocket);
        }
        let rule = upstream.choose_headers(path);
        head.uri = route(&upstream, &head, path, record)?;
        let body = self.apply_limits(&caller, body, &origin.activity, record)?;
        let keys = self.replace_credentials(&upstream, rule, origin, &mut head.headers).await?;
        record.key_version = keys.first().map(|key| key.version);
        let answer =
            send_once(&self.client, &self.limits, Request::from_parts(head, body), &origin.activity, record).await?;
        let mut answer = answer.map(PeekedBody::new);
        self.report_to_rollouts(&upstream, &keys, &mut answer).await;
        filter_response(answer, keys, record).await
    }

    async fn report_to_rollouts(&self, upstream: &Upstream, keys: &[Key], answer: &mut Response<PeekedBody>) {
        let health = &upstream.key_health;
        let status = answer.status();
        if keys.iter().any(|key| key.candidate.is_some()) {
            let body = if health.needs_body(status) { answer.body_mut().peek().await } else { Vec::new() };
            let Some(result) = health.judge(status, &body) else { return };
            for key in keys {
                self.edge.report_result(key.candidate.as_deref(), result.clone()).await;
            }
        } else if !keys.is_empty() {
            health.note_old_key(status);
        }
    }

    /// The token comes first, so that a stranger learns nothing about the upstreams.
    async fn admit_by_token<'a>(
        &self,
        peer: &Peer,
        head: &'a Parts,
        record: &mut Record,
    ) -> Result<Admitted<'a>, RequestError> {
        let consumer = self.edge.identify(find_token(&head.headers).ok_or(RequestError::NoToken)?).await?;
        let caller = record.caller.insert(consumer.to_string().into()).clone();
        peer.keep_slot_of(Some(caller.as_bytes()));
        let unknown = || RequestError::NoUpstream { prefix: self.prefix.clone() };
        let (name, path) = split_address(head.uri.path(), &self.prefix).ok_or_else(unknown)?;
        let upstream = self.upstreams.read().find(|upstream| &*upstream.name == name).ok_or_else(unknown)?;
        record.upstream = Some(upstream.name.clone());
        if upstream.admits(&consumer) {
            Ok(Admitted { caller, upstream, path })
        } else {
            Err(RequestError::CallerNotAllowed { caller: caller.to_string() })
        }
    }

    fn admit_by_socket<'a>(
        &self,
        socket: &Socket,
        peer: &Peer,
        head: &'a Parts,
        record: &mut Record,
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
        record: &mut Record,
    ) -> Result<Upload, RequestError> {
        let max = self.limits.body_max;
        if body.size_hint().lower() > max.bytes() {
            return Err(RequestError::TooLarge { max });
        }
        let place = record.place.insert(Arc::new(self.callers.admit(caller)?)).clone();
        Ok(Upload::new(body, max.bytes(), activity.clone(), place))
    }

    /// Removes what identifies the caller, and adds the stored keys as they are now. It returns them, so that they can
    /// be masked.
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

/// Checks method and path against the upstream's rules, and returns the URI to call.
fn route(upstream: &Upstream, head: &Parts, path: &str, record: &mut Record) -> Result<Uri, RequestError> {
    let path = SafePath::check(upstream.shorten(path)).ok_or(RequestError::BadPath)?;
    let query = head.uri.query();
    if !upstream.allows(&head.method, &path) {
        record.note_denied_path(head.method.as_str(), path.raw());
        return Err(RequestError::PathNotAllowed);
    }
    if [path.raw(), query.unwrap_or_default()].iter().any(|part| has_token(&Cow::from(percent_decode_str(part)))) {
        return Err(RequestError::TokenInAddress);
    }
    if query.is_some_and(has_override) {
        return Err(RequestError::OverrideInQuery);
    }
    upstream.locate(&head.method, &path, query).map_err(|_| RequestError::BadPath)
}
