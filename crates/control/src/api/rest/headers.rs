//! A request that is sent again is recognised by these headers.

use axum::http::HeaderMap;
use sha2::{Digest, Sha256};
use types::RequestId;
use wire::{PublicError, parse::FieldError};

/// An `Idempotency-Key` may have this many bytes.
pub(super) const KEY_BYTES_MAX: usize = 255;

#[derive(Debug, Default)]
pub(super) struct RetryHeaders {
    /// The request is remembered under this id.
    pub(super) id: Option<RequestId>,
    /// The client has already sent the request so many times. Not every client counts that.
    pub(super) count: Option<u32>,
}

impl RetryHeaders {
    pub(super) fn from_headers(headers: &HeaderMap) -> Result<Self, PublicError> {
        let key = headers.get("idempotency-key");
        let id = key.map(|key| {
            let bytes = key.as_bytes();
            if bytes.is_empty() || bytes.len() > KEY_BYTES_MAX {
                return Err(FieldError::new(
                    "Idempotency-Key",
                    format_args!("must be 1 to {KEY_BYTES_MAX} bytes long"),
                ));
            }
            Ok(key.to_str().ok().and_then(|text| text.parse().ok()).unwrap_or_else(|| derive_id(&[b"key", bytes])))
        });
        let count = headers.get("x-stainless-retry-count").and_then(|count| count.to_str().ok()?.parse().ok());
        Ok(Self { id: id.transpose()?, count })
    }
}

/// Derives an id from `parts`. Each part is hashed with its length, so that the same bytes, divided differently, give
/// another id.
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
