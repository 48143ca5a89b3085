//! The gateway's own errors, in the only JSON format whose message all official SDKs print.
//!
//! The SDKs retry after 429 and any 5xx. An error that needs a manual fix therefore uses another status, or sets
//! `x-should-retry: false`. No message echoes any part of the request or of the upstream's response, except for a
//! vetted error code.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Response, StatusCode,
    header::{self, HeaderValue},
};
use runtime::config::ByteSize;
use wire::PublicError;

use crate::key::KEY_BYTES_MIN;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("HTTP/1.0 clients cannot detect a truncated response: use HTTP/1.1 (in nginx: proxy_http_version 1.1)")]
    OldProtocol,
    #[error("the gateway does not support WebSockets: use plain requests or streams")]
    WebSocket,
    #[error("send the application's consumer token (cbc_...) as the API key, or in the header cf-aig-authorization")]
    NoToken,
    #[error("the gateway rejected the token: {reason}")]
    BadToken { reason: String },
    #[error(
        "no upstream matches this path: use {prefix}UPSTREAM/..., with the name of an [[upstream]] in the \
         gateway's configuration"
    )]
    NoUpstream { prefix: String },
    #[error("this socket is no longer in the gateway's configuration")]
    SocketRemoved,
    #[error("{caller} may not call this upstream: add it to `callers` in the gateway's configuration")]
    CallerNotAllowed { caller: String },
    #[error("the path has a dot segment, a backslash, a control character, or an encoded %, ? or #")]
    BadPath,
    #[error("the URL contains a token, which must not reach the upstream: send it only in a header")]
    TokenInAddress,
    #[error("a query parameter such as _method overrides the method or billing account: remove it")]
    OverrideInQuery,
    #[error(
        "this method and path are not allowed for this upstream: add them to `allow_extra` in the gateway's \
         configuration"
    )]
    PathNotAllowed,
    #[error("the alias in cf-aig-byok-alias is not listed in this upstream's `aliases` in the gateway's configuration")]
    UnknownAlias,
    #[error("the body is larger than {max} (the gateway's limits.body_max)")]
    TooLarge { max: ByteSize },
    #[error("the request body is incomplete or malformed")]
    BadBody,
    #[error("this caller has reached its limit of {max} concurrent requests (the gateway's limits.open_requests_max)")]
    TooManyOpen { max: u32 },
    #[error("this caller has exceeded {max} requests per minute (the gateway's limits.requests_per_minute)")]
    TooFast { max: u32, wait: Duration },
    #[error(
        "the gateway has no secret {secret} with the scope ai_gateway: `cinnabar secret create {secret} --scope \
         ai_gateway`"
    )]
    KeyMissing { secret: String },
    #[error(
        "the secret {secret} cannot be sent in a header: it must be one line of at least {KEY_BYTES_MIN} bytes, \
         without control characters"
    )]
    KeyUnusable { secret: String },
    #[error("the gateway may not read its store: `cinnabar consumer bind gateway/{gateway} --store {store}`")]
    StoreNotBound { gateway: String, store: String },
    #[error("the edge denied the gateway's request: {message}")]
    EdgeDenied { message: String },
    #[error("the gateway's edge is unavailable: {message}")]
    EdgeUnavailable { message: String },
    #[error(
        "{}. The rest of the response is withheld because it may contain part of the key",
        describe_denial(*status, code.as_deref())
    )]
    KeyRejected { status: StatusCode, code: Option<String> },
    #[error(
        "the upstream returned {status}, which the gateway does not follow or forward: check the request path and \
         the configured `url`"
    )]
    Redirected { status: StatusCode },
    #[error("the upstream sent a compressed or partial response, which the gateway cannot scan for the key")]
    Encoded,
    #[error("the upstream did not respond: see the gateway's log")]
    Unreachable,
    #[error("the upstream closed the connection during the upload: the body may be too large")]
    UploadInterrupted,
    #[error(
        "the gateway does not trust the upstream's certificate: see the gateway's log. Add a private CA or \
         self-signed certificate to `ca_file`. A self-signed certificate must not be marked as a CA: create it \
         with `openssl req -x509 -addext basicConstraints=CA:FALSE ...`"
    )]
    BadCertificate,
    #[error("the upstream did not respond within the gateway's limits.idle_timeout")]
    Idle,
}

