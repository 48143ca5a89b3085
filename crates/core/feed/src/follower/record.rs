//! One entry of the edge log: a change set, and the signed statement if the change set is the last of its batch. The
//! index of the entry is the revision.
//!
//! ```text
//! offset  bytes  content
//! 0       1      format: 1
//! 1       2      length s of the signed statement, little-endian; 0 if the batch continues in the next entry
//! 3       s      an encoded signed statement
//! 3+s     n      an encoded change set
//! ```

use bytes::{BufMut, Bytes, BytesMut};

use crate::VerifyError;

const FORMAT: u8 = 1;
const HEADER: usize = 3;

/// Encodes a log entry. A signed statement has about 180 bytes, so its length always fits the 16-bit length field.
pub(crate) fn encode(change_set: &[u8], signed: Option<&[u8]>) -> Bytes {
    let signed = signed.unwrap_or_default();
    let mut bytes = BytesMut::with_capacity(HEADER + signed.len() + change_set.len());
    bytes.put_u8(FORMAT);
    bytes.put_u16_le(u16::try_from(signed.len()).unwrap_or(0));
    bytes.put_slice(signed);
    bytes.put_slice(change_set);
    bytes.freeze()
}

/// Returns the bytes of the change set, and of the signed statement if there is one.
pub(crate) fn decode(entry: &Bytes) -> Result<(Bytes, Option<Bytes>), VerifyError> {
    let malformed = |detail: String| VerifyError::Malformed { what: "edge log entry", detail };
    let Some((&[format, low, high], _)) = entry.split_first_chunk::<HEADER>() else {
        return Err(malformed(format!("{} bytes", entry.len())));
    };
    if format != FORMAT {
        return Err(malformed(format!("format {format}, but this version reads only up to {FORMAT}")));
    }

    let end = HEADER + usize::from(u16::from_le_bytes([low, high]));
    if end > entry.len() {
        return Err(malformed("its signature is truncated".into()));
    }

    let signed = (end > HEADER).then(|| entry.slice(HEADER..end));
    Ok((entry.slice(end..), signed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_entry_round_trips_with_and_without_signature() {
        for signed in [None, Some(&b"signed"[..])] {
            let (set, found) = decode(&encode(b"set", signed)).unwrap();
            assert_eq!((&set[..], found.as_deref()), (&b"set"[..], signed));
        }
    }

    #[test]
    fn truncated_or_unknown_log_entry_is_rejected() {
        for bytes in [&b""[..], b"\x01\x00", b"\x02\x00\x00set", b"\x01\x09\x00set"] {
            assert_eq!(decode(&Bytes::from_static(bytes)).unwrap_err().name(), "malformed");
        }
    }
}
