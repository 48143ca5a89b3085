//! Serves Vault's KV read API, so that its clients can read from an edge. It has a listener of its own, because a mount
//! can have any name. [`lookup::Tree`] decides every read.
//!
//! **Invariants**
//! 1. A login stores nothing: it returns the credential as the token, and each request verifies that again. So a token
//!    works at every edge, and no edge can create one.
//! 2. Only a ready edge returns 404, and only for a path that the caller could read. Clients delete their copy when
//!    they get it. After a start, the edge first tries to catch up.

mod fast_path;
mod mounts;
mod request;
mod response;

use std::{sync::Arc, time::Duration};

use axum::{Router, body::HttpBody, extract::Request};
use http::{Response, StatusCode, request::Parts};
use lookup::{AppSecret, Authorized, Caller, History, Lookup, LookupError, Tree, VersionChoice};
use runtime::{config::VaultMounts, health::Readiness, listen::Peer};
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;
use tonic::body::Body;
use zeroize::Zeroizing;

use self::response::{Lease, wrap_data};
pub use self::{
    mounts::Mounts,
    request::{KvRead, KvRequest, Login, Route, parse_capability_paths},
    response::Rejection,
};
use super::{
    Credential, Service,
    http::{forbid_caching, held_body, json_response},
    variables::OpenedVariables,
};
use crate::http::{announce_close, has_http1_body};

const BODY_BYTES_MAX: usize = wire::frames::TOKEN_BYTES_MAX + 1024;
/// The maximum number of request bodies that are read concurrently. This bounds memory use, because a body arrives
/// before its sender is authenticated.
const BODIES_MAX: usize = 4096;
/// How long a newly started edge returns 503 for a missing secret while it waits for its first checkpoint. After this
/// time it returns 404, because Spring applications cannot start on a 503 and the control plane may be down.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct VaultApi {
    service: Service,
    readiness: Readiness,
    mounts: VaultMounts,
    bodies: Semaphore,
    started: Duration,
}

impl VaultApi {
    pub(crate) fn new(service: Service, readiness: Readiness, mounts: VaultMounts) -> Arc<Self> {
        let started = service.lookup.serving().clock().monotonic();
        Arc::new(Self { service, readiness, mounts, bodies: Semaphore::new(BODIES_MAX), started })
    }

    pub(crate) fn build_router(self: Arc<Self>) -> Router {
        Router::new().fallback(move |request: Request| async move { self.respond(request).await })
    }

    async fn respond(self: &Arc<Self>, request: Request) -> Response<Body> {
        // Time out before tonic does, because its timeout would return an empty response with status 200.
        let timeout = self.service.lookup.serving().clock().sleep(self.service.choose_time_limit(request.headers()));
        // Check this before the lookup. Otherwise the edge could catch up in between, and return an outdated 404.
        let is_catching_up = self.is_catching_up();

        let has_body = has_http1_body(&request);
        let (head, mut body) = request.into_parts();
        let outcome = tokio::select! {
            outcome = self.handle_request(head, &mut body) => outcome,
            () = timeout => Err(Rejection::unavailable("the request timed out")),
        };

        let is_body_read = outcome.is_ok() && body.is_end_stream();
        let response =
            forbid_caching(outcome.unwrap_or_else(|rejection| self.encode_rejection(rejection, is_catching_up)));
        if has_body && !is_body_read { announce_close(response) } else { response }
    }

    /// Builds an error response. Replaces 404 with 503 while this edge may be behind, because clients delete their copy
    /// of a secret on 404.
    fn encode_rejection(&self, mut rejection: Rejection, is_catching_up: bool) -> Response<Body> {
        if rejection.status == StatusCode::NOT_FOUND && !self.is_ready() {
            rejection = Rejection::unavailable("this edge is not ready: see its /readyz");
        } else if rejection.status == StatusCode::NOT_FOUND && is_catching_up {
            rejection = Rejection::unavailable("this edge has just started, and may not have this path yet");
        }
        build_response(rejection.status, &json!({ "errors": rejection.errors }))
    }

