//! A sealed value is the encrypted form of a secret value. State, disks and streams hold this container and never the
//! plaintext.

use serde::{Deserialize, Serialize};

/// The longest plaintext in bytes that any configured limit can allow: 64 KiB, as in Cloudflare's published limit.
pub const VALUE_BYTES_MAX: usize = 65_536;

/// The bytes of one sealed value. Only the crate `seal` can open it.
///
/// ```text
/// offset  bytes  content
/// 0       1      format: 1 = AES-256-GCM under HKDF-SHA256(DEK, associated data)
/// 1       12     nonce, random
/// 13      n      ciphertext, as long as the plaintext (0 to 65,536)
/// 13+n    16     authentication tag
/// ```
///
/// The record around it holds the key domain, the DEK id and the value id. These are part of the associated data.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<u8>", into = "Vec<u8>")]
pub struct SealedValue(Vec<u8>);

/// The bytes are not a sealed value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SealedFormatError {
    /// No value of this format has this length.
    #[error("an encrypted value has {got} bytes; format 1 requires 29 to 65,565")]
    Length {
        /// The length found.
        got: usize,
    },
    /// A newer version wrote the value in a format that this version does not know.
    #[error("a newer version of Cinnabar wrote this value (format {got}, this version supports 1): upgrade this node")]
    Format {
        /// The format byte found.
        got: u8,
    },
}

impl SealedValue {
    /// The number of bytes before the ciphertext.
    pub const HEADER_BYTES: usize = 13;
    /// The number of bytes after the ciphertext.
    pub const TAG_BYTES: usize = 16;
    /// The only format so far.
    pub const FORMAT: u8 = 1;

    /// Checks the format and the length. Does not check that the value decrypts, which requires the key.
    ///
    /// # Errors
    /// Returns [`SealedFormatError`] for another format or an impossible length.
    pub fn from_bytes(bytes: Vec<u8>) -> Result<Self, SealedFormatError> {
        let shortest = Self::HEADER_BYTES + Self::TAG_BYTES;
        if bytes.len() < shortest || bytes.len() > shortest + VALUE_BYTES_MAX {
            return Err(SealedFormatError::Length { got: bytes.len() });
        }
        if bytes[0] != Self::FORMAT {
            return Err(SealedFormatError::Format { got: bytes[0] });
        }
        Ok(Self(bytes))
    }

    /// Returns all bytes, in the layout above.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The nonce.
    pub fn nonce(&self) -> &[u8] {
        &self.0[1..Self::HEADER_BYTES]
    }

    /// Ciphertext and tag.
    pub fn ciphertext_and_tag(&self) -> &[u8] {
        &self.0[Self::HEADER_BYTES..]
    }

    /// Returns the length of the plaintext in bytes. It is no secret, because limits and quotas show it.
    pub fn plaintext_len(&self) -> usize {
        self.0.len() - Self::HEADER_BYTES - Self::TAG_BYTES
    }
}

impl std::fmt::Debug for SealedValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SealedValue({} bytes)", self.0.len())
    }
}

impl TryFrom<Vec<u8>> for SealedValue {
    type Error = SealedFormatError;
    fn try_from(bytes: Vec<u8>) -> Result<Self, SealedFormatError> {
        Self::from_bytes(bytes)
    }
}

impl From<SealedValue> for Vec<u8> {
    fn from(value: SealedValue) -> Self {
        value.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_value_bounds_and_format_are_checked() {
        assert!(SealedValue::from_bytes(vec![1; 28]).is_err());
        assert!(SealedValue::from_bytes(vec![1; 29]).is_ok());
        assert!(SealedValue::from_bytes(vec![1; 29 + VALUE_BYTES_MAX]).is_ok());
        assert!(SealedValue::from_bytes(vec![1; 30 + VALUE_BYTES_MAX]).is_err());
        assert!(SealedValue::from_bytes(vec![2; 40]).unwrap_err().to_string().contains("format 2"));
    }
}
