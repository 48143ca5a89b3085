//! Serves every RPC of the public API with one handler. It passes bytes to the RPC's operation, which decodes them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use axum::{Router, body::Body};
use bytes::Bytes;
use futures::{FutureExt, future::Either, stream::BoxStream};
use http_body_util::Full;
use tokio_stream::Once;
use tonic::{Extensions, Request, Response, Status, server::Grpc};
use wire::{PublicError, requirement, rpc::ByteCodec};

use super::{Labels, message, take_call};
use crate::{
    core::Core,
    operations::{
        apps,
        operation::{AnyOperation, EncodedReply},
        rpcs::RPCS,
    },
};

/// Lists the public services, such as `Stores`.
pub(crate) fn list_services() -> BTreeSet<&'static str> {
    RPCS.iter().filter_map(|(rpc, _)| Some(rpc.split_once('.')?.0)).collect()
}

/// Builds the route of a service whose requests may have up to `bytes_max` bytes.
pub(crate) fn build_service(core: &Arc<Core>, name: &str, bytes_max: usize) -> Router {
    let methods =
        RPCS.iter().filter_map(|(rpc, operation)| Some((rpc.strip_prefix(name)?.strip_prefix('.')?, *operation)));
    let route = |name: &str| {
        let prefix = format!("/cinnabar.v1.{name}/");
        Service { core: core.clone(), prefix, methods: methods.clone().collect(), bytes_max }.into_router()
    };

    // Kept for the upgrade from 0.4.0. A backup job cannot know which of the two releases will respond.
    if name == "Backups" { route(name).merge(route("Snapshots")) } else { route(name) }
}

/// Builds the route of the lists that only the dashboard may ask for.
pub(crate) fn build_page_service(core: &Arc<Core>, bytes_max: usize) -> Router {
    let methods: [(_, &dyn AnyOperation); 2] = [("ListProjects", &apps::LIST_PROJECTS), ("FindApps", &apps::FIND)];
    let prefix = "/cinnabar.internal.v1.Pages/".to_owned();
    Service { core: core.clone(), prefix, methods: methods.into(), bytes_max }.into_router()
}

struct Service {
    core: Arc<Core>,
    /// The part of a path that precedes the method.
    prefix: String,
    methods: BTreeMap<&'static str, &'static dyn AnyOperation>,
    bytes_max: usize,
}

impl Service {
    fn into_router(self) -> Router {
        let path = format!("{}{{*method}}", self.prefix);
        let service = Arc::new(self);
        Router::new().route_service(&path, tower::service_fn(move |request| service.clone().serve(request).map(Ok)))
    }

    fn find_operation(&self, path: &str) -> Result<&'static dyn AnyOperation, PublicError> {
        let method = requirement::accept_call(path.strip_prefix(&self.prefix).unwrap_or_default())?;
        self.methods.get(method).copied().ok_or_else(requirement::reject_unknown_call)
    }

    async fn serve(self: Arc<Self>, request: http::Request<Body>) -> http::Response<tonic::body::Body> {
        let operation = match self.find_operation(request.uri().path()) {
            Ok(operation) => operation,
            Err(error) => return Status::from(error).into_http(),
        };

        let (head, body) = request.into_parts();
        let request = match message::receive_first(body, self.bytes_max).await {
            Ok(message) => http::Request::from_parts(head, Full::new(message)),
            Err(status) => return status.into_http(),
        };

        // On the wire, a unary reply is a stream of one message.
        let run = tower::service_fn(|request| run_operation(&self.core, operation, request));
        Grpc::new(ByteCodec).max_decoding_message_size(self.bytes_max).server_streaming(run, request).await
    }
}

type Replies = Either<Once<Result<Bytes, Status>>, BoxStream<'static, Result<Bytes, Status>>>;

async fn run_operation(
    core: &Arc<Core>,
    operation: &dyn AnyOperation,
    request: Request<Bytes>,
) -> Result<Response<Replies>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    let call = take_call(core, &metadata, extensions);
    let labels = Labels::prepare(core, &call);
    let trace = call.trace.clone();

    // gRPC prescribes `INTERNAL` for a request that does not decode.
    let running = operation.run_encoded(core, call, message).map_err(|error| Status::internal(error.to_string()))?;
    let replies = match running.await? {
        EncodedReply::Unary(reply) => {
            let warnings = std::mem::take(&mut trace.lock().warnings);
            Either::Left(tokio_stream::once(Ok(append_warnings(reply, warnings))))
        }
        EncodedReply::Stream(parts) => Either::Right(parts),
    };
    Ok(Response::from_parts(labels.into_metadata(core), replies, Extensions::new()))
}

/// Every reply has its warnings under the same field number, and protobuf merges concatenated messages.
fn append_warnings(reply: Bytes, warnings: Vec<wire::v1::Warning>) -> Bytes {
    if warnings.is_empty() {
        return reply;
    }
    [&reply[..], &wire::v1::Warnings::encode_list(warnings)].concat().into()
}
