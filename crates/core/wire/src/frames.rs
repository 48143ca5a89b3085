//! Frames carry lookups on the UNIX socket without the cost of HTTP/2. The messages are those of the gRPC call
//! `Stream`.
//!
//! A connection has this layout:
//!
//! | from | bytes | content |
//! |---|---|---|
//! | client | 4 | [`PREFACE`]: three letters and the version of the protocol |
//! | client | a frame | the value of gRPC's `authorization` metadata, or empty to authenticate by uid |
//! | client | frames | [`StreamRequest`](crate::v1::StreamRequest), each with a non-zero tag chosen by the client |
//! | server | frames | [`StreamReply`](crate::v1::StreamReply), each with the tag of its request, in any order |
//! | server | a frame | optionally, a final reply with tag 0, whose error explains why the connection is closing |
//!
//! A frame is the length of its content (4 bytes, big-endian) and the content. The content is at most
//! [`REQUEST_BYTES_MAX`] bytes from a client and [`REPLY_BYTES_MAX`] bytes from a server. An HTTP/2 connection begins
//! with `PRI `, so one socket can serve both protocols.

use prost::{
    Message,
    encoding::{decode_varint, encode_varint, encoded_len_varint},
};

use crate::v1;

/// The first bytes that a client sends. The last byte is the version of the protocol.
pub const PREFACE: [u8; 4] = *b"CBF\x01";

/// The tag of a reply that reports an error of the whole connection. No request may use this tag.
pub const TAG_OF_CONNECTION: u64 = 0;

/// The longest content of a client's frame. A request with the longest names stays below 2 KiB.
pub const REQUEST_BYTES_MAX: usize = 8 << 10;

/// The longest token that an edge accepts. A request with such a token still fits into a frame. A Kubernetes pod's
/// token is usually under 2 KiB.
pub const TOKEN_BYTES_MAX: usize = 7 << 10;

/// The longest content of a server's frame: the longest value and the fields beside it.
pub const REPLY_BYTES_MAX: usize = types::VALUE_BYTES_MAX + (8 << 10);

/// The number of bytes that hold a frame's length.
pub const LENGTH_BYTES: usize = 4;

/// The bytes are not a valid frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The other side announces a longer frame than is allowed.
    #[error("a frame has {bytes} bytes, but at most {max} are allowed")]
    TooLong { bytes: usize, max: usize },
    /// The content of the frame is not the expected message.
    #[error("a frame contains an invalid message")]
    Malformed,
}

/// The content of a frame and the bytes after the frame, or none while the frame is incomplete.
pub type Split<'a> = Option<(&'a [u8], &'a [u8])>;

/// Splits the first frame off `bytes`. A length above `max` is rejected without waiting for the content.
pub fn split(bytes: &[u8], max: usize) -> Result<Split<'_>, FrameError> {
    let Some((length, rest)) = bytes.split_first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    // `usize` has at least 32 bits on all supported machines.
    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
    if length > max {
        return Err(FrameError::TooLong { bytes: length, max });
    }
    Ok(rest.split_at_checked(length))
}

pub fn decode<M: Message + Default>(frame: &[u8]) -> Result<M, FrameError> {
    M::decode(frame).map_err(|_| FrameError::Malformed)
}

/// Decodes a frame that may be large, with the same limit on fields as gRPC has. The message's byte fields share
/// `frame`.
pub fn decode_shared<M: Message + Default>(frame: bytes::Bytes) -> Result<M, FrameError> {
    if crate::codec::has_too_many_fields(&frame) {
        return Err(FrameError::Malformed);
    }
    M::decode(frame).map_err(|_| FrameError::Malformed)
}

/// Appends a message as a frame. The message must be smaller than 4 GiB, and all messages here are far smaller.
pub fn append(message: &impl Message, to: &mut Vec<u8>) {
    let length = message.encoded_len();
    to.reserve(LENGTH_BYTES + length);
    to.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    // Encoding fails only when the buffer is full, and a vector grows.
    let _ = message.encode(to);
}

