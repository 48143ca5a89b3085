//! Serves the two RPCs that a writer needs as JSON, for curl and the client libraries.
//!
//! The messages have protobuf's standard JSON form, and are converted by their descriptors. So a new field needs no code
//! here. Only a value differs from that form: `value` is text, and `base64` takes its place for other bytes.

use std::sync::{Arc, LazyLock};

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    http::{HeaderValue, header},
    response::{IntoResponse, Response},
    routing::post,
};
use base64::prelude::{BASE64_STANDARD, Engine};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, SerializeOptions};
use runtime::listen::Peer;
use serde_json::Value;
use wire::{ErrorKind, REQUEST_BYTES_MAX, parse::FieldError, rpc::Rpc, v1};
use zeroize::Zeroizing;

use super::{
    admission::{self, Access, guard_routes},
    rest::body,
};
use crate::{
    core::Core,
    error::{ApiError, broken},
    operations::{operation::EncodedReply, rpcs::find_operation},
    request::call::Call,
};

/// The largest gRPC request fits, with its values in Base64.
const BODY_BYTES_MAX: usize = REQUEST_BYTES_MAX / 3 * 4;
/// An entry takes two bytes in a body, and a hundred in memory. The largest write has far fewer.
const ENTRIES_MAX: usize = 100_000;

#[derive(Clone, Copy)]
struct JsonRpc {
    path: &'static str,
    operation: &'static str,
}

impl JsonRpc {
    const fn of<M: Rpc>() -> Self {
        Self { path: M::PATH, operation: M::OPERATION }
    }

    /// The descriptors are indexed at the first call, because that takes longer than the rest of a small node's start.
    fn describe(self) -> Option<MethodDescriptor> {
        static POOL: LazyLock<Option<DescriptorPool>> = LazyLock::new(|| {
            let mut api = wire::describe_public_api().ok()?;
            api.file.iter_mut().for_each(|file| file.source_code_info = None);
            DescriptorPool::from_file_descriptor_set(api).ok()
        });
        let (service, method) = self.path.strip_prefix('/')?.split_once('/')?;
        POOL.as_ref()?.get_service_by_name(service)?.methods().find(|found| found.name() == method)
    }
}

pub(super) fn router(core: &Arc<Core>) -> Router {
    let route = |rpc: JsonRpc| {
        post(move |State(core), request| respond(core, rpc, request)).fallback(async || {
            let mut response = encode_error(ApiError::new(ErrorKind::Unsupported, "send this request with POST"));
            *response.status_mut() = http::StatusCode::METHOD_NOT_ALLOWED;
            response
        })
    };
    let routes = Router::new()
        .route("/v1/write", route(JsonRpc::of::<v1::WriteSecretsRequest>()))
        .route("/v1/wait", route(JsonRpc::of::<v1::WaitLiveRequest>()));
    guard_routes(core, Access::Rest, routes.with_state(core.clone()))
}

