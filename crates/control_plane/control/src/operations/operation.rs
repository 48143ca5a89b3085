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
};

use bytes::Bytes;
use futures::{StreamExt, stream::BoxStream};
use prost::DecodeError;
use state::{Reason, Right};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use types::RequestId;
use wire::{
    Change, ErrorKind, parse,
    rpc::{Payload, Rpc},
};
use zeroize::Zeroizing;

pub(crate) use crate::request::{need::Need, supervise::Pending};
use crate::{
    cluster::hand_over::hand_over,
    core::Core,
    error::{ApiError, from_rejection},
    keys,
    request::{
        call::{Call, IdempotentRequest},
        supervise::{Work, supervise},
    },
};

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
    /// Set if the operation is a write with a request id.
    prepare_change: Option<PrepareChange<M, R>>,
    /// Whether another control node may forward the operation.
    accepts_hand_over: bool,
    /// It makes no change before its command, so a proposal can take that command's place.
    accepts_proposals: bool,
    key_use: fn(&M) -> KeyUse,
    map_field: MapField<M>,
    notes_success: bool,
}

type MapField<M> = fn(&mut M) -> Option<&mut HashMap<String, String>>;

type PrepareChange<M, R> = fn(&Operation<M, R>, Arc<Core>, Call, M) -> Result<Pending<R>, ApiError>;

impl<M: Send, R: Send> Operation<M, R> {
    /// Declares a read-only operation. It is cancelled when the caller disconnects or the deadline passes.
    pub(crate) const fn read(name: &'static str, need: Need, function: &'static dyn Function<M, R>) -> Self {
        Self {
            declaration: Declaration { name, need, changes: false },
            function,
            prepare_change: None,
            accepts_hand_over: false,
            accepts_proposals: false,
            key_use: |_| KeyUse::default(),
            map_field: |_| None,
            notes_success: true,
        }
    }

    /// Declares an idempotent write operation, which needs no request id. It can be cancelled like a read, so its
    /// function must use `run_detached` for any work that must not stop halfway.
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

    pub(crate) const fn open_to_proposals(self) -> Self {
        Self { accepts_proposals: true, ..self }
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
    pub(crate) fn run(&self, core: &Arc<Core>, call: Call, message: M) -> Pending<R> {
        self.run_and_convert(core, call, message, std::convert::identity)
    }

    /// The reply is converted first, so that all gRPC calls share one copy of the code that supervises them.
    fn run_and_convert<T: Send + 'static>(
        &self,
        core: &Arc<Core>,
        mut call: Call,
        message: M,
        convert: fn(Pending<R>) -> Pending<T>,
    ) -> Pending<T> {
        call.need = Some(self.declaration.need);
        let can_be_proposed =
            self.accepts_proposals && call.need.and_then(Need::right).is_some_and(Right::can_be_proposed);
        let work = match self.prepare_change {
            _ if call.proposal_note.is_some() && self.declaration.changes && !can_be_proposed => {
                Work::Detached(Err(from_rejection(Reason::NothingToApprove.into())))
            }
            Some(prepare) => Work::Detached(prepare(self, core.clone(), call.clone(), message).map(convert)),
            None => Work::Attached {
                run: convert(self.function.start(core.clone(), call.clone(), message)),
                notes_success: self.notes_success,
            },
        };
        supervise(core.clone(), self.name(), call, work)
    }
}

impl<M: Payload, R: Payload> Operation<M, R> {
    /// Declares a write operation. It runs in a task of its own, so a client that hangs up cannot stop it between
    /// proposal and reply. A retry is recognised by its request id.
    pub(crate) const fn change(name: &'static str, need: Need, function: &'static dyn Function<M, R>) -> Self
    where
        M: Change,
    {
        Self {
            prepare_change: Some(prepare_change),
            accepts_proposals: true,
            ..Self::repeatable_change(name, need, function)
        }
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
        Self { accepts_hand_over: true, ..self }
    }
}

/// An [`Operation`] with its message types erased.
pub(crate) trait AnyOperation: Sync {
    fn declaration(&self) -> Declaration;

    fn accepts_hand_over(&self) -> bool;

    fn run_encoded(&self, core: &Arc<Core>, call: Call, message: Bytes) -> Result<Pending<EncodedReply>, DecodeError>;
}

