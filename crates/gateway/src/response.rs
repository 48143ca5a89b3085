//! The way back: decides if an upstream's answer may pass, and takes the keys out of it.
//!
//! Upstreams echo keys. An error of authentication often has a part of the key, so it is withheld. That depends on its
//! status alone, because its text may be the caller's guess. Only its error code passes. In all other answers, the
//! whole key is masked.

mod download;
mod error_code;
mod mask;
mod peek;
mod rejection;

use hyper::{
    HeaderMap, Response, StatusCode,
    header::{self, HeaderValue},
};

use self::mask::Masker;
pub(crate) use self::{download::Download, peek::PeekedBody, rejection::RequestError};
use crate::{key::Key, record::Record, request::remove_hop_headers};

/// A response whose head is clean. Its body must still go through the masker.
pub(crate) struct Filtered {
    pub(crate) response: Response<PeekedBody>,
    pub(crate) masker: Masker,
}

pub(crate) async fn filter_response(
    answer: Response<PeekedBody>,
    keys: Vec<Key>,
    record: &mut Record,
) -> Result<Filtered, RequestError> {
    let (head, mut body) = answer.into_parts();
    let status = head.status;
    let mut headers = head.headers;
    if matches!(status.as_u16(), 401 | 403 | 407) && !keys.is_empty() {
        let code = error_code::read_error_code(&body.peek().await)
            .filter(|code| Masker::new(keys).mask_text(code.as_bytes()).is_none());
        record.cause.clone_from(&code);
        return Err(RequestError::KeyRejected { status, code });
    }
    if status.is_informational() || (status.is_redirection() && status != StatusCode::NOT_MODIFIED) {
        return Err(RequestError::Redirected { status });
    }
    if status == StatusCode::PARTIAL_CONTENT || is_encoded(&headers) {
        return Err(RequestError::Encoded);
    }
    let masker = Masker::new(keys);
    record.has_masked = filter_headers(&mut headers, &masker);
    // A new head leaves the upstream's reason phrase behind.
    let mut response = Response::new(body);
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    Ok(Filtered { response, masker })
}

fn is_encoded(headers: &HeaderMap) -> bool {
    let has_other = |name, plain: &str| {
        headers.get_all(name).iter().any(|value| !value.as_bytes().eq_ignore_ascii_case(plain.as_bytes()))
    };
    has_other(header::CONTENT_ENCODING, "identity") || has_other(header::TRANSFER_ENCODING, "chunked")
}

/// Returns true if it has masked something.
fn filter_headers(headers: &mut HeaderMap, masker: &Masker) -> bool {
    // A cookie would be a credential of its own, and `alt-svc` names another way to the upstream. No range is served.
    remove_hop_headers(headers, |name, _| {
        matches!(name, "set-cookie" | "alt-svc" | "accept-ranges") || masker.mask_text(name.as_bytes()).is_some()
    });
    let mut has_masked = false;
    for value in headers.values_mut() {
        if let Some(masked) = masker.mask_text(value.as_bytes()) {
            *value = HeaderValue::try_from(masked).unwrap_or(HeaderValue::from_static("*"));
            has_masked = true;
        }
    }
    // Otherwise nginx in front of the gateway would collect a stream before passing it on.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    has_masked
}
