//! Serves Vault's KV read API, so that its clients can read from an edge. It has a listener of its own, because a mount
//! can have any name. [`lookup::Tree`] decides every read.
//!
//! **Invariants**
//! 1. A login stores nothing: it returns the credential as the token, and each request verifies that again. So a token
//!    works at every edge, and no edge can create one.
//! 2. Only a ready edge returns 404, and only for a path that the caller could read. Clients delete their copy when
//!    they get it. After a start, the edge first tries to catch up.

mod request;
mod response;

use std::{sync::Arc, time::Duration};

use axum::{Router, extract::Request};
use http::{Response, StatusCode, request::Parts};
use lookup::{Caller, LookupError, Tree, VersionChoice};
use runtime::{config::VaultMounts, health::Readiness, listen::Peer};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tonic::body::Body;

use self::response::{Lease, wrap_data};
pub use self::{
    request::{KvRead, Login, Route},
    response::Rejection,
};
use super::{
    Credential, Service,
    http::{forbid_caching, held_body, json_response},
};

const BODY_BYTES_MAX: usize = wire::frames::TOKEN_BYTES_MAX + 1024;
/// The maximum number of request bodies that are read concurrently. This bounds memory use, because a body arrives
/// before its sender is authenticated.
const BODIES_MAX: usize = 4096;
/// How long a newly started edge returns 503 for a missing secret while it waits for its first checkpoint. After this
/// time it returns 404, because Spring applications cannot start on a 503 and the control plane may be down.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

struct VaultApi {
    service: Service,
    readiness: Readiness,
    mounts: VaultMounts,
    bodies: Semaphore,
    started: Duration,
}

pub(crate) fn build_router(service: Service, readiness: Readiness, mounts: VaultMounts) -> Router {
    let started = service.lookup.serving().clock().monotonic();
    let api = Arc::new(VaultApi { service, readiness, mounts, bodies: Semaphore::new(BODIES_MAX), started });
    Router::new().fallback(move |request: Request| async move { api.respond(request).await })
}

impl VaultApi {
    async fn respond(&self, request: Request) -> Response<Body> {
        // Time out before tonic does, because its timeout would return an empty response with status 200.
        let timeout = self.service.lookup.serving().clock().sleep(self.service.choose_time_limit(request.headers()));
        // Check this before the lookup. Otherwise the edge could catch up in between, and return an outdated 404.
        let is_catching_up = self.is_catching_up();

        let outcome = tokio::select! {
            outcome = self.handle_request(request) => outcome,
            () = timeout => Err(Rejection::unavailable("the request timed out")),
        };
        forbid_caching(outcome.unwrap_or_else(|rejection| self.encode_rejection(rejection, is_catching_up)))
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

    async fn handle_request(&self, request: Request) -> Result<Response<Body>, Rejection> {
        let (head, body) = request.into_parts();
        let health = || response::encode_health(self.is_ready(), self.service.lookup.serving().now());
        let authenticate = || Ok::<_, Rejection>(self.authenticate(&head, &Login::from_headers(&head.headers))?);
        request::check_headers(&head.headers)?;

        // If both the route and the token are invalid, report the token, so that the client logs in again. An expired
        // token often causes the wrong route: the client fails to query the mount's KV version, and then guesses it.
        let route = Route::parse(&head.method, &head.uri, &self.mounts).or_else(|rejection| {
            if head.headers.contains_key("x-vault-token") { authenticate().and(Err(rejection)) } else { Err(rejection) }
        });

        let (caller, text) = match route? {
            Route::Health { active, sealed } => {
                return Ok(build_response(if self.is_ready() { active } else { sealed }, &health()));
            }
            Route::SealStatus => return Ok(build_response(StatusCode::OK, &health())),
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
            Route::RenewSelf => authenticate().map(|(caller, lease)| (caller, lease.encode_login()))?,
            Route::LookupSelf => authenticate().map(|(caller, lease)| (caller, lease.encode_lookup()))?,
            // Report every mount as existing, because after an error Spring would fall back to KV version 1.
            Route::Mount { path, version } => (
                authenticate()?.0,
                wrap_data(json!({ "path": path, "type": "kv", "options": { "version": version.to_string() } })),
            ),
            Route::Kv(read, path) => {
                let (caller, _) = authenticate()?;
                (caller.clone(), self.service.lookup.with_tree(caller, move |tree| read_kv(tree, &read, &path)).await?)
            }
        };

        let permit = self.service.acquire_reply_permit(&caller, text.len())?;
        Ok(json_response(StatusCode::OK, held_body(text.into(), permit)))
    }

    async fn log_in(&self, head: &Parts, body: axum::body::Body) -> Result<(Caller, Lease), Rejection> {
        let _permit = self.bodies.try_acquire().map_err(|_| LookupError::Busy {
            what: "concurrent logins",
            whose: "on this edge",
            max: BODIES_MAX,
        })?;

        let body = axum::body::to_bytes(body, BODY_BYTES_MAX)
            .await
            .map_err(|_| Rejection::invalid("the login is too long or incomplete"));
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
        if let Some(peer) = head.extensions.get::<Peer>() {
            peer.keep_slot_of(Some(login.secret.as_bytes()));
        }
        Ok(verified)
    }

    fn verify_login(&self, credential: &Credential, login: &Login) -> Result<(Caller, Lease), LookupError> {
        let Service { lookup, authenticator, .. } = &self.service;
        let mut caller = credential.verify_caller(authenticator, None)?;
        lookup.identify_if_serving(&caller)?;
        if let Some(rule) = &login.rule {
            caller = credential
                .verify_caller(authenticator, Some(caller.find_consumer_of_rule(lookup.serving(), rule.as_str())?))?;
        }

        let (consumer, expires) = lookup.whoami(&caller)?;
        if login.role_id.as_ref().is_some_and(|name| name != consumer.name.as_str() && *name != consumer.to_string()) {
            return Err(LookupError::NotAToken { reason: format!("for another consumer: set role_id to {consumer}") });
        }
        Ok((caller, Lease { token: login.to_token(), consumer, expires, now: lookup.serving().now() }))
    }
}

fn read_kv(tree: &Tree<'_>, read: &KvRead, path: &str) -> Result<String, LookupError> {
    Ok(match read {
        KvRead::Unversioned => {
            wrap_data(response::encode_fields(tree.read(path, VersionChoice::Current)?.value.expose()))
        }
        KvRead::Data(which) => wrap_data(response::encode_data(&tree.read(path, *which)?, &tree.read_history(path)?)),
        KvRead::Metadata => wrap_data(response::encode_metadata(&tree.read_history(path)?)),
        KvRead::List => wrap_data(json!({ "keys": tree.list(path)? })),
    })
}

fn build_response(status: StatusCode, body: &Value) -> Response<Body> {
    json_response(status, Body::new(body.to_string()))
}
