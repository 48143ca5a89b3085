//! An [`Operation`] is one action that a caller can request. It is declared once, next to its function:
//!
//! ```text
//! pub(crate) static SHOW: Operation<v1::ShowStoreRequest, v1::Store> =
//!     Operation::read("stores.show", Need::Of(Right::ReadMetadata), &show);
//! ```
//!
//! Every front end calls `stores::SHOW.run(&core, call, message)`. The function itself is private, so a front end
//! cannot pair it with another permission, or skip its limits, metrics and audit notes.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use prost::Message;
use seams::{Spawn, timeout};
use types::RequestId;
use wire::{Change, ErrorKind, parse};
use zeroize::Zeroizing;

pub(crate) use crate::api::need::Need;
use crate::{
    api::{
        call::{Call, IdempotentRequest},
        limits::acquire_permit,
    },
    audit,
    cluster::hand_over::hand_over,
    core::Core,
    error::ApiError,
    keys,
};

pub(crate) type Pending<R> = BoxFuture<'static, Result<R, ApiError>>;

/// Implemented by every `async fn(Arc<Core>, Call, M) -> Result<R, ApiError>`.
pub(crate) trait Function<M, R>: Sync {
    fn start(&self, core: Arc<Core>, call: Call, message: M) -> Pending<R>;
}

impl<M, R, F, Work> Function<M, R> for F
where
    F: Fn(Arc<Core>, Call, M) -> Work + Sync,
    Work: Future<Output = Result<R, ApiError>> + Send + 'static,
{
    fn start(&self, core: Arc<Core>, call: Call, message: M) -> Pending<R> {
        Box::pin(self(core, call, message))
    }
}

/// The part of an operation that does not depend on its messages.
#[derive(Clone, Copy, Debug)]
pub struct Declaration {
    /// Metrics and the audit log use this name, such as `stores.list_deleted`.
    pub name: &'static str,
    pub need: Need,
    /// False for a read-only operation.
    pub changes: bool,
}

/// How a write operation depends on the cluster's keys.
#[derive(Clone, Copy, Default)]
pub(crate) struct KeyUse {
    /// The message contains a secret's value, so the fingerprint that is stored to recognise retries must be a keyed
    /// hash.
    pub(crate) holds_value: bool,
    /// A node that lacks the keys forwards the message to one that has them.
    pub(crate) needs_keys: bool,
}

impl KeyUse {
    pub(crate) const SEALS_VALUE: Self = Self { holds_value: true, needs_keys: true };
    pub(crate) const COPIES_VALUE: Self = Self { holds_value: false, needs_keys: true };
}

/// An API operation that takes a message `M` and replies with `R`.
pub(crate) struct Operation<M: 'static, R: 'static> {
    pub(crate) declaration: Declaration,
    function: &'static dyn Function<M, R>,
    /// Either [`run_attached`] or [`run_change`].
    runner: Runner<M, R, M, R>,
    /// Runs the operation from an encoded message. Set only if another control node may forward the operation.
    encoded_runner: Option<Runner<M, R, Bytes, Bytes>>,
    key_use: fn(&M) -> KeyUse,
    map_field: MapField<M>,
    notes_success: bool,
}

type MapField<M> = fn(&mut M) -> Option<&mut HashMap<String, String>>;

type Runner<M, R, In, Out> = fn(&'static Operation<M, R>, Arc<Core>, Call, In) -> Pending<Out>;

impl<M: Send, R: Send> Operation<M, R> {
    /// Declares a read-only operation. It is cancelled when the caller disconnects or the deadline passes.
    pub(crate) const fn read(name: &'static str, need: Need, function: &'static dyn Function<M, R>) -> Self {
        Self {
            declaration: Declaration { name, need, changes: false },
            function,
            runner: |operation, core, call, message| Box::pin(run_attached(operation, core, call, message)),
            encoded_runner: None,
            key_use: |_| KeyUse::default(),
            map_field: |_| None,
            notes_success: true,
        }
    }

    /// Declares an idempotent write operation, which needs no request id. It can be cancelled like a read, so its
    /// function must use [`run_detached`] for any work that must not stop halfway.
    pub(crate) const fn repeatable_change(
        name: &'static str,
        need: Need,
        function: &'static dyn Function<M, R>,
    ) -> Self {
        Self { declaration: Declaration { name, need, changes: true }, ..Self::read(name, need, function) }
    }

    /// Declares a read operation with the same name and permission as `self`, but different message types. For example,
    /// REST needs variants of list operations that use page numbers.
    pub(crate) const fn variant<N: Send, S: Send>(&self, function: &'static dyn Function<N, S>) -> Operation<N, S> {
        assert!(!self.declaration.changes, "only a read has variants");
        Operation {
            notes_success: self.notes_success,
            ..Operation::read(self.declaration.name, self.declaration.need, function)
        }
    }

    /// Keeps successful reads out of the audit log. Use it for calls that programs poll, and that reveal nothing about
    /// an account's content.
    pub(crate) const fn polled(self) -> Self {
        Self { notes_success: false, ..self }
    }

    pub(crate) const fn name(&self) -> &'static str {
        self.declaration.name
    }

    /// Runs the operation for any front end. Records metrics, enforces the deadline, labels errors and writes audit
    /// notes.
    pub(crate) fn run(&'static self, core: &Arc<Core>, mut call: Call, message: M) -> Pending<R> {
        call.need = Some(self.declaration.need);
        (self.runner)(self, core.clone(), call, message)
    }
}

