//! An API key, held for the duration of one request.

use wire::v1;
use zeroize::Zeroizing;

/// Masking a shorter key would corrupt ordinary responses.
pub(crate) const KEY_BYTES_MIN: usize = 4;

/// A stored value that fits into a header.
pub(crate) struct Key {
    bytes: Zeroizing<Vec<u8>>,
    pub(crate) version: u64,
    /// If the key is the candidate of a rollout, this request selects it.
    pub(crate) candidate: Option<Box<v1::GetRequest>>,
}

impl Key {
    /// Returns `None` if the value cannot be sent or cannot be masked.
    pub(crate) fn new(value: &[u8], version: u64) -> Option<Self> {
        // Values read from files end in a newline. An upstream would also strip spaces, and then echo text that no
        // longer matches the key being masked.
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