impl<M: Rpc, R: EncodeReply<M::Reply>> AnyOperation for Operation<M, R> {
    fn declaration(&self) -> Declaration {
        self.declaration
    }

    fn accepts_hand_over(&self) -> bool {
        self.accepts_hand_over
    }

    fn run_encoded(&self, core: &Arc<Core>, call: Call, message: Bytes) -> Result<Pending<EncodedReply>, DecodeError> {
        Ok(self.run_and_convert(core, call, M::from_bytes(message)?, |work| {
            Box::pin(async { work.await.map(R::encode_reply) })
        }))
    }
}

pub(crate) enum EncodedReply {
    Unary(Bytes),
    Stream(BoxStream<'static, Result<Bytes, Status>>),
}

/// What an operation may return if its RPC replies with `P`: that message, or a stream of them.
trait EncodeReply<P>: Send {
    fn encode_reply(self) -> EncodedReply;
}

impl<P: Payload> EncodeReply<P> for P {
    fn encode_reply(self) -> EncodedReply {
        EncodedReply::Unary(self.to_vec().into())
    }
}

impl<P: Payload> EncodeReply<P> for ReceiverStream<Result<P, Status>> {
    fn encode_reply(self) -> EncodedReply {
        EncodedReply::Stream(self.map(|part| Ok(part?.to_vec().into())).boxed())
    }
}

pub(crate) fn unknown_hand_over() -> ApiError {
    ApiError::new(
        ErrorKind::InvalidArgument,
        "this node cannot decode a request forwarded by another control node: run the same Cinnabar version on both",
    )
}

/// Returns the work of a write, on this node or on one that has the keys. Nothing happens until it is polled.
fn prepare_change<M: Change + Payload, R: Payload>(
    operation: &Operation<M, R>,
    core: Arc<Core>,
    mut call: Call,
    mut message: M,
) -> Result<Pending<R>, ApiError> {
    let name = operation.name();

    // Record the request id and content, so that a retry can be recognised.
    let id_in_message = parse::request_id(&std::mem::take(message.request_id()))?;
    let id = call.request_id.take().or(id_in_message);
    let key_use = (operation.key_use)(&message);
    call.sent = id.map(|id| match call.request_content.clone() {
        Some(content) => IdempotentRequest { id, content, holds_value: key_use.holds_value },
        None => encode_request(id, name, &mut message, operation.map_field, key_use),
    });

    // Such a write may be forwarded, which would lose the precondition.
    if key_use.needs_keys && call.read_expected_effects()?.is_some() {
        return Err(parse::FieldError::new(wire::EXPECT_EFFECTS_METADATA, "does not apply to this call").into());
    }

    // Forward the write if this node lacks the keys. A call is forwarded at most once, so it cannot loop.
    if key_use.needs_keys && !call.handed_over && keys::lacks_active_epoch(&core) {
        // Include the request id, so that the receiving node can recognise a retry.
        *message.request_id() = id.map(|id| id.to_string()).unwrap_or_default();
        return Ok(Box::pin(hand_over(core, call, name, message)));
    }
    Ok(operation.function.start(core, call, message))
}

/// Encodes a request deterministically, so that its retries have the same fingerprint.
fn encode_request<M: Payload>(
    id: RequestId,
    operation: &str,
    message: &mut M,
    map_field: MapField<M>,
    key_use: KeyUse,
) -> IdempotentRequest {
    // Take the map out of the message to sort it. A map with one entry stays in the message, so that the fingerprint
    // matches the one that older nodes compute.
    let map = map_field(message).filter(|map| map.len() > 1).map(std::mem::take);
    let sorted = map.as_ref().map(encode_sorted).unwrap_or_default();

    let mut content = Zeroizing::new(Vec::with_capacity(operation.len() + sorted.len() + 1 + message.encoded_len()));
    content.extend_from_slice(operation.as_bytes());
    content.extend_from_slice(sorted.as_bytes());
    content.push(0);
    // The buffer is preallocated, so no reallocation leaves a copy of a secret in memory.
    message.append_to(&mut content);

    // Put the map back into the message.
    if let (Some(map), Some(field)) = (map, map_field(message)) {
        *field = map;
    }
    IdempotentRequest { id, content, holds_value: key_use.holds_value }
}

fn encode_sorted(map: &HashMap<String, String>) -> String {
    serde_json::json!(BTreeMap::from_iter(map)).to_string()
}
