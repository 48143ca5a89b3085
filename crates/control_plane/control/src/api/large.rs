//! Admission control for large uploads. Only a caller who may deploy can send one, and only a few are in memory at a
//! time.

use std::{sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use http_body_util::Limited;
use seams::timeout;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;
use wire::{ErrorKind, REQUEST_BYTES_MAX, requirement::accept_call};

use crate::{
    core::Core,
    error::ApiError,
    operations::workers,
    request::{call::Call, caller::Caller},
};

/// The maximum number of large uploads in memory at the same time.
pub(crate) const UPLOADS_MAX: usize = 4;
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
const GRPC_UPLOAD: &str = "/cinnabar.v1.Workers/Upload";

/// How many bytes to reserve for a body, beyond those that it has `received`. The allocator wipes all that is reserved,
/// so the `announced` size counts only after a sixteenth of it has arrived.
pub(super) const fn count_bytes_to_reserve(received: usize, announced: usize) -> usize {
    if received < announced / 16 { 0 } else { announced.saturating_sub(received) }
}

/// Waits for a permit to read a large body. Hold the permit for as long as the body is in memory.
pub(crate) async fn acquire_upload_permit(core: &Core) -> Result<OwnedSemaphorePermit, ApiError> {
    let permit = timeout(&*core.clock, PERMIT_TIMEOUT, core.uploads.clone().acquire_owned()).await.and_then(Result::ok);
    let busy = "this node is busy with other uploads: try again in a moment";
    permit.ok_or_else(|| ApiError::new(ErrorKind::Busy, busy).with_retry_after(Duration::from_secs(1)))
}

fn may_deploy(core: &Core, call: &Call) -> bool {
    let call = Call { need: Some(workers::UPLOAD.declaration.need), ..call.clone() };
    Caller::identify(&core.consensus.local_state(), &call, core.now())
        .and_then(|caller| caller.require_somewhere())
        .is_ok()
}

/// Middleware for the Workers gRPC service, which accepts large uploads. The target account is unknown until the
/// message is read, so permission to deploy in any account is enough here. All other calls and callers get the default
/// size limit.
pub(crate) async fn limit_grpc(State(core): State<Arc<Core>>, request: Request, next: Next) -> Response {
    let is_allowed_upload = accept_call(request.uri().path()) == Ok(GRPC_UPLOAD)
        && request.extensions().get::<Call>().is_some_and(|call| may_deploy(&core, call));
    if !is_allowed_upload {
        return next.run(request.map(|body| Body::new(Limited::new(body, REQUEST_BYTES_MAX)))).await;
    }

    match acquire_upload_permit(&core).await {
        Ok(_permit) => next.run(request).await,
        Err(error) => Status::from(error).into_http(),
    }
}
