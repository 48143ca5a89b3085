//! The headers that identify a retried request, or make it conditional.

use axum::http::{HeaderMap, HeaderValue};
use sha2::{Digest, Sha256};
use types::RequestId;
use wire::parse::FieldError;

use crate::error::ApiError;

/// The maximum size of an `Idempotency-Key`.
pub(super) const KEY_BYTES_MAX: usize = 255;

#[derive(Debug, Default)]
pub(super) struct RetryHeaders {
    /// The request id, from the `Idempotency-Key`.
    pub(super) id: Option<RequestId>,
    /// The number of earlier attempts. Not every client sends it.
    pub(super) count: Option<u32>,
}

impl RetryHeaders {
    pub(super) fn from_headers(headers: &HeaderMap) -> Result<Self, ApiError> {
        let id = headers.get("idempotency-key").map(parse_idempotency_key).transpose()?;
        let count = headers.get("x-stainless-retry-count").and_then(|count| count.to_str().ok()?.parse().ok());
        Ok(Self { id, count })
    }
}

/// Returns the condition in `If-Match`. `*` is none, because a request fails anyway if its target does not exist.
pub(super) fn read_if_match(headers: &HeaderMap) -> Option<String> {
    let lines: Vec<_> =
        headers.get_all("if-match").iter().map(|line| String::from_utf8_lossy(line.as_bytes())).collect();
    if lines.is_empty() || lines == ["*"] { None } else { Some(lines.join(",")) }
}

/// Uses the key as the request id if it parses as one, and hashes it otherwise.
fn parse_idempotency_key(key: &HeaderValue) -> Result<RequestId, FieldError> {
    let bytes = key.as_bytes();
    if bytes.is_empty() || bytes.len() > KEY_BYTES_MAX {
        return Err(FieldError::new("Idempotency-Key", format_args!("must be 1 to {KEY_BYTES_MAX} bytes long")));
    }

    Ok(key.to_str().ok().and_then(|text| text.parse().ok()).unwrap_or_else(|| derive_id(&[b"key", bytes])))
}

/// Derives an id from `parts`. Each part is length-prefixed, so splitting the same bytes differently gives another id.
fn derive_id(parts: &[&[u8]]) -> RequestId {
    let mut hash = Sha256::new_with_prefix(b"cinnabar rest request id\0");
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }

    let mut id = [0; 16];
    id.copy_from_slice(&hash.finalize()[..16]);
    RequestId::from_bytes(id)
}
