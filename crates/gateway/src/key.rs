//! A key, as the gateway holds it for the time of one request.

use wire::v1;
use zeroize::Zeroizing;

/// Masking a shorter key would damage ordinary answers.
pub(crate) const KEY_BYTES_MIN: usize = 4;

/// A stored value that fits into a header.
pub(crate) struct Key {
    bytes: Zeroizing<Vec<u8>>,
    pub(crate) version: u64,
    /// If the key is the candidate of a rollout, this request selects it.
    pub(crate) candidate: Option<Box<v1::GetRequest>>,
}

impl Key {
    /// Returns none if the value cannot be sent or cannot be masked.
    pub(crate) fn new(value: &[u8], version: u64) -> Option<Self> {
        // Files end in a line break. An upstream would also drop spaces, and then echo something else than the masked
        // key.
        let bytes = value.trim_ascii();
        (bytes.len() >= KEY_BYTES_MIN && !bytes.iter().any(u8::is_ascii_control)).then(|| Self {
            bytes: bytes.to_vec().into(),
            version,
            candidate: None,
        })
    }

    pub(crate) fn expose(&self) -> &[u8] {
        &self.bytes
    }
}
