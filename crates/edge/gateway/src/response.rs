//! Decides whether an upstream's response may be forwarded, and removes the keys from it.
//!
//! An upstream may echo the key. An authentication error often contains part of the key, so everything but its error
//! code is withheld. Such errors are recognised by status alone: searching the body for parts of the key would let a
//! caller test guesses. In all other responses, occurrences of the whole key are masked.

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
use crate::{key::Key, record::RequestRecord, request::remove_hop_headers};

/// A response with sanitised headers. Its body must still go through the masker.
pub(crate) struct Filtered {
    pub(crate) response: Response<PeekedBody>,
    pub(crate) masker: Masker,
}

pub(crate) async fn filter_response(
    upstream_response: Response<PeekedBody>,
    keys: Vec<Key>,
    record: &mut RequestRecord,
) -> Result<Filtered, RequestError> {
    let (head, mut body) = upstream_response.into_parts();
    let status = head.status;
    let mut headers = head.headers;

    // An authentication error may quote part of the API key, so its body is not forwarded. Keep only the provider's
    // error code, after checking that the code contains no key.
    if matches!(status.as_u16(), 401 | 403 | 407) && !keys.is_empty() {
        let code = error_code::read_error_code(&body.peek().await)
            .filter(|code| Masker::new(keys).mask_text(code.as_bytes()).is_none());
        record.cause.clone_from(&code);
        return Err(RequestError::KeyRejected { status, code });
    }

    if status.is_informational() || (status.is_redirection() && status != StatusCode::NOT_MODIFIED) {
        return Err(RequestError::Redirected { status });
    }

    // Reject a partial or compressed body, because a key in it could not be masked.
    if status == StatusCode::PARTIAL_CONTENT || is_encoded(&headers) {
        return Err(RequestError::Encoded);
    }

    let masker = Masker::new(keys);
    record.has_masked = filter_headers(&mut headers, &masker);

    // Build a new response to drop the upstream's reason phrase, which is not masked.
    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    Ok(Filtered { response, masker })
}

fn is_encoded(headers: &HeaderMap) -> bool {
    let has_other = |name, plain: &str| {
        headers.get_all(name).iter().any(|value| !value.as_bytes().eq_ignore_ascii_case(plain.as_bytes()))
    };
    has_other(header::CONTENT_ENCODING, "identity") || has_other(header::TRANSFER_ENCODING, "chunked")
}

/// Removes unsafe response headers, and masks keys in the others. Returns true if a value was masked.
fn filter_headers(headers: &mut HeaderMap, masker: &Masker) -> bool {
    // Remove `set-cookie`, because a session cookie could grant the same access as the API key. Remove `alt-svc`,
    // because it advertises a route that bypasses the gateway. Remove `accept-ranges`, because the gateway does not
    // support range requests.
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

    // Stops an nginx in front of the gateway from buffering streams.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    has_masked
}
