//! The Cloudflare-compatible REST API under `/client/v4`. `docs/reference/rest.md` describes it for users.
//!
//! A request is labelled and authenticated before its body is read (`request.rs`). The handler converts it into the
//! message of one operation, and wraps the result (`objects.rs`) in an envelope (`response.rs`). One table gives each
//! error its status, code and message (`codes.rs`). The routes and their description (`openapi.rs`) are generated from
//! the same attributes.
//!
//! **Invariants**
//! 1. Every response carries the request's id. Except for the OpenAPI description, it is an envelope whose `success`
//!    agrees with the status.
//! 2. A path without a route gets 404 with code 7003, unless it belongs to a Cloudflare feature that is rejected by
//!    name. A node never returns 404 just because it cannot determine whether something exists.
//! 3. This module contains no business logic: `operations` and `apply` decide what is allowed.
//!
//! **Failure**: requests have a size limit and a timeout. A request that exceeds either is rejected before it is
//! parsed.

mod advice;
mod audit;
mod bindings;
pub(super) mod body;
mod codes;
mod deleted;
pub(crate) mod forms;
mod headers;
mod identity;
mod instant;
mod missing;
mod objects;
mod openapi;
mod query;
mod request;
mod response;
mod secrets;
mod stores;
mod versions;
mod workers;

use std::sync::Arc;

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    http::{HeaderValue, Uri, header, uri::PathAndQuery},
    middleware::{self, Next},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http_body_util::{BodyExt, Collected};
use tower::ServiceExt;
use utoipa_axum::{router::OpenApiRouter, routes};

use self::response::Failure;
use crate::{
    api::admission::{Access, guard_routes},
    core::Core,
    request::call::Call,
};

/// All routes are below this path.
pub(crate) const ROOT: &str = "/client/v4";

/// Builds the routes together with their description.
fn build_routes() -> OpenApiRouter<Arc<Core>> {
    OpenApiRouter::with_openapi(openapi::describe_api())
        .routes(routes!(stores::list, stores::create))
        .routes(routes!(stores::show, stores::delete))
        .routes(routes!(secrets::list, secrets::create, secrets::delete_many))
        .routes(routes!(secrets::show, secrets::edit, secrets::delete))
        .routes(routes!(secrets::duplicate))
        .routes(routes!(identity::quota))
        .routes(routes!(identity::user))
        .routes(routes!(identity::verify))
        .routes(routes!(identity::verify_in_account))
        .routes(routes!(identity::accounts))
        .routes(routes!(identity::account))
        .routes(routes!(identity::memberships))
        .routes(routes!(audit::list))
        .routes(routes!(audit::history))
        .routes(routes!(audit::product_categories))
        .routes(routes!(audit::list_v1))
        .routes(routes!(versions::list))
        .routes(routes!(versions::rollback))
        .routes(routes!(deleted::list))
        .routes(routes!(deleted::undelete))
        .routes(routes!(deleted::destroy))
        .routes(routes!(versions::receipt))
        .routes(routes!(bindings::list, bindings::create))
        .routes(routes!(bindings::delete))
        .merge(workers::build_routes())
}

/// Builds the REST router. It serves paths under [`ROOT`], and any request that matches no gRPC service.
pub(crate) fn router(core: &Arc<Core>) -> Router {
    let (routes, api) = build_routes().split_for_parts();
    let api = openapi::complete_description(api);
    let routes = Router::new()
        .nest(ROOT, routes.merge(openapi::route(&api)))
        .fallback(no_route)
        .method_not_allowed_fallback(no_method)
        .layer(middleware::from_fn_with_state(core.clone(), label_request))
        .with_state(core.clone());

    // Normalize slashes before routing, because clients may double them when joining a base URL and a path.
    let routes = Router::new().fallback(move |mut request: Request| {
        if let Some(uri) = normalize_slashes(request.uri()) {
            *request.uri_mut() = uri;
        }
        routes.clone().oneshot(request)
    });

    // `RestRequest` authenticates the caller instead of the admission layer, so that a rejection is wrapped in the REST
    // response envelope.
    guard_routes(core, Access::Rest, routes)
}

/// Serves a request without a network connection.
pub(crate) async fn serve_in_memory(router: Router, request: http::Request<Bytes>) -> http::Response<Bytes> {
    let Ok(response) = router.oneshot(request.map(Body::from)).await;
    let (head, body) = response.into_parts();
    // The whole body is in memory already, so reading it cannot fail.
    let body = body.collect().await.map(Collected::to_bytes).unwrap_or_default();
    http::Response::from_parts(head, body)
}

/// Removes repeated and trailing slashes, or returns `None` if there are none. A client that got 404 because of a slash
/// would assume that the object was deleted.
fn normalize_slashes(uri: &Uri) -> Option<Uri> {
    let path = uri.path();
    if path == "/" || !path.contains("//") && !path.ends_with('/') {
        return None;
    }

    let mut normalized = String::with_capacity(path.len());
    for part in path.split('/').filter(|part| !part.is_empty()) {
        normalized.push('/');
        normalized.push_str(part);
    }
    if normalized.is_empty() {
        normalized.push('/');
    }
    if let Some(query) = uri.query() {
        normalized.push('?');
        normalized.push_str(query);
    }

    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(PathAndQuery::try_from(normalized).ok()?);
    Uri::from_parts(parts).ok()
}

/// Assigns the request a label, returns the label in the response headers, and disables caching of the response.
async fn label_request(State(core): State<Arc<Core>>, mut request: Request, next: Next) -> Response {
    let call = Call::from_headers(&core, request.headers(), request.extensions().get());
    let label = HeaderValue::from_str(&call.origin.request).ok();
    let trace = call.trace.clone();
    request.extensions_mut().insert(call);

    let mut response = next.run(request).await;
    let warnings = std::mem::take(&mut trace.lock().warnings);
    if !warnings.is_empty() {
        response = response::add_messages(response, warnings).await;
    }

    let headers = response.headers_mut();
    if let Some(label) = label {
        // Clients show this header in their error messages.
        headers.insert("cf-ray", label.clone());
        headers.insert(wire::REQUEST_ID_METADATA, label);
    }
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

async fn no_route(State(core): State<Arc<Core>>, request: Request) -> Response {
    // Respond in the caller's protocol.
    let content_type = request.headers().get(http::header::CONTENT_TYPE);
    if content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        return reject_grpc_path(request.uri().path()).into_http::<axum::body::Body>();
    }

    let path = request.uri().path();
    let rejection = missing::reject_path(path).unwrap_or_else(|| Failure::no_route(path));
    body::discard(&core, request.into_body()).await;
    rejection.into_response()
}

fn reject_grpc_path(path: &str) -> tonic::Status {
    // No upgrade helps a caller who asks a control node for a lookup, or for another product's API.
    if !path.starts_with("/cinnabar.v1.") || path.starts_with("/cinnabar.v1.Lookup/") {
        return tonic::Status::unimplemented("this control node does not implement this gRPC method");
    }
    wire::requirement::accept_call(path).err().unwrap_or_else(wire::requirement::reject_unknown_call).into()
}

async fn no_method(State(core): State<Arc<Core>>, request: Request) -> Response {
    let rejection = missing::reject_path(request.uri().path()).unwrap_or_else(|| Failure::no_method(request.method()));
    body::discard(&core, request.into_body()).await;
    rejection.into_response()
}

#[cfg(test)]
mod tests;
