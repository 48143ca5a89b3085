//! The encoding of stored records, replies and audit entries: one format byte, then the fields as postcard.
//! [Optional fields](crate::optional) may follow.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use crate::optional::OptionalFields;

/// Stored bytes that do not decode.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("{what} is empty")]
    Empty { what: &'static str },
    #[error("{what} has format {got}, but this build supports up to {known}; a newer Cinnabar wrote it")]
    Newer { what: &'static str, got: u8, known: u8 },
    #[error("{what} of {bytes} bytes is corrupt: {detail}")]
    Corrupt {
        what: &'static str,
        bytes: usize,
        /// The decoder's error message. It never includes the stored bytes.
        detail: String,
    },
}

/// The initial capacity of the encoding buffer, enough for most commands. Growing is costly, because the bytes are
/// copied and the allocator wipes the old buffer.
const BUFFER_BYTES: usize = 768;
/// The size of the stack buffer for encoding a record. Most records fit, even a secret with all its versions. A longer
/// record is encoded a second time, on the heap.
const STACK_BYTES: usize = 2560;
/// Room for the optional fields of most records.
const TAIL_BYTES: usize = 32;

/// Encodes a format byte and a postcard body. The result has no spare capacity, because `Bytes` would need a second
/// allocation for that.
pub(crate) fn encode<T: Serialize>(format: u8, value: &T) -> Bytes {
    encode_with_tail(format, value, &[], Bytes::copy_from_slice)
}

/// Passes the encoded bytes to `keep`, which copies them.
fn encode_with_tail<T: Serialize, R>(format: u8, value: &T, tail: &[u8], keep: impl FnOnce(&[u8]) -> R) -> R {
    let mut short = [format; STACK_BYTES];
    if let Ok(len) = postcard::to_slice(value, &mut short[1..]).map(|body| 1 + body.len())
        && let Some(end) = short.get_mut(len..len + tail.len())
    {
        end.copy_from_slice(tail);
        return keep(&short[..len + tail.len()]);
    }

    let mut long = encode_with_header(&[format], value);
    long.extend_from_slice(tail);
    keep(&long)
}

/// Returns `header` followed by the value as postcard.
pub(crate) fn encode_with_header<T: Serialize>(header: &[u8], value: &T) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    buffer.extend_from_slice(header);
    append(buffer, value)
}

pub(crate) fn append<T: Serialize>(buffer: Vec<u8>, value: &T) -> Vec<u8> {
    // Postcard fails here only for sequences of unknown length, and none of our types has one.
    postcard::serialize_with_flavor(value, buffer).unwrap_or_default()
}

/// Checks the format byte, decodes the body and rejects trailing bytes.
pub(crate) fn decode<T: DeserializeOwned>(what: &'static str, known: u8, bytes: &[u8]) -> Result<T, FormatError> {
    decode_body(what, bytes.len(), strip_format(what, known, bytes)?, |_| None)
}

#[inline]
pub(crate) fn strip_format<'a>(what: &'static str, known: u8, bytes: &'a [u8]) -> Result<&'a [u8], FormatError> {
    match bytes.split_first() {
        None => Err(FormatError::Empty { what }),
        Some((&format, body)) if format == known => Ok(body),
        Some((&got, _)) if got > known => Err(FormatError::Newer { what, got, known }),
        Some((&got, _)) => {
            Err(FormatError::Corrupt { what, bytes: bytes.len(), detail: format!("format {got} does not exist") })
        }
    }
}

/// Decodes postcard, and then the optional fields that `optional` selects. `bytes` is the length that errors report.
pub(crate) fn decode_body<T: DeserializeOwned>(
    what: &'static str,
    bytes: usize,
    body: &[u8],
    optional: fn(&mut T) -> Option<&mut dyn OptionalFields>,
) -> Result<T, FormatError> {
    let detail = match postcard::take_from_bytes(body) {
        Ok((value, [])) => return Ok(value),
        Ok((mut value, rest)) => match decode_optional(optional(&mut value), rest) {
            Ok(()) => return Ok(value),
            Err(detail) => detail,
        },
        Err(error) => error.to_string(),
    };
    Err(FormatError::Corrupt { what, bytes, detail })
}

pub(crate) fn decode_optional(fields: Option<&mut dyn OptionalFields>, bytes: &[u8]) -> Result<(), String> {
    let Some(fields) = fields else { return Err(format!("{} trailing bytes", bytes.len())) };
    match fields.take_from(bytes).map_err(|error| error.to_string())? {
        [] => Ok(()),
        rest => Err(format!("{} trailing bytes, which are no known optional field", rest.len())),
    }
}

pub(crate) trait Stored: Serialize + DeserializeOwned {
    /// The type's name in errors.
    const WHAT: &'static str;
    /// The format that this build writes, and the newest that it reads.
    const FORMAT: u8;

    fn optional(&self) -> Option<&dyn OptionalFields> {
        None
    }

    fn optional_mut(&mut self) -> Option<&mut dyn OptionalFields> {
        None
    }

    fn to_stored(&self) -> Bytes {
        self.with_stored(Bytes::copy_from_slice)
    }

    /// Lends the stored bytes to `keep`.
    fn with_stored<R>(&self, keep: impl FnOnce(&[u8]) -> R) -> R {
        let fields = self.optional().filter(|fields| fields.level().is_some());
        let tail = fields.map(|fields| fields.append_to(Vec::with_capacity(TAIL_BYTES)));
        encode_with_tail(Self::FORMAT, self, &tail.unwrap_or_default(), keep)
    }

    fn from_stored(bytes: &[u8]) -> Result<Self, FormatError> {
        decode_body(Self::WHAT, bytes.len(), strip_format(Self::WHAT, Self::FORMAT, bytes)?, Self::optional_mut)
    }
}

macro_rules! stored_values {
    ($($type:ty, $what:literal;)*) => {
        $(impl Stored for $type {
            const WHAT: &'static str = $what;
            const FORMAT: u8 = 1;
        })*
    };
}

stored_values! {
    (), "a mark";
    u64, "a count";
    Vec<u8>, "a ciphertext";
    types::UnixMillis, "a time";
    [u8; 32], "a token hash";
    types::StoreId, "a store's id";
    types::SecretId, "a secret's id";
    types::NodeId, "a node's id";
    types::WorkerName, "a worker's name";
    types::ScopeSet, "a store's scopes";
    types::KeyDomain, "a key domain";
    types::ConsumerName, "the name of a consumer";
    crate::record::DomainSet, "a set of key domains";
    crate::limits::Quota, "a quota";
}

/// Implements [`Stored`] for a type, with public methods `encode` and `decode`. `optional` names the field that holds
/// its optional fields.
macro_rules! stored {
    ($type:ty, $what:literal $(, optional $($field:ident).+)?) => {
        impl $crate::format::Stored for $type {
            const WHAT: &'static str = $what;
            const FORMAT: u8 = 1;

            $(fn optional(&self) -> Option<&dyn $crate::optional::OptionalFields> {
                Some(&self.$($field).+)
            }

            fn optional_mut(&mut self) -> Option<&mut dyn $crate::optional::OptionalFields> {
                Some(&mut self.$($field).+)
            })?
        }

        impl $type {
            /// Returns the stored bytes: one format byte (1), then the fields in order as postcard.
            pub fn encode(&self) -> bytes::Bytes {
                $crate::format::Stored::to_stored(self)
            }

            pub fn decode(bytes: &[u8]) -> Result<Self, $crate::FormatError> {
                $crate::format::Stored::from_stored(bytes)
            }
        }
    };
}
pub(crate) use stored;
