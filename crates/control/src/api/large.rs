//! Admits the large bodies of uploads. Only a caller who may deploy can send one, and only a few are in memory at a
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
use wire::{ErrorKind, PublicError, REQUEST_BYTES_MAX};

use crate::{
    api::{call::Call, caller::Caller},
    core::Core,
    operations::workers,
};

/// So many large uploads may be in memory at once.
pub(crate) const UPLOADS_MAX: usize = 4;
/// An upload waits this long for its turn.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);
const GRPC_UPLOAD: &str = "/cinnabar.v1.Workers/Upload";

/// Waits until a large body may be read. Keep the permit as long as the body.
pub(crate) async fn wait_for_turn(core: &Core) -> Result<OwnedSemaphorePermit, PublicError> {
    let turn = timeout(&*core.clock, TURN_TIMEOUT, core.uploads.clone().acquire_owned()).await.and_then(Result::ok);
    let busy = "this node is busy with other uploads: try again in a moment";
    turn.ok_or_else(|| PublicError::new(ErrorKind::Busy, busy).with_retry_after(Duration::from_secs(1)))
}

/// Stands in front of the gRPC service for workers, which takes large messages. The account is inside the message, so a
/// right to deploy anywhere is enough here. All other calls and callers get the usual limit.
pub(crate) async fn limit_grpc(State(core): State<Arc<Core>>, request: Request, next: Next) -> Response {
    let may_deploy = |call: &Call| {
        let call = Call { need: Some(workers::UPLOAD.declaration.need), ..call.clone() };
        Caller::identify(&core.consensus.local_state(), &call, core.now())
            .and_then(|caller| caller.require_somewhere())
            .is_ok()
    };
    if request.uri().path() != GRPC_UPLOAD || !request.extensions().get().is_some_and(may_deploy) {
        return next.run(request.map(|body| Body::new(Limited::new(body, REQUEST_BYTES_MAX)))).await;
    }
    match wait_for_turn(&core).await {
        Ok(_turn) => next.run(request).await,
        Err(error) => Status::from(error).into_http(),
    }
}
