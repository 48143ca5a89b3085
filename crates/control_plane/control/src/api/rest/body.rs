//! Reads request bodies and parses them as JSON, regardless of their content type.

use std::{sync::Arc, time::Duration};

use axum::body::{Body, HttpBody};
use http_body_util::BodyExt;
use seams::timeout;
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_ignored::Path;
use state::limits::ITEMS_MAX;
use utoipa::ToSchema;
use wire::ErrorKind;
use zeroize::Zeroizing;

use super::objects::Secret;
use crate::{api::large::count_bytes_to_reserve, core::Core, error::ApiError};

/// The timeout for receiving a body. A client on a slow link can send smaller requests.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn malformed(reason: impl std::fmt::Display) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, format!("the request body is not valid: {reason}")).with_subject("body")
}

/// How many further bytes of an oversized body are read and discarded before the error is sent.
const DRAIN_BYTES_MAX: usize = 64 << 20;
/// How many bytes of the body are read and discarded if a request matches no route.
const UNROUTED_DRAIN_BYTES_MAX: usize = 64 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads a whole body, with a timeout and a size limit. The buffer is wiped on drop.
pub(crate) async fn read(core: &Arc<Core>, mut body: Body, bytes_max: usize) -> Result<Zeroizing<Vec<u8>>, ApiError> {
    let Some(read) = timeout(&*core.clock, TIMEOUT, collect_body(&mut body, bytes_max)).await else {
        let message = format!(
            "the request body was not received within {TIMEOUT:?}, so nothing was changed: try again, or send a \
             smaller request"
        );
        return Err(ApiError::new(ErrorKind::DeadlineExceeded, message));
    };

    if read.as_ref().is_err_and(|error| error.kind == ErrorKind::TooLarge) {
        timeout(&*core.clock, DRAIN_TIMEOUT, drain(&mut body, DRAIN_BYTES_MAX)).await;
    }
    read
}

/// Discards the body of a request that has no handler. Its sender is unknown, so only a little is read.
pub(crate) async fn discard(core: &Core, mut body: Body) {
    timeout(&*core.clock, DRAIN_TIMEOUT, drain(&mut body, UNROUTED_DRAIN_BYTES_MAX)).await;
}

/// Discards the body of a rejected upload. The sender is authenticated, so the larger drain limit applies.
pub(super) async fn discard_large(core: &Core, mut body: Body) {
    timeout(&*core.clock, DRAIN_TIMEOUT, drain(&mut body, DRAIN_BYTES_MAX)).await;
}

/// Reads and discards the rest of a body. Many clients report a broken connection if the response arrives while they
/// are still sending.
async fn drain(body: &mut Body, bytes_max: usize) {
    let mut left = bytes_max;
    while let Some(Ok(frame)) = body.frame().await {
        let length = frame.data_ref().map_or(0, bytes::Bytes::len);
        let Some(rest) = left.checked_sub(length) else { return };
        left = rest;
    }
}

async fn collect_body(body: &mut Body, bytes_max: usize) -> Result<Zeroizing<Vec<u8>>, ApiError> {
    let too_large = || {
        ApiError::new(ErrorKind::TooLarge, format!("the body is larger than {bytes_max} bytes: send a smaller request"))
    };
    let announced = usize::try_from(HttpBody::size_hint(&*body).lower()).unwrap_or(usize::MAX);
    if announced > bytes_max {
        return Err(too_large());
    }

    // The allocator wipes what the buffer leaves behind as it grows.
    let mut bytes = Zeroizing::new(Vec::new());
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| {
            ApiError::new(
                ErrorKind::InvalidArgument,
                "the connection closed before the whole body was received: retry the request",
            )
            .with_subject("body")
        })?;
        let Ok(data) = frame.into_data() else { continue };
        if bytes.len() + data.len() > bytes_max {
            return Err(too_large());
        }
        let additional = data.len() + count_bytes_to_reserve(bytes.len() + data.len(), announced);
        bytes.reserve(additional);
        bytes.extend_from_slice(&data);
    }

    Ok(bytes)
}

pub(crate) fn json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    parse(bytes, |_| {})
}

/// Parses the fields of a secret. Clients may send back what they got for it.
pub(super) fn secret_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    parse_strictly(bytes, &Secret::READ_ONLY_FIELDS)
}

/// Parses the optional body that names a version.
pub(super) fn version_json<T: DeserializeOwned + Default>(bytes: &[u8]) -> Result<T, ApiError> {
    if is_empty(bytes) { Ok(T::default()) } else { Ok(parse_strictly::<Option<T>>(bytes, &[])?.unwrap_or_default()) }
}

/// Rejects an unknown field, which may be a misspelt `value`, `scopes` or `version`.
fn parse_strictly<T: DeserializeOwned>(bytes: &[u8], may_ignore: &[&str]) -> Result<T, ApiError> {
    let mut has_unknown = false;
    let parsed = parse(bytes, |ignored| {
        has_unknown |= !matches!(ignored, Path::Map { key, .. } if may_ignore.contains(&key.as_str()));
    })?;

    // The field is not named, because it may be a misplaced value.
    if has_unknown { Err(malformed("it has an unknown field: check the spelling of each name")) } else { Ok(parsed) }
}