    fn is_catching_up(&self) -> bool {
        let serving = self.service.lookup.serving();
        !serving.has_caught_up() && serving.clock().monotonic().saturating_sub(self.started) < CATCH_UP_TIMEOUT
    }

    fn is_ready(&self) -> bool {
        self.readiness.is_ready() && !self.service.stop.is_cancelled()
    }

    async fn handle_request(
        self: &Arc<Self>,
        head: Parts,
        body: &mut axum::body::Body,
    ) -> Result<Response<Body>, Rejection> {
        let health = || response::encode_health(self.is_ready(), self.service.lookup.serving().now());
        let authenticate = || Ok::<_, Rejection>(self.authenticate(&head, &Login::from_headers(&head.headers))?);
        request::check_headers(&head.headers)?;

        // If both the route and the token are invalid, report the token, so that the client logs in again.
        let route = Route::parse(&head.method, &head.uri).or_else(|rejection| {
            if head.headers.contains_key("x-vault-token") { authenticate().and(Err(rejection)) } else { Err(rejection) }
        });

        let (caller, text) = match route? {
            Route::Health { active, sealed } => {
                return Ok(build_response(if self.is_ready() { active } else { sealed }, &health()));
            }
            Route::SealStatus => return Ok(build_response(StatusCode::OK, &health())),
            Route::Init => return Ok(build_response(StatusCode::OK, &json!({ "initialized": true }))),
            Route::Leader => return Ok(build_response(StatusCode::OK, &json!({ "ha_enabled": false }))),
            // An edge cannot revoke. Clients call this on exit, and some fail on any status but 204.
            Route::RevokeSelf => {
                authenticate()?;
                let warning = r#"299 - "nothing was revoked: use cinnabar token revoke, or delete the issuer rule""#;
                let mut response = json_response(StatusCode::NO_CONTENT, Body::empty());
                response.headers_mut().insert(http::header::WARNING, http::HeaderValue::from_static(warning));
                return Ok(response);
            }
            Route::Login => self.log_in(&head, body).await.map(|(caller, lease)| (caller, lease.encode_login()))?,
            Route::RenewSelf => {
                let (caller, lease) = authenticate()?;
                // Nothing in the body matters, but reading it keeps the connection open.
                let _ = self.read_body(body).await;
                (caller, lease.encode_login())
            }
            Route::LookupSelf => authenticate().map(|(caller, lease)| (caller, lease.encode_lookup()))?,
            Route::MountOf(path) => {
                self.describe(&head, move |mounts, _| wrap_data(mounts.describe_mount_of(&path))).await?
            }
            Route::Mounts => {
                self.describe(&head, |mounts, tree| response::wrap_and_repeat(mounts.describe_bound(tree))).await?
            }
            Route::VisibleMounts => {
                let describe = |mounts: Mounts<'_>, tree: &Tree<'_>| {
                    wrap_data(json!({ "secret": mounts.describe_bound(tree), "auth": {} }))
                };
                self.describe(&head, describe).await?
            }
            Route::Capabilities => {
                authenticate()?;
                let paths = parse_capability_paths(&self.read_body(body).await??)?;
                self.describe(&head, move |mounts, tree| encode_capabilities(mounts, tree, paths.clone())).await?
            }
            Route::Kv(request) => {
                let (caller, text) = self.read_kv(&head, request).await?;
                return self.send(&caller, text);
            }
        };
        self.send(&caller, Zeroizing::new(text))
    }

    fn send(&self, caller: &Caller, text: Zeroizing<String>) -> Result<Response<Body>, Rejection> {
        let permit = self.service.acquire_reply_permit(caller, text.len())?;
        Ok(json_response(StatusCode::OK, held_body(bytes::Bytes::from_owner(text), permit)))
    }

