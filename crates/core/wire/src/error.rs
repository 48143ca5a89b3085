//! The error that callers see, and its conversion to and from a gRPC status.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use prost::Message;
use tonic::{
    Code, Status,
    codegen::http,
    metadata::{BinaryMetadataValue, MetadataMap},
};
use tonic_types::{ErrorDetails, StatusExt};
use types::to_millis;

use crate::{ErrorKind, v1};

/// The metadata key for a failed call's encoded `ErrorDetail`. Its message is omitted, because the status has it.
pub const ERROR_METADATA: &str = "cinnabar-error-bin";

/// The metadata key for the id that identifies a call in the logs. The server generates an id if the caller sends none.
pub const REQUEST_ID_METADATA: &str = "cinnabar-request-id";

/// The metadata key for the CA bundle version. Responses have it once the CA has been rotated.
pub const TRUST_METADATA: &str = "cinnabar-trust";

/// The metadata key for the addresses of all control nodes, separated by commas. Responses to a valid token have it.
pub const MEMBERS_METADATA: &str = "cinnabar-members";

/// The metadata key for the milliseconds until the caller's token expires. Responses have it once the token is due for
/// rotation.
pub const TOKEN_EXPIRY_METADATA: &str = "cinnabar-token-expires-in-ms";

/// Kept for the upgrade from 0.4.0, whose nodes send each warning as this metadata instead of a field of the reply.
pub const WARNING_METADATA: &str = "cinnabar-warning";

/// The request metadata that makes a write conditional. It holds the `effects` that `Access.Preview` has reported.
pub const EXPECT_EFFECTS_METADATA: &str = "cinnabar-expect-effects";
/// Makes a change a proposal. The value is a note for the approvers.
pub const PROPOSE_METADATA: &str = "cinnabar-propose-bin";
/// Lists the messages or reasons of the warnings that the user has accepted, one on each line. A change stops at any
/// other warning. The dashboard sends this with each call.
pub const ACCEPTED_WARNINGS_METADATA: &str = "cinnabar-accepted-warnings-bin";

/// The longest message in bytes. It travels in a header, and all headers together have 16 KiB.
const MESSAGE_BYTES_MAX: usize = 2048;

/// The maximum total size of the arguments and their names, which are also sent in a header.
const ARGUMENTS_BYTES_MAX: usize = 2048;

/// The maximum length of a subject (a field path) or a reason. Clients truncate longer ones.
const SUBJECT_BYTES_MAX: usize = 128;

/// An error as a caller sees it. It holds no secret bytes, because the server writes the message from names, numbers
/// and ids only.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct PublicError {
    /// Indicates how the caller should react.
    pub kind: ErrorKind,
    /// What failed and why. Each front end adds its own advice. The wording may change, so never match on it.
    pub message: String,
    /// Identifies the call in the server's log. Empty if unknown.
    pub request_id: String,
    /// The caller should wait at least this long before it tries again.
    pub retry_after: Option<Duration>,
    /// The kind of resource that was not found, such as `account`, `store` or `secret`, or the path of a field. May be
    /// empty.
    pub subject: String,
    /// A stable, machine-readable name from [`reason`](crate::reason) or from the table in the `state` crate. Empty if
    /// the kind is specific enough.
    pub reason: String,
    /// The names, ids and numbers that belong to the reason.
    pub arguments: BTreeMap<String, String>,
}

impl PublicError {
    /// Creates an error of `kind`. The message is truncated to 2 KiB.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));