impl<M: Message + Default, R: Message + Default> Operation<M, R> {
    /// Declares a write operation. It runs in a task of its own, so a client that hangs up cannot stop it between
    /// proposal and reply. A retry is recognised by its request id.
    pub(crate) const fn change(name: &'static str, need: Need, function: &'static dyn Function<M, R>) -> Self
    where
        M: Change,
    {
        let runner: Runner<M, R, M, R> =
            |operation, core, call, message| Box::pin(run_change(operation, core, call, message));
        Self { runner, ..Self::repeatable_change(name, need, function) }
    }

    /// Declares which requests to this write operation need the cluster's keys.
    pub(crate) const fn with_keys(self, key_use: fn(&M) -> KeyUse) -> Self {
        Self { key_use, ..self.open_to_hand_over() }
    }

    /// Names the message's `map` field. Its entries are encoded in random order, so they must be sorted to recognise a
    /// retry.
    pub(crate) const fn with_map(self, map_field: MapField<M>) -> Self {
        Self { map_field, ..self }
    }

    /// Allows another control node to forward this operation on behalf of its caller.
    pub(crate) const fn open_to_hand_over(self) -> Self {
        let runner: Runner<M, R, Bytes, Bytes> = |operation, core, call, message| match M::decode(message) {
            Ok(message) => operation.run(&core, call, message).map(|reply| Ok(reply?.encode_to_vec().into())).boxed(),
            Err(_) => std::future::ready(Err(unknown_hand_over())).boxed(),
        };
        Self { encoded_runner: Some(runner), ..self }
    }
}

/// An [`Operation`] with its message types erased.
pub(crate) trait AnyOperation: Sync {
    fn declaration(&self) -> Declaration;

    /// Runs an encoded message and encodes the reply. Returns `None` if the operation cannot be forwarded.
    fn run_handed_over(&'static self, core: &Arc<Core>, call: Call, message: Bytes) -> Option<Pending<Bytes>>;
}

impl<M, R> AnyOperation for Operation<M, R> {
    fn declaration(&self) -> Declaration {
        self.declaration
    }

