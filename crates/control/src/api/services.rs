//! Connects the gRPC services to their operations. This module contains no business logic, and need not be edited to
//! add a public RPC.

mod enrol;
mod feed;
mod reads;
mod runners;
mod scripts;
mod usage;

use std::sync::Arc;

use tonic::{Request, Response, Status, async_trait};
use wire::v1;

pub(crate) use self::feed::serve_in_frames;
use crate::{
    api::{
        call::{Call, Credential},
        operation::Operation,
    },
    cluster::doctor::expiry,
    core::Core,
    operations,
};

#[derive(Clone)]
pub(crate) struct Services(pub(crate) Arc<Core>);

/// Runs the operation of a gRPC request, and labels the response.
async fn run_grpc<M: Send, R: Send>(
    core: &Arc<Core>,
    operation: &'static Operation<M, R>,
    mut request: Request<M>,
) -> Result<Response<R>, Status> {
    // The admission layer has parsed the call, unless the service accepts unauthenticated clients.
    let call = request.extensions_mut().remove::<Call>();
    let call = call.unwrap_or_else(|| Call::from_grpc(core, request.metadata().as_ref(), request.extensions().get()));
    let label = call.origin.request.parse();
    let token = match call.credential {
        Credential::Token(hash) => core.consensus.local_state().operator_by_token(hash).ok().flatten(),
        _ => None,
    };

    let trace = call.trace.clone();
    let mut response = Response::new(operation.run(core, call, request.into_inner()).await?);

    for warning in trace.lock().warnings.iter().filter_map(|warning| warning.parse().ok()) {
        response.metadata_mut().append(wire::WARNING_METADATA, warning);
    }
    if let Ok(label) = label {
        response.metadata_mut().insert(wire::REQUEST_ID_METADATA, label);
    }
    if let Some(left) = token.and_then(|token| expiry::check_long_lived(token.created, token.expires, core.now())) {
        response.metadata_mut().insert(wire::TOKEN_EXPIRY_METADATA, types::to_millis(left).into());
    }
    // Send the CA bundle's version, so that a client with an outdated bundle can fetch the new one while the old one is
    // still valid.
    if let Ok(Some(trust)) = core.consensus.local_state().trust() {
        response.metadata_mut().insert(wire::TRUST_METADATA, trust.version.into());
    }

    Ok(response)
}

macro_rules! serve {
    ($($service:ident $module:ident $server:ident $_client:path {
        $($_doc:literal $_retry:ident $_method:ident =
            $_rpc:ident $function:ident $operation:ident($request:ident) -> $reply:ident;)*
    } streams {
        $($stream:ident = $_stream_rpc:ident $start:ident $stream_operation:ident($first:ident) -> $_part:ty;)*
    })*) => {$(
        #[async_trait]
        impl v1::$server::$service for Services {
            $(async fn $function(&self, request: Request<v1::$request>) -> Result<Response<v1::$reply>, Status> {
                run_grpc(&self.0, &operations::$module::$operation, request).await
            })*

            $(type $stream = operations::$module::Parts;

            async fn $start(&self, request: Request<v1::$first>) -> Result<Response<Self::$stream>, Status> {
                run_grpc(&self.0, &operations::$module::$stream_operation, request).await
            })*
        }
    )*};
}

wire::with_services!(serve);
