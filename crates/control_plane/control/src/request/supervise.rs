//! What happens around every operation: limits, the deadline, a span, metrics and audit notes.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use seams::{Spawn, timeout};
use tracing::Instrument;
use wire::ErrorKind;

use crate::{
    audit,
    core::Core,
    error::{ApiError, shutting_down},
    request::{call::Call, limits::acquire_permit},
};

pub(crate) type Pending<R> = BoxFuture<'static, Result<R, ApiError>>;

/// An operation that has not started yet.
pub(crate) enum Work<R> {
    /// Runs in the caller's task, so that it is cancelled with the call.
    Attached { run: Pending<R>, notes_success: bool },
    /// A write, which gets a task of its own. An invalid one counts against the rate limit too.
    Detached(Result<Pending<R>, ApiError>),
}

pub(crate) fn supervise<R: Send + 'static>(
    core: Arc<Core>,
    name: &'static str,
    call: Call,
    work: Work<R>,
) -> Pending<R> {
    let span = tracing::error_span!("operation", operation = name, request = call.origin.request);
    let supervised = async move {
        let started = core.clock.monotonic();
        let result = match work {
            Work::Attached { run, notes_success } => {
                let limit = call.time_left(&core);
                let result = timeout(&*core.clock, limit, run).await.unwrap_or_else(|| Err(timed_out(limit)));
                if result.is_ok() && notes_success {
                    audit::note_read(&core, &call, name);
                }
                result
            }
            Work::Detached(run) => run_change(&core, name, &call, run).await,
        };

        let result = result.map_err(|error| blame_shutdown(&core, &call, error));
        record_outcome(&core, name, &call, started, result.as_ref().err());
        result.map_err(|error| report_error(&core, name, &call, error))
    };
    Box::pin(supervised.instrument(span))
}

/// Reports a request that a shutdown has cut short as `Unavailable`, which gRPC clients retry at another node.
fn blame_shutdown(core: &Core, call: &Call, error: ApiError) -> ApiError {
    // A node that has forwarded a write takes `Unavailable` to mean that nothing was changed.
    if !core.is_stopping.load(Ordering::Relaxed) || call.handed_over {
        return error;
    }

    if error.reason == wire::reason::NO_MAJORITY {
        shutting_down()
    } else if error.kind == ErrorKind::DeadlineExceeded {
        let message = "the node is shutting down, and a change may or may not have been applied: repeat the request at \
             another node, with the same request id";
        ApiError::new(ErrorKind::Unavailable, message)
    } else {
        error
    }
}

fn timed_out(limit: Duration) -> ApiError {
    ApiError::new(ErrorKind::DeadlineExceeded, format!("no response within {limit:.1?}"))
}

/// Enforces the rate and concurrency limits on writes, starts the write's task and waits for its result.
async fn run_change<R: Send + 'static>(
    core: &Core,
    name: &'static str,
    call: &Call,
    run: Result<Pending<R>, ApiError>,
) -> Result<R, ApiError> {
    call.count_change(core)?;
    let run = run?;

    // The task holds the permit until it finishes.
    let busy = "this node is busy with too many concurrent changes: try again in a moment";
    let permit = acquire_permit(&core.changes, busy, Duration::from_millis(50))?;
    call.lock_trace().change_permit = Some(permit);
    let trace = call.trace.clone();
    run_detached(core, name, run.inspect(move |_| trace.lock().change_permit = None).boxed()).await
}

/// Runs `work` in a tracked task and waits for its result. The work continues if the caller disconnects.
pub(crate) async fn run_detached<R: Send + 'static>(
    core: &Core,
    name: &'static str,
    work: BoxFuture<'static, Result<R, ApiError>>,
) -> Result<R, ApiError> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    core.tasks.spawn(name, Box::pin(async move { drop(sender.send(work.await)) }.in_current_span()));
    receiver.await.unwrap_or_else(|_| Err(shutting_down()))
}

/// Records a call's duration, outcome and token.
fn record_outcome(core: &Core, operation: &'static str, call: &Call, started: Duration, error: Option<&ApiError>) {
    let token = call.lock_trace().token;
    core.used_credentials.lock().extend(token.map(state::AccessItem::OperatorToken));

    let outcome = error.map_or("ok", |error| error.kind.name());
    metrics::counter!("cinnabar_control_calls_total", "operation" => operation, "outcome" => outcome).increment(1);
    metrics::histogram!("cinnabar_control_call_seconds", "operation" => operation)
        .record((core.clock.monotonic() - started).as_secs_f64());
}

/// Labels a call's error, and notes it in the audit log.
fn report_error(core: &Core, operation: &'static str, call: &Call, error: ApiError) -> ApiError {
    // Log denials of authenticated callers. Unauthenticated requests are only counted, because they would flood the log.
    if error.kind == ErrorKind::Denied {
        let token = call.lock_trace().token.map(tracing::field::display);
        tracing::info!(operation, request = call.origin.request, token, "permission denied");
    }

    let error = error.with_request_id(call.origin.request.clone());
    audit::note_rejection(core, call, operation, &error);
    error
}