    fn mounts_of<'a>(&'a self, tree: &'a Tree<'_>) -> Mounts<'a> {
        Mounts { configured: &self.mounts, recorded: tree.recorded_mounts() }
    }

    /// Authenticates the caller, and describes something of its mounts and bindings.
    async fn describe(
        self: &Arc<Self>,
        head: &Parts,
        encode: impl Fn(Mounts<'_>, &Tree<'_>) -> String + Send + 'static,
    ) -> Result<(Caller, String), LookupError> {
        let (caller, _) = self.authenticate(head, &Login::from_headers(&head.headers))?;
        let api = Arc::clone(self);
        let text =
            self.service.lookup.with_tree(caller.clone(), move |tree| Ok(encode(api.mounts_of(tree), tree))).await?;
        Ok((caller, text))
    }

    async fn read_kv(
        self: &Arc<Self>,
        head: &Parts,
        request: KvRequest,
    ) -> Result<(Caller, Zeroizing<String>), Rejection> {
        let login = Login::from_headers(&head.headers);
        if let Some(found) = self.try_read(Credential::from_head(&head.headers, &head.extensions), &login, &request) {
            keep_slot(head, &login);
            return Ok(found);
        }

        let (caller, _) = self.authenticate(head, &login)?;
        let api = Arc::clone(self);
        let read = move |tree: &Tree<'_>| match request.resolve(api.mounts_of(tree)) {
            Ok((read, path)) => encode_kv(&api.service.lookup, tree, &read, &path).map(Ok),
            Err(rejection) => Ok(Err(rejection)),
        };
        let text = self.service.lookup.with_tree(caller.clone(), read).await??;
        Ok((caller, text))
    }

    /// Reads a value on this thread. Returns `None`, and counts no denial, for any request that needs more: a list, a
    /// value on disk, a consumer whose bindings are not cached, or an error.
    fn try_read(
        &self,
        credential: Credential,
        login: &Login,
        request: &KvRequest,
    ) -> Option<(Caller, Zeroizing<String>)> {
        let lookup = &self.service.lookup;
        let credential = credential.with_token(&login.secret);
        let caller = credential.verify_caller(&self.service.authenticator, None).ok()?;
        let caller = self.apply_role(&credential, login, caller).ok()?;

        let text = lookup.with_cached_tree(&caller, |tree| {
            let (read, path) = request.resolve(self.mounts_of(tree)).ok()?;
            let which = match read {
                KvRead::Unversioned => VersionChoice::Current,
                KvRead::Data(which) => which,
                KvRead::Metadata | KvRead::List => return None,
            };
            decrypt_and_encode(lookup, &read, &tree.try_authorize(&path, which)?).ok()
        })?;
        Some((caller, text))
    }

    /// The outer error means that this edge is busy, and the inner one that the body is bad.
    async fn read_body(&self, body: &mut axum::body::Body) -> Result<Result<bytes::Bytes, Rejection>, LookupError> {
        let _permit = self.bodies.try_acquire().map_err(|_| LookupError::Busy {
            what: "concurrent logins",
            whose: "on this edge",
            max: BODIES_MAX,
        })?;
        let body = axum::body::to_bytes(std::mem::take(body), BODY_BYTES_MAX).await;
        Ok(body.map_err(|_| Rejection::invalid("the request is too long or incomplete")))
    }

    async fn log_in(&self, head: &Parts, body: &mut axum::body::Body) -> Result<(Caller, Lease), Rejection> {
        let body = self.read_body(body).await?;
        let origin = Credential::from_head(&head.headers, &head.extensions).origin();
        let login = body
            .and_then(|body| Login::from_body(&body))
            .inspect_err(|_| self.service.lookup.deny_unidentified(origin, wire::ErrorKind::Unauthenticated))?;

        self.authenticate(head, &login).map_err(Rejection::for_login)
    }

    /// Authenticates the caller, and counts a failure in the metrics and the access log.
    fn authenticate(&self, head: &Parts, login: &Login) -> Result<(Caller, Lease), LookupError> {
        let credential = Credential::from_head(&head.headers, &head.extensions).with_token(&login.secret);
        let verified =
            self.verify_login(&credential, login).map_err(|error| self.service.reject(&credential, error))?;
        keep_slot(head, login);
        Ok(verified)
    }

    fn verify_login(&self, credential: &Credential, login: &Login) -> Result<(Caller, Lease), LookupError> {
        let Service { lookup, authenticator, .. } = &self.service;
        let caller = credential.verify_caller(authenticator, None)?;
        lookup.identify_if_serving(&caller)?;
        let caller = self.apply_role(credential, login, caller)?;

        let (consumer, expires) = lookup.whoami(&caller)?;
        if login.role_id.as_ref().is_some_and(|name| name != consumer.name.as_str() && *name != consumer.to_string()) {
            return Err(LookupError::NotAToken { reason: format!("for another consumer: set role_id to {consumer}") });
        }
        Ok((caller, Lease { token: login.to_token(), consumer, expires, now: lookup.serving().now() }))
    }

    /// If the login names a role, makes the caller act as the consumer of that issuer rule.
    fn apply_role(&self, credential: &Credential, login: &Login, caller: Caller) -> Result<Caller, LookupError> {
        let Some(rule) = &login.rule else { return Ok(caller) };
        let consumer = caller.find_consumer_of_rule(self.service.lookup.serving(), rule.as_str())?;
        credential.verify_caller(&self.service.authenticator, Some(consumer))
    }
}