/// An unconditional request for the current value, borrowed from its frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BorrowedRequest<'a> {
    pub tag: u64,
    /// The encoded `consumer`; empty if the request names none.
    pub consumer: &'a [u8],
    /// The name of the binding, not checked yet.
    pub binding: &'a [u8],
    /// The name of the secret in a bound store, not checked yet; empty if the request names none.
    pub secret: &'a [u8],
}

impl<'a> BorrowedRequest<'a> {
    /// Parses a request without copying. Returns `None` for any other kind of request or a non-canonical encoding;
    /// [`decode`] handles those.
    pub fn read(frame: &'a [u8]) -> Option<Self> {
        let (tag, rest) = read_number(frame, key::TAG)?;
        let (get, rest) = read_bytes(rest, key::GET)?;
        let (consumer, wanted) = read_bytes(get, key::CONSUMER).unwrap_or((b"", get));
        let (wanted, after) = read_bytes(wanted, key::WANTED)?;
        let (binding, names) = read_bytes(wanted, key::BINDING)?;
        let (secret, others) = read_bytes(names, key::SECRET).unwrap_or((b"", names));
        (rest.is_empty() && after.is_empty() && others.is_empty()).then_some(Self { tag, consumer, binding, secret })
    }
}

/// Reads a field's key and the varint after it.
fn read_number(bytes: &[u8], key: u8) -> Option<(u64, &[u8])> {
    let mut rest = bytes.strip_prefix(&[key])?;
    let number = decode_varint(&mut rest).ok()?;
    Some((number, rest))
}

/// Reads a length-delimited field, and returns its content and the remaining bytes.
fn read_bytes(field: &[u8], key: u8) -> Option<(&[u8], &[u8])> {
    let (length, rest) = read_number(field, key)?;
    rest.split_at_checked(usize::try_from(length).ok()?)
}

/// Appends a reply frame with the fields of `found`, and returns the slice reserved for the value. The caller writes
/// the value directly into the send buffer.
pub fn append_found<'a>(tag: u64, found: &v1::Found, value_bytes: usize, to: &'a mut Vec<u8>) -> &'a mut [u8] {
    let field = |length: usize| 1 + encoded_len_varint(length as u64) + length;
    let found_bytes = found.encoded_len() + field(value_bytes);
    let outcome_bytes = field(found_bytes);
    let length = 1 + encoded_len_varint(tag) + field(outcome_bytes);
    to.reserve(LENGTH_BYTES + length);
    to.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());

    let mut put = |key: u8, number: u64| {
        to.push(key);
        encode_varint(number, to);
    };
    put(key::TAG, tag);
    put(key::OUTCOME, outcome_bytes as u64);
    put(key::FOUND, found_bytes as u64);
    // Write the value before the other fields, which is valid because protobuf allows any field order.
    put(key::VALUE, value_bytes as u64);

    let begin = to.len();
    to.resize(begin + value_bytes, 0);
    // Encoding fails only when the buffer is full, and a vector grows.
    let _ = found.encode(to);
    &mut to[begin..begin + value_bytes]
}

/// The keys of fields in `lookup.proto`: the field number and the wire type.
mod key {
    pub(super) const TAG: u8 = 1 << 3;
    pub(super) const GET: u8 = 2 << 3 | 2;
    pub(super) const CONSUMER: u8 = 1 << 3 | 2;
    pub(super) const WANTED: u8 = 2 << 3 | 2;
    pub(super) const BINDING: u8 = 1 << 3 | 2;
    pub(super) const SECRET: u8 = 2 << 3 | 2;
    pub(super) const OUTCOME: u8 = 2 << 3 | 2;
    pub(super) const FOUND: u8 = 1 << 3 | 2;
    pub(super) const VALUE: u8 = 1 << 3 | 2;
}

