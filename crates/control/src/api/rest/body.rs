//! Reads bodies as JSON, whatever their content type says.

use std::{sync::Arc, time::Duration};

use axum::body::{Body, HttpBody};
use http_body_util::BodyExt;
use seams::timeout;
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use state::limits::ITEMS_MAX;
use utoipa::ToSchema;
use wire::{ErrorKind, PublicError};
use zeroize::Zeroizing;

use crate::core::Core;

/// A body must arrive within this time. A slower client can send less at once.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Makes the error for a body that cannot be parsed.
pub(super) fn malformed(reason: impl std::fmt::Display) -> PublicError {
    PublicError::new(ErrorKind::InvalidArgument, format!("the request body is not valid: {reason}"))
        .with_subject("body")
}

/// At most this much more is read of a body that is too large.
const DROPPED_MAX: usize = 64 << 20;
/// At most this much is read of a body for which there is no handler.
const PASSED_MAX: usize = 64 << 10;
/// Reading the rest of a body that is too large takes at most this time.
const DROPPED_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads a whole body, within the limits of time and size. The copy is wiped on drop.
pub(super) async fn read(core: &Arc<Core>, mut body: Body, most: usize) -> Result<Zeroizing<Vec<u8>>, PublicError> {
    let Some(read) = timeout(&*core.clock, TIMEOUT, collect_body(&mut body, most)).await else {
        let message = format!(
            "the request body was not received within {TIMEOUT:?}, so nothing was changed: try again, or send a \
             smaller request"
        );
        return Err(PublicError::new(ErrorKind::DeadlineExceeded, message));
    };
    if read.as_ref().is_err_and(|error| error.kind == ErrorKind::TooLarge) {
        timeout(&*core.clock, DROPPED_TIMEOUT, drop_rest(&mut body, DROPPED_MAX)).await;
    }
    read
}

/// Discards the body of a request that has no handler. Its sender is unknown, so only a little is read.
pub(super) async fn discard(core: &Core, mut body: Body) {
    timeout(&*core.clock, DROPPED_TIMEOUT, drop_rest(&mut body, PASSED_MAX)).await;
}

/// Discards the body of an upload that is rejected. Its sender is known.
pub(super) async fn discard_large(core: &Core, mut body: Body) {
    timeout(&*core.clock, DROPPED_TIMEOUT, drop_rest(&mut body, DROPPED_MAX)).await;
}

/// Reads on without keeping anything. Many clients report a broken connection if the response comes while they still
/// send.
async fn drop_rest(body: &mut Body, most: usize) {
    let mut left = most;
    while let Some(Ok(frame)) = body.frame().await {
        let length = frame.data_ref().map_or(0, bytes::Bytes::len);
        let Some(rest) = left.checked_sub(length) else { return };
        left = rest;
    }
}

async fn collect_body(body: &mut Body, most: usize) -> Result<Zeroizing<Vec<u8>>, PublicError> {
    let too_large = || {
        PublicError::new(ErrorKind::TooLarge, format!("the body is larger than {most} bytes: send a smaller request"))
    };
    let told = HttpBody::size_hint(&*body).lower();
    if told > most as u64 {
        return Err(too_large());
    }
    // Reserve the announced size at once, because a buffer that grows leaves copies of a value behind.
    let mut bytes = Zeroizing::new(Vec::with_capacity(usize::try_from(told).unwrap_or_default()));
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| {
            PublicError::new(
                ErrorKind::InvalidArgument,
                "the connection closed before the whole body was received: retry the request",
            )
            .with_subject("body")
        })?;
        let Ok(data) = frame.into_data() else { continue };
        if bytes.len() + data.len() > most {
            return Err(too_large());
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}

pub(super) fn json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, PublicError> {
    if is_empty(bytes) {
        return Err(malformed("it is empty"));
    }
    let mut deserializer = serde_json::Deserializer::from_slice(bytes);
    let parsed = serde_path_to_error::deserialize(&mut deserializer).map_err(|error| {
        let path = error.path().to_string();
        malformed(describe_fault(&path, &error.into_inner()))
    })?;
    deserializer.end().map_err(|error| malformed(describe_fault(".", &error)))?;
    Ok(parsed)
}

/// Says where a body is wrong. The parser's own message may quote the body, so only names of fields are taken from it.
fn describe_fault(path: &str, error: &serde_json::Error) -> String {
    let place = format!("(line {}, column {})", error.line(), error.column());
    if error.classify() != serde_json::error::Category::Data {
        return format!("it is not valid JSON {place}");
    }
    let said = error.to_string();
    let named = |start: &str| said.strip_prefix(start).and_then(|rest| rest.split('`').next()).map(str::to_owned);
    let within = if path == "." { String::new() } else { format!(" in `{path}`") };
    match (named("missing field `"), named("duplicate field `")) {
        (Some(field), _) => format!("the field `{field}` is missing{within} {place}"),
        (None, Some(field)) => format!("the field `{field}` appears twice{within} {place}"),
        (None, None) if path == "." => format!("it has the wrong type {place}"),
        (None, None) => format!("the field `{path}` has the wrong type {place}"),
    }
}

/// Parses a body that may be left out. Without one, or with `null`, returns the default.
pub(super) fn json_if_any<T: DeserializeOwned + Default>(bytes: &[u8]) -> Result<T, PublicError> {
    if is_empty(bytes) {
        return Ok(T::default());
    }
    Ok(json::<Option<T>>(bytes)?.unwrap_or_default())
}

/// Parses a body that is a list, if it is no longer than any call takes. The entries are counted first, because an
/// empty one takes three bytes in a body, but a hundred in memory.
pub(super) fn list<T: DeserializeOwned>(bytes: &[u8]) -> Result<Vec<T>, PublicError> {
    let entries = json::<Vec<IgnoredAny>>(bytes)?.len();
    if entries > ITEMS_MAX {
        return Err(malformed(format_args!("it lists {entries} entries, but the limit per request is {ITEMS_MAX}")));
    }
    json(bytes)
}

/// Returns true if a body holds nothing but white space.
fn is_empty(bytes: &[u8]) -> bool {
    bytes.iter().all(u8::is_ascii_whitespace)
}

/// Returns true if a body begins like a list.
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
#[expect(dead_code, reason = "it is described and never made")]
pub(super) enum IdsInAnyForm {
    /// An object.
    Named(Ids),
    /// A list.
    Listed(Vec<Id>),
}

/// Reads the ids of what is to be deleted. A body without ids never means all.
pub(super) fn ids(bytes: &[u8]) -> Result<Ids, PublicError> {
    if !is_list(bytes) {
        return json(bytes);
    }
    let list: Vec<Id> = list(bytes)?;
    let one = |one| match one {
        Id::Text(id) | Id::Object { id } => id,
    };
    Ok(Ids { ids: list.into_iter().map(one).collect() })
}
