//! Runs the operation that a call asks for. The call is counted, its time is limited, its answer is labelled, and the audit log may get a
//! note. The list below says which messages ask for a change, which of them carry a value, and which need the cluster's keys.

use std::{future::Future, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use prost::Message;
use seams::{Spawn, timeout};
use types::RequestId;
use wire::{ErrorKind, PublicError, parse};
use zeroize::Zeroizing;

use crate::{
    api::{
        call::{Call, IdempotentRequest},
        limits::take_place,
        permissions::need_of_any,
    },
    audit,
    cluster::hand_over::hand_over,
    core::Core,
    keys,
};

/// A message that asks for a change. It may carry an id, by which a retry is recognised.
pub(crate) trait Change: Message {
    /// Returns whether the message carries a secret's value.
    fn holds_value(&self) -> bool;

    /// Returns whether a node that lacks the cluster's keys hands the message to one that has them.
    fn takes_keys(&self) -> bool;

    fn request_id(&mut self) -> &mut String;
}

macro_rules! changes {
    ($holds_value:literal $takes_keys:literal: $($message:ident)*) => {
        $(impl Change for wire::v1::$message {
            fn holds_value(&self) -> bool {
                $holds_value
            }

            fn takes_keys(&self) -> bool {
                $takes_keys
            }

            fn request_id(&mut self) -> &mut String {
                &mut self.request_id
            }
        })*
    };
}

changes! { true true: CreateSecretsRequest SetValueRequest SetValuesRequest }
changes! { false true: DuplicateSecretRequest }
changes! { false false:
    CreateAccountRequest SetQuotaRequest CreateStoreRequest EditStoreRequest DeleteStoreRequest EditSecretRequest RaiseLevelRequest
    DeleteSecretsRequest MovePointerRequest CreateConsumerRequest DeleteConsumerRequest CreateConsumerTokenRequest
    RollConsumerTokenRequest RevokeConsumerTokenRequest BindRequest UnbindRequest CreateJoinTokenRequest RevokeJoinTokenRequest
    RevokeNodeRequest CreateTokenRequest RevokeTokenRequest RotateAuthorityRequest FinishAuthorityRequest
    UndeleteStoreRequest UndeleteSecretRequest DestroySecretRequest RollTokenRequest CreateMemberRequest GrantRoleRequest RevokeRoleRequest DeleteMemberRequest
    DeployWorkerRequest EditWorkerRequest DeleteWorkerRequest EditWorkerLimitsRequest
}

impl Change for wire::v1::UploadWorkerRequest {
    fn holds_value(&self) -> bool {
        let mut bindings = self.script.iter().flat_map(|script| &script.bindings);
        bindings.any(|binding| matches!(binding.target, Some(wire::v1::worker_binding::Target::OwnValue(_))))
    }

    fn takes_keys(&self) -> bool {
        // A larger upload cannot be handed over. Its sender is told to use another node.
        self.holds_value() && self.encoded_len() <= wire::REQUEST_BYTES_MAX
    }

    fn request_id(&mut self) -> &mut String {
        &mut self.request_id
    }
}

/// Runs a read, whatever protocol it came by. It ends when the caller hangs up, or when its time is over.
pub(crate) async fn run_read<M, R, F>(
    core: &Arc<Core>,
    operation: &'static str,
    mut call: Call,
    message: M,
    run: impl FnOnce(Arc<Core>, Call, M) -> F,
) -> Result<R, PublicError>
where
    F: Future<Output = Result<R, PublicError>> + Send,
{
    call.need = need_of_any(operation);
    let (started, limit) = (core.clock.monotonic(), call.time_left(core));
    let work: BoxFuture<'_, Result<R, PublicError>> = Box::pin(run(core.clone(), call.clone(), message));
    let late = || Err(PublicError::new(ErrorKind::DeadlineExceeded, format!("no answer within {limit:.1?}")));
    let result = timeout(&*core.clock, limit, work).await.unwrap_or_else(late);
    let result = record_outcome(core, operation, &call, started, result);
    audit::note_read(core, &call, operation, &result);
    result
}

/// Runs a change, whatever protocol it came by. It runs in a task of its own, so a client that hangs up cannot stop it between proposal and
/// reply.
pub(crate) async fn run_change<M, R, F>(
    core: &Arc<Core>,
    operation: &'static str,
    mut call: Call,
    mut message: M,
    run: impl FnOnce(Arc<Core>, Call, M) -> F,
) -> Result<R, PublicError>
where
    M: Change + 'static,
    R: Message + Default + 'static,
    F: Future<Output = Result<R, PublicError>> + Send + 'static,
{
    call.need = need_of_any(operation);
    let (started, received) = (core.clock.monotonic(), call.clone());
    let result = async {
        call.count_change(core)?;
        let id = std::mem::take(message.request_id());
        call.sent = parse::request_id(&id)?.map(|id| encode_request(id, operation, &message));
        let busy = "this node is busy with too many changes at once: try again in a moment";
        let place = take_place(&core.changes, busy, Duration::from_millis(50))?;
        // A call that was handed over is not handed on, so that it cannot go in circles.
        let work: BoxFuture<'static, Result<R, PublicError>> =
            if message.takes_keys() && !call.handed_over && keys::lacks_active_epoch(core) {
                // Send the id along, so that the other node recognises a retry as this one would.
                *message.request_id() = id;
                Box::pin(hand_over(core.clone(), call, operation, message))
            } else {
                Box::pin(run(core.clone(), call, message))
            };
        run_detached(core, operation, work.inspect(|_| drop(place)).boxed()).await
    }
    .await;
    record_outcome(core, operation, &received, started, result).inspect_err(|error| audit::note_refusal(core, &received, operation, error))
}

fn encode_request<M: Change>(id: RequestId, operation: &str, message: &M) -> IdempotentRequest {
    let mut content = Zeroizing::new(Vec::with_capacity(operation.len() + 1 + message.encoded_len()));
    content.extend_from_slice(operation.as_bytes());
    content.push(0);
    // The buffer has room for the message. So this cannot fail, and no copy of a value is left behind.
    let _ = message.encode(&mut *content);
    IdempotentRequest { id, content, holds_value: message.holds_value() }
}

/// Runs `work` in a tracked task and waits for its result. The work goes on if the caller hangs up.
pub(crate) async fn run_detached<R: Send + 'static>(
    core: &Core,
    name: &'static str,
    work: BoxFuture<'static, Result<R, PublicError>>,
) -> Result<R, PublicError> {
    let (send, answer) = tokio::sync::oneshot::channel();
    core.tasks.spawn(name, Box::pin(async move { drop(send.send(work.await)) }));
    answer.await.unwrap_or_else(|_| Err(PublicError::new(ErrorKind::Unavailable, "the node is shutting down: try another")))
}

/// Records the duration and the outcome of a call, and labels its error.
fn record_outcome<R>(
    core: &Core,
    operation: &'static str,
    call: &Call,
    started: Duration,
    result: Result<R, PublicError>,
) -> Result<R, PublicError> {
    let outcome = result.as_ref().map_or_else(|error| error.kind.name(), |_| "ok");
    metrics::counter!("cinnabar_control_calls_total", "operation" => operation, "outcome" => outcome).increment(1);
    metrics::histogram!("cinnabar_control_call_seconds", "operation" => operation).record((core.clock.monotonic() - started).as_secs_f64());
    result.map_err(|error| {
        // Log what a known caller was refused. Refusals of strangers are only counted, because they would fill the log.
        if error.kind == ErrorKind::Denied {
            tracing::info!(operation, request = call.origin.request, "refused: not granted");
        }
        error.with_request_id(call.origin.request.clone())
    })
}