        Self {
            kind,
            message,
            request_id: String::new(),
            retry_after: None,
            subject: String::new(),
            reason: String::new(),
            arguments: BTreeMap::new(),
        }
    }

    #[must_use]
    pub fn with_reason(mut self, reason: impl Into<String>) -> Self {
        self.reason = reason.into();
        self
    }

    /// Adds an argument of the reason. An oversized argument is omitted, because a truncated name could refer to
    /// something else.
    #[must_use]
    pub fn with_argument(mut self, name: &str, value: impl ToString) -> Self {
        let value = value.to_string();
        let used: usize = self.arguments.iter().map(|(name, value)| name.len() + value.len()).sum();
        if used + name.len() + value.len() <= ARGUMENTS_BYTES_MAX {
            self.arguments.insert(name.to_owned(), value);
        }
        self
    }

    #[must_use]
    pub fn with_arguments(self, arguments: &BTreeMap<String, String>) -> Self {
        arguments.iter().fold(self, |error, (name, value)| error.with_argument(name, value))
    }

    pub fn argument(&self, name: &str) -> Option<&str> {
        self.arguments.get(name).map(String::as_str)
    }

    #[must_use]
    pub fn with_request_id(mut self, request_id: impl Into<String>) -> Self {
        self.request_id = request_id.into();
        self
    }

    #[must_use]
    pub fn with_retry_after(mut self, after: Duration) -> Self {
        self.retry_after = Some(after);
        self
    }

    #[must_use]
    pub fn with_subject(mut self, subject: impl Into<String>) -> Self {
        self.subject = subject.into();
        self
    }

    /// Converts the error to a protobuf `ErrorDetail`, for use inside a streamed reply.
    pub fn detail(self) -> v1::ErrorDetail {
        v1::ErrorDetail {
            kind: self.kind.number().into(),
            request_id: self.request_id,
            retry_after_ms: self.retry_after.map_or(0, to_millis),
            message: self.message,
            subject: self.subject,
            reason: self.reason,
            arguments: self.arguments,
        }
    }

    /// Reads the error from a reply of a stream. A kind that this version does not know becomes
    /// [`ErrorKind::Internal`].
    pub fn from_detail(detail: v1::ErrorDetail) -> Self {
        Self::from_parts(detail, ErrorKind::Internal, None)
    }

    /// Reads the error of a failed call. A status of a Cinnabar server gives back the exact error. Any other status
    /// gives the kind that is nearest to its code.
    pub fn from_status(status: &Status) -> Self {
        let fallback = ErrorKind::from_code(status.code());
        // tonic reports a broken connection as unknown, and gives the transport's error as the cause.
        let broken = std::error::Error::source(status).is_some_and(|cause| cause.is::<tonic::transport::Error>());
        let fallback = if broken && fallback == ErrorKind::Internal { ErrorKind::Unavailable } else { fallback };

        let encoded_detail = status.metadata().get_bin(ERROR_METADATA).and_then(|value| value.to_bytes().ok());
        match encoded_detail.and_then(|bytes| v1::ErrorDetail::decode(bytes).ok()) {
            Some(detail) => Self::from_parts(detail, fallback, Some(status.message())),
            None => {
                let message = if status.message().is_empty() { status.code().description() } else { status.message() };
                Self::new(fallback, message)
            }
        }
    }

    fn from_parts(detail: v1::ErrorDetail, fallback: ErrorKind, message: Option<&str>) -> Self {
        let kind = ErrorKind::from_number(detail.kind).unwrap_or(fallback);
        let mut error = Self::new(kind, message.map_or(detail.message, str::to_owned));
        error.request_id = detail.request_id.chars().filter(|c| c.is_ascii_graphic()).take(64).collect();
        error.subject = detail.subject.chars().filter(|c| c.is_ascii_graphic()).take(SUBJECT_BYTES_MAX).collect();
        error.retry_after = (detail.retry_after_ms > 0).then(|| Duration::from_millis(detail.retry_after_ms));
        error.reason = detail.reason.chars().filter(|c| c.is_ascii_graphic()).take(SUBJECT_BYTES_MAX).collect();
        error.with_arguments(&detail.arguments)
    }
}

impl From<PublicError> for Status {
    fn from(error: PublicError) -> Self {
        build_status(error.kind.code(), error)
    }
}

fn build_status(code: Code, error: PublicError) -> Status {
    let standard = build_standard_details(&error);
    let mut detail = error.detail();
    // The status carries the message already. A second copy would waste space in the header.
    let message = std::mem::take(&mut detail.message);
    let mut metadata = MetadataMap::new();
    metadata.insert_bin(ERROR_METADATA, BinaryMetadataValue::from_bytes(&detail.encode_to_vec()));
    // A full quota has the same code as `busy`, which retry policies list. A negative delay makes them give up.
    if code == Code::ResourceExhausted && standard.retry_info().is_none() {
        metadata.insert("grpc-retry-pushback-ms", tonic::metadata::MetadataValue::from_static("-1"));
    }

    // Omit the standard `google.rpc` details from a large error. They repeat everything in Base64, and many clients
    // accept only 8 KiB of headers.
    let escaped: usize = message.bytes().map(|byte| if byte.is_ascii_alphanumeric() { 1 } else { 3 }).sum();
    if escaped + (message.len() + 2 * detail.encoded_len()) * 4 / 3 > 7 << 10 {
        return Status::with_metadata(code, message, metadata);
    }
    Status::with_error_details_and_metadata(code, message, standard, metadata)
}

/// Returns a `google.rpc.ErrorInfo`, and a `RetryInfo` if a retry can succeed.
fn build_standard_details(error: &PublicError) -> ErrorDetails {
    let own = [("error_kind", error.kind.name()), ("error_subject", &error.subject), ("request_id", &error.request_id)];
    let own = own.into_iter().filter(|(_, text)| !text.is_empty()).map(|(key, text)| (key.to_owned(), text.to_owned()));
    let metadata: HashMap<_, _> = error.arguments.clone().into_iter().chain(own).collect();

    let reason = if error.reason.is_empty() { error.kind.name() } else { &error.reason };
    let mut details = ErrorDetails::with_error_info(reason.to_ascii_uppercase(), "cinnabar", metadata);
    if error.kind.retryable() || error.retry_after.is_some() {
        details.set_retry_info(Some(error.retry_after.unwrap_or(Duration::from_millis(100))));
    }
    details
}

