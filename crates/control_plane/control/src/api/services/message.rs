//! Receives a request's message before tonic sees it.
//!
//! tonic reserves the size that a message announces, and the allocator wipes all of it afterwards. Five bytes from a
//! caller would thus cost as much memory and time as the largest request.

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use tonic::Status;

use crate::api::large::count_bytes_to_reserve;

/// A compression flag and a length precede each message.
const PREFIX_BYTES: usize = 5;

/// Returns the first message with its prefix, and discards the rest of the body. A prefix that is incomplete, or that
/// announces more than `bytes_max`, is returned for tonic to reject.
pub(super) async fn receive_first(mut body: Body, bytes_max: usize) -> Result<Bytes, Status> {
    let mut received = Bytes::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|error| Status::from_error(error.into()))?.into_data() else { continue };
        let end = read_length(&received).map(|length| PREFIX_BYTES + length);
        if received.is_empty() {
            received = data;
        } else if end.is_none_or(|end| received.len() < end) {
            let mut growing = BytesMut::from(received);
            growing.reserve(count_bytes_to_reserve(growing.len(), end.unwrap_or_default()));
            growing.extend_from_slice(&data);
            received = growing.freeze();
        }

        if read_length(&received).is_some_and(|length| length > bytes_max) {
            return Ok(received);
        }
    }

    match read_length(&received).map(|length| PREFIX_BYTES + length) {
        Some(end) if received.len() < end => return Err(Status::internal("the request ends within its message")),
        Some(end) => received.truncate(end),
        None => {}
    }
    Ok(received)
}

fn read_length(received: &[u8]) -> Option<usize> {
    let [_, length @ ..] = *received.first_chunk::<PREFIX_BYTES>()?;
    Some(u32::from_be_bytes(length) as usize)
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt, stream};
    use tonic::Code;

    use super::*;

    const MESSAGE: &[u8] = b"\0\0\0\0\x03abc";
    const LARGE_PREFIX: &[u8] = b"\0\0\x7f\0\0";

    /// Sends `bytes` in frames of `size`, and then ends the body, or fails it with `error`.
    fn receive(bytes: &[u8], size: usize, error: Option<Status>) -> Result<Bytes, Code> {
        let frames: Vec<_> = bytes.chunks(size).map(|frame| Ok(Bytes::copy_from_slice(frame))).collect();
        let body = Body::from_stream(stream::iter(frames).chain(stream::iter(error.map(Err))));
        receive_first(body, 3).now_or_never().unwrap().map_err(|status| status.code())
    }

    #[test]
    fn only_a_complete_first_message_is_passed_on() {
        for size in 1..=13 {
            assert_eq!(receive(MESSAGE, size, None).unwrap(), MESSAGE);
            assert_eq!(receive(&[MESSAGE, LARGE_PREFIX].concat(), size, None).unwrap(), MESSAGE);
            assert_eq!(receive(&MESSAGE[..7], size, None), Err(Code::Internal));
            assert_eq!(receive(MESSAGE, size, Some(Status::deadline_exceeded(""))), Err(Code::DeadlineExceeded));
        }
    }

    #[test]
    fn oversized_message_is_not_awaited() {
        assert_eq!(receive(LARGE_PREFIX, 1, Some(Status::deadline_exceeded(""))).unwrap(), LARGE_PREFIX);
    }
}
