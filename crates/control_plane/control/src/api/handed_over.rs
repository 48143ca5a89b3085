//! Runs requests that another control node forwards because it cannot run them itself.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message;
use wire::{
    internal::{HandOverReply, HandOverRequest, hand_over_reply::Outcome},
    requirement::{accept_call, reject_unknown_call},
};
use zeroize::Zeroizing;

use crate::{
    core::Core,
    error::ApiError,
    operations::{
        operation::{EncodedReply, unknown_hand_over},
        rpcs::find_operation,
    },
    request::call::{Call, LABEL_BYTES_MAX},
};

/// The maximum size of a caller's origin: an address and port, or a user and process, possibly marked as coming from
/// the dashboard.
const PEER_BYTES_MAX: usize = 80;

/// Runs a forwarded request. The gRPC service has already checked that the sender is a control node.
pub(crate) async fn take_over(core: &Arc<Core>, request: HandOverRequest) -> Result<HandOverReply, ApiError> {
    let token: [u8; 32] = request.token[..].try_into().map_err(|_| unknown_hand_over())?;
    let is_valid = |text: &str, bytes_max| {
        !text.is_empty() && text.len() <= bytes_max && text.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ')
    };
    if !is_valid(&request.peer, PEER_BYTES_MAX) || !is_valid(&request.request, LABEL_BYTES_MAX) {
        return Err(unknown_hand_over());
    }

    // The audit log also names the forwarding node.
    let origin =
        state::Origin { peer: format!("{} via node:{}", request.peer, request.from), request: request.request };
    let call = Call::handed_over(core, token, origin, Duration::from_millis(u64::from(request.within_ms)));
    let request_content = Some(Zeroizing::new(request.request_content)).filter(|content| !content.is_empty());
    let call = Call {
        first_try: request.first_try,
        request_content,
        proposal_note: request.proposal_note,
        accepted_warnings: request.accepted_warnings,
        ..call
    };
    let trace = call.trace.clone();

    // The encoded message is wiped once it is decoded. The operation that seals the value wipes the decoded one.
    let message = Bytes::from_owner(Zeroizing::new(request.message));
    let outcome = match run_operation(core, call, &request.operation, message).await {
        Ok(reply) => Outcome::Reply(reply),
        Err(error) => Outcome::Error(error.into_public().detail().encode_to_vec().into()),
    };
    let warnings = std::mem::take(&mut trace.lock().warnings);
    let warning_messages = warnings.iter().map(|warning| warning.message.clone()).collect();
    let warnings = wire::v1::Warnings::encode_list(warnings).into();
    Ok(HandOverReply { outcome: Some(outcome), warning_messages, warnings })
}

/// Its errors go inside the reply, because the sender takes any other failure for a lost response.
async fn run_operation(core: &Arc<Core>, call: Call, name: &str, message: Bytes) -> Result<Bytes, ApiError> {
    let operation = find_operation(accept_call(name)?).ok_or_else(reject_unknown_call)?;
    if !operation.accepts_hand_over() {
        return Err(unknown_hand_over());
    }

    let running = operation.run_encoded(core, call, message).map_err(|_| unknown_hand_over())?;
    match running.await? {
        EncodedReply::Unary(reply) => Ok(reply),
        EncodedReply::Stream(_) => Err(unknown_hand_over()),
    }
}