    fn run_handed_over(&'static self, core: &Arc<Core>, call: Call, message: Bytes) -> Option<Pending<Bytes>> {
        self.encoded_runner.map(|runner| runner(self, core.clone(), call, message))
    }
}

pub(crate) fn unknown_hand_over() -> ApiError {
    ApiError::new(
        ErrorKind::InvalidArgument,
        "this node cannot decode a request forwarded by another control node: run the same Cinnabar version on both",
    )
}

/// Runs an operation in the caller's task, so that it is cancelled with the call.
async fn run_attached<M, R>(
    operation: &'static Operation<M, R>,
    core: Arc<Core>,
    call: Call,
    message: M,
) -> Result<R, ApiError> {
    let name = operation.declaration.name;
    let started = core.clock.monotonic();

    let limit = call.time_left(&core);
    let work = operation.function.start(core.clone(), call.clone(), message);
    let timed_out = || Err(ApiError::new(ErrorKind::DeadlineExceeded, format!("no response within {limit:.1?}")));
    let result = timeout(&*core.clock, limit, work).await.unwrap_or_else(timed_out);

    record_outcome(&core, name, &call, started, result.as_ref().err());
    if result.is_ok() && operation.notes_success {
        audit::note_read(&core, &call, name);
    }
    result.map_err(|error| report_error(&core, name, &call, error))
}

/// Runs a write operation in its own task, on this node or on one that has the keys.
async fn run_change<M: Change, R: Message + Default>(
    operation: &'static Operation<M, R>,
    core: Arc<Core>,
    call: Call,
    message: M,
) -> Result<R, ApiError> {
    let name = operation.declaration.name;
    let started = core.clock.monotonic();
    let received = call.clone();

    let result = dispatch_change(operation, &core, call, message).await;

    record_outcome(&core, name, &received, started, result.as_ref().err());
    result.map_err(|error| report_error(&core, name, &received, error))
}

/// Enforces the rate and concurrency limits on writes, starts the write's task and waits for its result.
async fn dispatch_change<M: Change, R: Message + Default>(
    operation: &'static Operation<M, R>,
    core: &Arc<Core>,
    mut call: Call,
    mut message: M,
) -> Result<R, ApiError> {
    let name = operation.declaration.name;
    call.count_change(core)?;

    // Record the request id and content, so that a retry can be recognised.
    let id_in_message = parse::request_id(&std::mem::take(message.request_id()))?;
    let id = call.request_id.take().or(id_in_message);
    let key_use = (operation.key_use)(&message);
    call.sent = id.map(|id| encode_request(id, name, &mut message, operation.map_field, key_use));

    // Such a write may be forwarded, which would lose the precondition.
    if key_use.needs_keys && call.read_expected_effects()?.is_some() {
        return Err(parse::FieldError::new(wire::EXPECT_EFFECTS_METADATA, "does not apply to this call").into());
    }

    // Bound the number of concurrent writes. The task holds the permit until it finishes.
    let busy = "this node is busy with too many concurrent changes: try again in a moment";
    let permit = acquire_permit(&core.changes, busy, Duration::from_millis(50))?;

    // Forward the write if this node lacks the keys. A call is forwarded at most once, so it cannot loop.
    let work = if key_use.needs_keys && !call.handed_over && keys::lacks_active_epoch(core) {
        // Include the request id, so that the receiving node can recognise a retry.
        *message.request_id() = id.map(|id| id.to_string()).unwrap_or_default();
        hand_over(core.clone(), call, name, message).boxed()
    } else {
        operation.function.start(core.clone(), call, message)
    };

    run_detached(core, name, work.inspect(|_| drop(permit)).boxed()).await
}

/// Encodes a request deterministically, so that its retries have the same fingerprint.
fn encode_request<M: Message>(
    id: RequestId,
    operation: &str,
    message: &mut M,
    map_field: MapField<M>,
    key_use: KeyUse,
) -> IdempotentRequest {
    // Take the map out of the message to sort it. A map with one entry stays in the message, so that the fingerprint
    // matches the one that older nodes compute.
    let map = map_field(message).filter(|map| map.len() > 1).map(std::mem::take);
    let sorted = map.as_ref().map(|map| serde_json::json!(BTreeMap::from_iter(map)).to_string()).unwrap_or_default();

    let mut content = Zeroizing::new(Vec::with_capacity(operation.len() + sorted.len() + 1 + message.encoded_len()));
    content.extend_from_slice(operation.as_bytes());
    content.extend_from_slice(sorted.as_bytes());
    content.push(0);
    // The buffer is preallocated, so encoding cannot fail, and no reallocation leaves a copy of a secret in memory.
    let _ = message.encode(&mut *content);

    // Put the map back into the message.
    if let (Some(map), Some(field)) = (map, map_field(message)) {
        *field = map;
    }
    IdempotentRequest { id, content, holds_value: key_use.holds_value }
}

/// Runs `work` in a tracked task and waits for its result. The work continues if the caller disconnects.
pub(crate) async fn run_detached<R: Send + 'static>(
    core: &Core,
    name: &'static str,
    work: BoxFuture<'static, Result<R, ApiError>>,
) -> Result<R, ApiError> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    core.tasks.spawn(name, Box::pin(async move { drop(sender.send(work.await)) }));
    receiver
        .await
        .unwrap_or_else(|_| Err(ApiError::new(ErrorKind::Unavailable, "the node is shutting down: try another node")))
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
        tracing::info!(operation, request = call.origin.request, "permission denied");
    }

    let error = error.with_request_id(call.origin.request.clone());
    audit::note_rejection(core, call, operation, &error);
    error
}
