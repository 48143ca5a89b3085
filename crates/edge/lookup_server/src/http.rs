//! Routes every path that no gRPC service claims to the plain HTTP API.

use axum::{
    Router,
    body::{Body, HttpBody},
    http::{HeaderValue, Method, Request, Response, header},
};
use runtime::listen::Peer;

use crate::service::Service;

/// Handles all requests that are not calls to a known gRPC service.
pub(crate) fn router(service: Service) -> Router {
    Router::new().fallback(move |request: Request<Body>| {
        let has_body = has_http1_body(&request);
        let service = service.clone();
        async move {
            let kind = request.headers().get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
            // Only gRPC clients get a gRPC status. Other clients would mistake its HTTP status 200 for a value.
            if request.method() == Method::POST && kind.starts_with(b"application/grpc") {
                return tonic::Status::unimplemented(
                    "this listener does not implement this gRPC method; send writes to a control node",
                )
                .into_http::<Body>();
            }

            let request = request.map(drop);
            let keep_slot = || {
                if let Some(peer) = request.extensions().get::<Peer>() {
                    peer.keep_slot_of(request.headers().get(header::AUTHORIZATION).map(HeaderValue::as_bytes));
                }
            };
            let response: Response<tonic::body::Body> = service.handle_http(&request, &keep_slot).await;
            let response = response.map(Body::new);
            if has_body { announce_close(response) } else { response }
        }
    })
}

pub(crate) fn has_http1_body(request: &Request<Body>) -> bool {
    request.version() < http::Version::HTTP_2 && !request.body().is_end_stream()
}

/// Marks the response to a request whose body was not read. If that body is still on its way, hyper closes the
/// connection without notice, and the client's next request would fail.
pub(crate) fn announce_close<B>(mut response: Response<B>) -> Response<B> {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}