/// Adds the details to an error that tonic returned by itself, for example for an oversized or compressed request. The
/// code is kept.
pub fn add_error_details<B>(mut response: http::Response<B>) -> http::Response<B> {
    let headers = response.headers_mut();
    if headers.contains_key(Status::GRPC_STATUS)
        && !headers.contains_key(ERROR_METADATA)
        && let Some(status) = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)
    {
        let error = PublicError::from_status(&status);
        // Ignore the result. Encoding the status cannot fail, and the response is valid even without the added details.
        let _ = build_status(status.code(), error).add_header(headers);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_round_trips_through_status() {
        for kind in ErrorKind::all() {
            let error = PublicError::new(kind, format!("what went wrong: {kind:?}, in Zürich"))
                .with_request_id("0123456789abcdef0123456789abcdef")
                .with_subject("secrets[0].name")
                .with_reason("store_in_use")
                .with_argument("store", "Zürich")
                .with_retry_after(Duration::from_millis(250));

            let status = Status::from(error.clone());
            assert_eq!((status.code(), status.message()), (kind.code(), error.message.as_str()));
            assert_eq!(PublicError::from_status(&status), error);

            let plain = PublicError::new(kind, "short");
            assert_eq!(PublicError::from_status(&Status::from(plain.clone())), plain);
            assert_eq!(PublicError::from_detail(plain.clone().detail()), plain);
        }
    }

    #[test]
    fn error_round_trips_through_http_headers() {
        let error = PublicError::new(ErrorKind::NotSynced, "at 1.4, wanted 1.9").with_request_id("aa");
        let response = Status::from(error.clone()).into_http::<()>();
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(PublicError::from_status(&status), error);
    }

    #[test]
    fn status_without_details_maps_code_to_kind() {
        let error = PublicError::from_status(&Status::not_found("gone"));
        assert_eq!((error.kind, error.message.as_str(), error.request_id.as_str()), (ErrorKind::NotFound, "gone", ""));
        let error = PublicError::from_status(&Status::unavailable(""));
        assert!(!error.message.is_empty());
    }

    #[test]
    fn unreadable_error_details_fall_back_to_grpc_code() {
        let with = |bytes: &[u8]| {
            let mut status = Status::permission_denied("no");
            status.metadata_mut().insert_bin(ERROR_METADATA, BinaryMetadataValue::from_bytes(bytes));
            PublicError::from_status(&status)
        };
        for bytes in [&b"\xff\xff\xff"[..], b"\x08", b"", b"\x08\xe8\x07"] {
            let error = with(bytes);
            assert_eq!((error.kind, error.message.as_str()), (ErrorKind::Denied, "no"), "{bytes:?}");
        }

        let newer = v1::ErrorDetail { kind: 900, request_id: "id\r\nx: y".into(), ..Default::default() };
        assert_eq!(with(&newer.encode_to_vec()).request_id, "idx:y", "nothing that could break a log line");
    }

    #[test]
    fn oversized_argument_is_omitted() {
        let error =
            PublicError::new(ErrorKind::Internal, "").with_argument("long", "x".repeat(3000)).with_argument("short", 1);
        assert_eq!((error.argument("long"), error.argument("short")), (None, Some("1")));
    }

    #[test]
    fn long_message_is_truncated_at_character_boundary() {
        let error = PublicError::new(ErrorKind::Internal, "é".repeat(3000));
        assert_eq!(error.message.len(), MESSAGE_BYTES_MAX);
        assert_eq!(
            PublicError::new(ErrorKind::Internal, format!("x{}", "é".repeat(3000))).message.len(),
            MESSAGE_BYTES_MAX - 1
        );
    }

    #[test]
    fn errors_include_the_standard_grpc_details() {
        let status = Status::from(
            PublicError::new(ErrorKind::Busy, "wait").with_reason("too_fast").with_retry_after(Duration::from_secs(2)),
        );
        let info = status.get_details_error_info().unwrap();
        assert_eq!([&info.reason, &info.metadata["error_kind"]], ["TOO_FAST", "busy"]);
        assert_eq!(status.get_details_retry_info().unwrap().retry_delay, Some(Duration::from_secs(2)));

        for words in 0..400 {
            let error = PublicError::new(ErrorKind::Denied, "word ".repeat(words))
                .with_argument("names", "name,".repeat(words));
            let response = Status::from(error).into_http::<()>();
            assert!(
                response.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum::<usize>()
                    < 8192
            );
        }
    }

    #[test]
    fn only_permanent_exhaustion_stops_retry_policies() {
        for (kind, stops) in [(ErrorKind::QuotaExceeded, true), (ErrorKind::Busy, false)] {
            let status = Status::from(PublicError::new(kind, "no room"));
            assert_eq!(status.metadata().contains_key("grpc-retry-pushback-ms"), stops);
        }
    }
}