/// Marks the connection as authenticated, so that it is not closed to make room for others.
fn keep_slot(head: &Parts, login: &Login) {
    if let Some(peer) = head.extensions.get::<Peer>() {
        peer.keep_slot_of(Some(login.secret.as_bytes()));
    }
}

fn encode_kv(lookup: &Lookup, tree: &Tree<'_>, read: &KvRead, path: &str) -> Result<Zeroizing<String>, LookupError> {
    if !matches!(read, KvRead::List)
        && let Some(app) = tree.find_app(path)?
    {
        return encode_app(lookup, &app, read);
    }

    match read {
        KvRead::Unversioned => decrypt_and_encode(lookup, read, &tree.authorize(path, VersionChoice::Current)?),
        KvRead::Data(which) => decrypt_and_encode(lookup, read, &tree.authorize(path, *which)?),
        KvRead::Metadata => Ok(wrap_data(response::encode_metadata(&tree.read_history(path)?)).into()),
        KvRead::List => Ok(wrap_data(json!({ "keys": tree.list(path)? })).into()),
    }
}

/// An app has only its present version, and no binary values, because all fields of a secret are text.
fn encode_app(lookup: &Lookup, app: &AppSecret<'_>, read: &KvRead) -> Result<Zeroizing<String>, LookupError> {
    let (current, written) = app.version();
    let version = match read {
        KvRead::Data(VersionChoice::Exact(wanted)) if *wanted != current => return Err(LookupError::NoSuchPath),
        KvRead::Data(_) => Some((current, written)),
        KvRead::Unversioned => None,
        KvRead::Metadata | KvRead::List => {
            let history = History { current, created: written, versions: [(current, written)].into(), versions_max: 1 };
            return Ok(wrap_data(response::encode_metadata(&history)).into());
        }
    };

    let variables = app.authorize()?;
    let fields = serde_json::to_vec(&OpenedVariables::decrypt(lookup, &variables)?.text).unwrap_or_default();
    Ok(response::encode_read(&Zeroizing::new(fields), version))
}

fn decrypt_and_encode(
    lookup: &Lookup,
    read: &KvRead,
    authorized: &Authorized,
) -> Result<Zeroizing<String>, LookupError> {
    let version = if matches!(read, KvRead::Data(_)) { Some(authorized.version()) } else { None };
    Ok(response::encode_read(lookup.decrypt(authorized)?.value.expose(), version))
}

fn encode_capabilities(mounts: Mounts<'_>, tree: &Tree<'_>, paths: Vec<String>) -> String {
    let mut fields = Map::new();
    if let [only] = &paths[..] {
        fields.insert("capabilities".to_owned(), json!(mounts.list_capabilities(tree, only)));
    }
    for path in paths {
        let capabilities = json!(mounts.list_capabilities(tree, &path));
        fields.insert(path, capabilities);
    }
    response::wrap_and_repeat(fields)
}

fn build_response(status: StatusCode, body: &Value) -> Response<Body> {
    json_response(status, Body::new(body.to_string()))
}