async fn respond(core: Arc<Core>, rpc: JsonRpc, request: Request) -> Response {
    let call = Call::from_grpc(&core, request.headers(), request.extensions().get());
    let label = call.origin.request.clone();
    let mut response = match run(&core, rpc, call, request).await {
        Ok(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
        Err(error) => encode_error(error.with_request_id(label)),
    };
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn encode_error(error: ApiError) -> Response {
    let error = error.into_public();
    lookup_server::encode_error(&error, error.kind.advice()).map(Body::new)
}

async fn run(core: &Arc<Core>, rpc: JsonRpc, call: Call, request: Request) -> Result<Vec<u8>, ApiError> {
    let (head, unread) = request.into_parts();
    if let Err(error) = admission::check_caller(core, &call, &head.extensions) {
        body::discard(core, unread).await;
        return Err(error);
    }
    if let Some(peer) = head.extensions.get::<Peer>() {
        peer.keep_slot_of(head.headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes));
    }

    let method = rpc.describe().ok_or_else(|| broken("an RPC has no descriptor"))?;
    let operation = find_operation(rpc.operation).ok_or_else(|| broken("an RPC has no operation"))?;
    let json = body::read(core, unread, BODY_BYTES_MAX).await?;
    // An option that is not read must not look as if it were, least of all `dry_run`.
    if head.uri.query().is_some_and(|query| !query.is_empty()) {
        return Err(FieldError::new("query", "is not supported: put all fields into the body").into());
    }
    let message = bytes::Bytes::from_owner(Zeroizing::new(parse_request(&method, &json)?.encode_to_vec()));
    drop(json);

    let trace = call.trace.clone();
    let running = operation.run_encoded(core, call, message).map_err(|_| broken("a converted request is invalid"))?;
    let EncodedReply::Unary(reply) = running.await? else { return Err(broken("a JSON call returned a stream")) };
    let warnings = v1::Warnings::encode_list(std::mem::take(&mut trace.lock().warnings));
    encode_reply(&method, &[&reply[..], &warnings].concat()).ok_or_else(|| broken("a reply has no JSON form"))
}

/// Parses the body of `/v1/write` for the fuzzer.
pub(super) fn parse_write(json: &[u8]) -> Result<v1::WriteSecretsRequest, ApiError> {
    let method =
        JsonRpc::of::<v1::WriteSecretsRequest>().describe().ok_or_else(|| broken("an RPC has no descriptor"))?;
    parse_request(&method, json)?.transcode_to().map_err(|_| broken("a converted request is invalid"))
}

fn parse_request(method: &MethodDescriptor, json: &[u8]) -> Result<DynamicMessage, ApiError> {
    // Editors on Windows begin a file with a byte order mark.
    let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
    if count_entries(json) > ENTRIES_MAX {
        return Err(body::malformed(format_args!("it has more than {ENTRIES_MAX} entries")));
    }

    let mut request: Value = body::json(json)?;
    let puts = request.get_mut("put").and_then(Value::as_array_mut).into_iter().flatten();
    for (index, put) in puts.filter_map(Value::as_object_mut).enumerate() {
        let value = match (put.remove("value"), put.remove("base64")) {
            (None, None) => continue,
            (Some(Value::String(text)), None) => BASE64_STANDARD.encode(text),
            (None, Some(Value::String(encoded))) if BASE64_STANDARD.decode(&encoded).is_ok() => encoded,
            _ => {
                let problem = "needs either a string in `value`, or padded Base64 in `base64`";
                return Err(FieldError::new(format!("put[{index}]"), problem).into());
            }
        };
        put.insert("value".to_owned(), value.into());
    }

    // The parser's message may quote a value, and an unknown field may be a misplaced one. The path has only known fields.
    let mut track = serde_path_to_error::Track::new();
    DynamicMessage::deserialize(method.input(), serde_path_to_error::Deserializer::new(request, &mut track)).map_err(
        |error| {
            let path = track.path().to_string();
            let place = if path == "." { "it".to_owned() } else { format!("`{path}`") };
            let is_unknown = error.to_string().starts_with("unrecognized field");
            let problem =
                if is_unknown { "has an unknown field: check the spelling of each name" } else { "has the wrong type" };
            body::malformed(format_args!("{place} {problem}"))
        },
    )
}

/// Counts the commas and opening brackets outside of strings.
fn count_entries(json: &[u8]) -> usize {
    let mut bytes = json.iter();
    let mut is_in_string = false;
    let mut count = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            b',' | b'[' | b'{' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}

fn encode_reply(method: &MethodDescriptor, reply: &[u8]) -> Option<Vec<u8>> {
    let options = SerializeOptions::new().use_proto_field_name(true).skip_default_fields(false);
    let mut json = Vec::new();
    let reply = DynamicMessage::decode(method.output(), reply).ok()?;
    reply.serialize_with_options(&mut serde_json::Serializer::new(&mut json), &options).ok()?;
    json.push(b'\n');
    Some(json)
}