fn parse<T: DeserializeOwned>(bytes: &[u8], mut on_ignored: impl FnMut(Path<'_>)) -> Result<T, ApiError> {
    if is_empty(bytes) {
        return Err(malformed("it is empty"));
    }

    let mut deserializer = serde_json::Deserializer::from_slice(bytes);
    let watched = serde_ignored::Deserializer::new(&mut deserializer, &mut on_ignored);
    let parsed = serde_path_to_error::deserialize(watched).map_err(|error| {
        let path = error.path().to_string();
        malformed(describe_parse_error(&path, &error.into_inner()))
    })?;
    deserializer.end().map_err(|error| malformed(describe_parse_error(".", &error)))?;
    Ok(parsed)
}

/// Describes where a body is invalid. The parser's message may quote the body, so only field names are taken from it.
fn describe_parse_error(path: &str, error: &serde_json::Error) -> String {
    let location = format!("(line {}, column {})", error.line(), error.column());
    if error.classify() != serde_json::error::Category::Data {
        return format!("it is not valid JSON {location}");
    }

    let message = error.to_string();
    let field_after =
        |start: &str| message.strip_prefix(start).and_then(|rest| rest.split('`').next()).map(str::to_owned);
    let within = if path == "." { String::new() } else { format!(" in `{path}`") };
    match (field_after("missing field `"), field_after("duplicate field `")) {
        (Some(field), _) => format!("the field `{field}` is missing{within} {location}"),
        (None, Some(field)) => format!("the field `{field}` appears twice{within} {location}"),
        (None, None) if path == "." => format!("it has the wrong type {location}"),
        (None, None) => format!("the field `{path}` has the wrong type {location}"),
    }
}

/// Parses an optional body. Returns the default if it is empty or `null`.
pub(super) fn json_if_any<T: DeserializeOwned + Default>(bytes: &[u8]) -> Result<T, ApiError> {
    if is_empty(bytes) {
        return Ok(T::default());
    }
    Ok(json::<Option<T>>(bytes)?.unwrap_or_default())
}

/// Call this before parsing a list, because an empty entry takes three bytes in a body, but a hundred in memory.
pub(super) fn check_list_length(bytes: &[u8]) -> Result<(), ApiError> {
    let entries = json::<Vec<IgnoredAny>>(bytes)?.len();
    if entries > ITEMS_MAX {
        return Err(malformed(format_args!("it lists {entries} entries, but the limit per request is {ITEMS_MAX}")));
    }
    Ok(())
}

pub(super) fn list<T: DeserializeOwned>(bytes: &[u8]) -> Result<Vec<T>, ApiError> {
    check_list_length(bytes)?;
    json(bytes)
}

/// Returns true if a body holds nothing but white space.
fn is_empty(bytes: &[u8]) -> bool {
    bytes.iter().all(u8::is_ascii_whitespace)
}

/// Returns true if a body starts with `[`, as a JSON array does.
pub(super) fn is_list(bytes: &[u8]) -> bool {
    bytes.iter().find(|byte| !byte.is_ascii_whitespace()) == Some(&b'[')
}

/// The secrets to delete. The field may also be called `secret_ids`.
#[derive(Deserialize, ToSchema)]
pub(super) struct Ids {
    /// At least one.
    #[serde(alias = "secret_ids")]
    #[schema(min_items = 1)]
    pub(super) ids: Vec<String>,
}

/// An entry of a list of ids.
#[derive(Deserialize, ToSchema)]
#[serde(untagged)]
pub(super) enum Id {
    /// An id.
    Text(String),
    /// An object with an id.
    Object {
        /// The id.
        id: String,
    },
}

/// The secrets to delete, in any of the accepted forms.
#[derive(ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "only used in the OpenAPI description")]
pub(super) enum IdsInAnyForm {
    /// An object.
    Named(Ids),
    /// A list.
    Listed(Vec<Id>),
}

/// Parses the ids to delete. A body without ids never means "delete all".
pub(super) fn ids(bytes: &[u8]) -> Result<Ids, ApiError> {
    if !is_list(bytes) {
        return json(bytes);
    }

    let list: Vec<Id> = list(bytes)?;
    let into_id = |entry| match entry {
        Id::Text(id) | Id::Object { id } => id,
    };
    Ok(Ids { ids: list.into_iter().map(into_id).collect() })
}

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        pin::Pin,
        task::{Context, Poll},
    };

    use bytes::Bytes;
    use futures::FutureExt;
    use hyper::body::{Frame, SizeHint};

    use super::*;

    const FRAME_BYTES: usize = 1000;
    const ANNOUNCED_BYTES: usize = 1600 * FRAME_BYTES;

    /// Announces `ANNOUNCED_BYTES`, however many frames it sends.
    struct AnnouncingBody {
        frames_left: usize,
    }

    impl HttpBody for AnnouncingBody {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            let Some(frames_left) = self.frames_left.checked_sub(1) else { return Poll::Ready(None) };
            self.frames_left = frames_left;
            Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(&[7; FRAME_BYTES])))))
        }

        fn size_hint(&self) -> SizeHint {
            SizeHint::with_exact(ANNOUNCED_BYTES as u64)
        }
    }

    /// Returns the capacity of the buffer that has received `frames`.
    fn measure_buffer(frames: usize) -> usize {
        let mut body = Body::new(AnnouncingBody { frames_left: frames });
        let bytes = collect_body(&mut body, ANNOUNCED_BYTES).now_or_never().unwrap().unwrap();
        assert_eq!(*bytes, vec![7; frames * FRAME_BYTES]);
        bytes.capacity()
    }

    #[test]
    fn announced_size_is_reserved_only_after_a_sixteenth_has_arrived() {
        for frames in [0, 1, 99] {
            assert!(measure_buffer(frames) <= 2 * frames * FRAME_BYTES, "{frames} frames");
        }
        for frames in [100, 1600] {
            assert_eq!(measure_buffer(frames), ANNOUNCED_BYTES, "{frames} frames");
        }
    }
}
