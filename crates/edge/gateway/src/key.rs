//! An API key, held for the duration of one request.

use wire::v1;
use zeroize::Zeroizing;

/// The minimum length of an API key. A shorter key would match ordinary text, so masking it would corrupt responses.
pub(crate) const KEY_BYTES_MIN: usize = 4;

/// An API key from the store, validated for use in an HTTP header.
pub(crate) struct Key {
    bytes: Zeroizing<Vec<u8>>,
    pub(crate) version: u64,
    /// Set only if the key is a rollout candidate. The gateway uses this lookup request to tell the edge which key
    /// succeeded or failed.
    pub(crate) candidate: Option<Box<v1::GetRequest>>,
}

impl Key {
    /// Returns `None` if the value has control characters, or is too short to mask in responses.
    pub(crate) fn new(value: &[u8], version: u64) -> Option<Self> {
        // Trim whitespace, such as the final newline of a file. Otherwise the upstream would trim the key itself, and
        // the masker would not recognise the trimmed key in a response.
        let bytes = value.trim_ascii();
        if bytes.len() < KEY_BYTES_MIN || bytes.iter().any(u8::is_ascii_control) {
            return None;
        }

        Some(Self { bytes: bytes.to_vec().into(), version, candidate: None })
    }

    pub(crate) fn expose(&self) -> &[u8] {
        &self.bytes
    }
}
