//! Connects the gRPC services to their operations. This module contains no business logic, and need not be edited to
//! add a public RPC.

mod enrol;
mod feed;
pub(super) mod history;
mod message;
pub(crate) mod peers;
pub(super) mod public;
mod reads;
mod runners;
mod scripts;
mod usage;

use std::sync::Arc;

use state::record::OperatorTokenRecord;
use tonic::{
    Extensions, Request, Response, Status,
    metadata::{AsciiMetadataValue, MetadataMap},
};

pub(crate) use self::feed::serve_in_frames;
use crate::{
    cluster::doctor::expiry,
    core::Core,
    operations::operation::Operation,
    request::call::{Call, Credential},
};

#[derive(Clone)]
pub(crate) struct Services(pub(crate) Arc<Core>);

/// Runs the operation of a gRPC request, and labels the response.
async fn run_grpc<M: Send, R: Send>(
    core: &Arc<Core>,
    operation: &'static Operation<M, R>,
    request: Request<M>,
) -> Result<Response<R>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    let call = take_call(core, &metadata, extensions);
    let labels = Labels::prepare(core, &call);

    let reply = operation.run(core, call, message).await?;
    Ok(Response::from_parts(labels.into_metadata(core), reply, Extensions::new()))
}

/// The admission layer has parsed the call, unless the service accepts unauthenticated clients.
fn take_call(core: &Core, metadata: &MetadataMap, mut extensions: Extensions) -> Call {
    extensions.remove::<Call>().unwrap_or_else(|| Call::from_grpc(core, metadata.as_ref(), extensions.get()))
}

/// What a response's metadata needs from its call, which the operation consumes.
struct Labels {
    request_id: Option<AsciiMetadataValue>,
    token: Option<OperatorTokenRecord>,
}

impl Labels {
    fn prepare(core: &Core, call: &Call) -> Self {
        let token = match call.credential {
            Credential::Token(hash) => core.consensus.local_state().operator_by_token(hash).ok().flatten(),
            _ => None,
        };
        Self { request_id: call.origin.request.parse().ok(), token }
    }

    fn into_metadata(self, core: &Core) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        if let Some(request_id) = self.request_id {
            metadata.insert(wire::REQUEST_ID_METADATA, request_id);
        }
        if self.token.is_some()
            && let Some(members) = core.label_members()
        {
            metadata.insert(wire::MEMBERS_METADATA, members);
        }
        if let Some(left) =
            self.token.and_then(|token| expiry::check_long_lived(token.created, token.expires, core.now()))
        {
            metadata.insert(wire::TOKEN_EXPIRY_METADATA, types::to_millis(left).into());
        }
        // Send the CA bundle's version, so that a client with an outdated bundle can fetch the new one while the old one is
        // still valid.
        if let Ok(Some(trust)) = core.consensus.local_state().trust() {
            metadata.insert(wire::TRUST_METADATA, trust.version.into());
        }
        metadata
    }
}