/// Appends `bytes` as a frame.
pub fn append_bytes(bytes: &[u8], to: &mut Vec<u8>) {
    to.extend_from_slice(&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes());
    to.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(tag: u64) -> v1::StreamRequest {
        let wanted = Some(v1::Wanted { binding: "DB".into(), ..Default::default() });
        v1::StreamRequest { tag, get: Some(v1::GetRequest { wanted, ..Default::default() }), ..Default::default() }
    }

    #[test]
    fn split_returns_only_complete_frames() {
        let mut bytes = Vec::new();
        append_bytes(b"", &mut bytes);
        append(&request(7), &mut bytes);

        for end in 0..bytes.len() {
            let first = split(&bytes[..end], 100).unwrap();
            assert_eq!(first.is_some(), end >= 4, "{end}");
            let Some((frame, rest)) = first else { continue };
            assert!(frame.is_empty());
            assert_eq!(split(rest, 100), Ok(None), "{end}");
        }

        let (_, rest) = split(&bytes, 100).unwrap().unwrap();
        let (frame, rest) = split(rest, 100).unwrap().unwrap();
        assert_eq!(decode::<v1::StreamRequest>(frame), Ok(request(7)));
        assert!(rest.is_empty());
    }

    #[test]
    fn oversized_frame_is_rejected_by_length_prefix() {
        assert_eq!(split(&[0, 0, 0, 101], 100), Err(FrameError::TooLong { bytes: 101, max: 100 }));
        assert_eq!(
            split(&[0xff; 4], REPLY_BYTES_MAX),
            Err(FrameError::TooLong { bytes: u32::MAX as usize, max: REPLY_BYTES_MAX })
        );
        assert_eq!(decode::<v1::StreamRequest>(&[0xff]), Err(FrameError::Malformed));
    }

    #[test]
    fn zero_copy_parser_declines_requests_with_options() {
        let consumer = v1::ConsumerRef { name: "web".into(), ..Default::default() };
        let get = |wanted| v1::GetRequest { consumer: Some(consumer.clone()), wanted: Some(wanted), freshness: None };
        let of_store = v1::Wanted { binding: "ALL".into(), secret: "DB".into(), ..Default::default() };
        let frame =
            v1::StreamRequest { tag: 300, get: Some(get(of_store.clone())), ..Default::default() }.encode_to_vec();
        let encoded = consumer.encode_to_vec();
        let binding = b"ALL";
        let secret = b"DB";
        assert_eq!(
            BorrowedRequest::read(&frame),
            Some(BorrowedRequest { tag: 300, consumer: &encoded, binding, secret })
        );

        let frame = request(1).encode_to_vec();
        assert_eq!(
            BorrowedRequest::read(&frame),
            Some(BorrowedRequest { tag: 1, consumer: b"", binding: b"DB", secret: b"" })
        );

        for other in [&frame[..frame.len() - 1], &frame[2..], &[&frame[..], b"\x08\x01"].concat(), b""] {
            assert_eq!(BorrowedRequest::read(other), None);
        }

        let previous = v1::Wanted { which: Some(v1::wanted::Which::Version(3)), ..of_store.clone() };
        let fresh = v1::GetRequest {
            freshness: Some(v1::Freshness { max_age_ms: Some(1), ..Default::default() }),
            ..get(of_store)
        };
        for get in [get(previous), fresh] {
            assert_eq!(
                BorrowedRequest::read(
                    &v1::StreamRequest { tag: 1, get: Some(get), ..Default::default() }.encode_to_vec()
                ),
                None
            );
        }
    }

    #[test]
    fn reply_written_in_place_decodes_normally() {
        for value in [&b""[..], b"value", &[7; 300]] {
            let found = v1::Found { version: 3, age_ms: Some(0), edge: "edge-1".into(), tag: 9, ..Default::default() };
            let mut bytes = b"before".to_vec();
            append_found(300, &found, value.len(), &mut bytes).copy_from_slice(value);

            let (frame, rest) = split(&bytes[6..], REPLY_BYTES_MAX).unwrap().unwrap();
            let reply: v1::StreamReply = decode(frame).unwrap();
            let found = v1::Found { value: value.into(), ..found };
            assert_eq!((reply.tag, reply.outcome.unwrap().into_result(), rest), (300, Ok(found), &b""[..]));
        }
    }

    /// Clients in other languages rely on these bytes. They must never change.
    #[test]
    fn frame_encoding_matches_documentation() {
        let mut bytes = PREFACE.to_vec();
        append_bytes(b"", &mut bytes);
        append(&request(1), &mut bytes);
        let expected = b"CBF\x01\x00\x00\x00\x00\x00\x00\x00\x0a\x08\x01\x12\x06\x12\x04\x0a\x02DB";
        assert_eq!(bytes, expected);
    }
}