impl RequestError {
    pub(crate) fn from_edge(error: PublicError) -> Self {
        let message = error.message;
        if error.kind.retryable() { Self::EdgeUnavailable { message } } else { Self::EdgeDenied { message } }
    }

    /// Returns the status, and the code that programs, logs and metrics see.
    pub(crate) fn classify(&self) -> (StatusCode, &'static str) {
        match self {
            Self::OldProtocol => (StatusCode::UPGRADE_REQUIRED, "old_protocol"),
            Self::WebSocket => (StatusCode::BAD_REQUEST, "websocket"),
            Self::NoToken => (StatusCode::UNAUTHORIZED, "no_token"),
            Self::BadToken { .. } => (StatusCode::UNAUTHORIZED, "bad_token"),
            Self::NoUpstream { .. } | Self::SocketRemoved => (StatusCode::NOT_FOUND, "no_upstream"),
            Self::CallerNotAllowed { .. } => (StatusCode::FORBIDDEN, "caller_not_allowed"),
            Self::BadPath | Self::TokenInAddress | Self::OverrideInQuery => (StatusCode::BAD_REQUEST, "bad_path"),
            Self::PathNotAllowed => (StatusCode::FORBIDDEN, "path_not_allowed"),
            Self::UnknownAlias => (StatusCode::BAD_REQUEST, "unknown_alias"),
            Self::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "too_large"),
            Self::BadBody => (StatusCode::BAD_REQUEST, "bad_body"),
            Self::TooManyOpen { .. } => (StatusCode::TOO_MANY_REQUESTS, "too_many_open"),
            Self::TooFast { .. } => (StatusCode::TOO_MANY_REQUESTS, "too_fast"),
            Self::KeyMissing { .. } | Self::StoreNotBound { .. } => (StatusCode::FAILED_DEPENDENCY, "key_missing"),
            Self::KeyUnusable { .. } => (StatusCode::FAILED_DEPENDENCY, "key_unusable"),
            Self::EdgeDenied { .. } => (StatusCode::FAILED_DEPENDENCY, "edge_refuses"),
            Self::EdgeUnavailable { .. } => (StatusCode::SERVICE_UNAVAILABLE, "edge_away"),
            Self::KeyRejected { status, .. } => (*status, "key_refused"),
            Self::Redirected { .. } => (StatusCode::BAD_GATEWAY, "redirected"),
            Self::Encoded => (StatusCode::BAD_GATEWAY, "encoded"),
            Self::Unreachable => (StatusCode::BAD_GATEWAY, "unreachable"),
            Self::BadCertificate => (StatusCode::BAD_GATEWAY, "bad_certificate"),
            Self::UploadInterrupted => (StatusCode::BAD_GATEWAY, "upload_cut"),
            Self::Idle => (StatusCode::GATEWAY_TIMEOUT, "idle"),
        }
    }

    pub(crate) fn into_response(self) -> Response<Full<Bytes>> {
        let (status, code) = self.classify();
        let mut error = serde_json::json!({ "type": error_type(status), "code": code, "message": self.to_string() });
        if let Self::KeyRejected { code: Some(code), .. } = &self {
            error["upstream_code"] = code.as_str().into();
        }

        let mut response =
            Response::new(Full::from(format!("{}\n", serde_json::json!({ "type": "error", "error": error }))));
        *response.status_mut() = status;

        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        match self {
            Self::TooFast { wait, .. } => headers.insert(header::RETRY_AFTER, (wait.as_secs() + 1).into()),
            Self::TooManyOpen { .. } | Self::EdgeUnavailable { .. } => headers.insert(header::RETRY_AFTER, 1.into()),
            Self::Unreachable | Self::Idle => None,
            _ => headers.insert("x-should-retry", HeaderValue::from_static("false")),
        };
        response
    }
}

fn describe_denial(status: StatusCode, code: Option<&str>) -> String {
    let code = code.map(|code| format!(" ({code})")).unwrap_or_default();
    if status == StatusCode::FORBIDDEN {
        format!(
            "the upstream denied this request with {status}{code}: check your permissions for this model or \
             resource at the provider"
        )
    } else {
        format!("the upstream rejected the stored key with {status}{code}: store a valid one")
    }
}

/// Returns the error type that Anthropic's API uses for this status.
fn error_type(status: StatusCode) -> &'static str {
    match status.as_u16() {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        424 | 500.. => "api_error",
        _ => "invalid_request_error",
    }
}
