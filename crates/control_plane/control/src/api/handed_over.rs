//! Runs requests that another control node forwards because it cannot run them itself.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message;
use wire::{
    internal::{HandOverReply, HandOverRequest, hand_over_reply::Outcome},
    requirement::accept_call,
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
    let call = Call { first_try: request.first_try, ..call };
    let trace = call.trace.clone();

    // The encoded message is wiped once it is decoded. The operation that seals the value wipes the decoded one.
    let message = Bytes::from_owner(Zeroizing::new(request.message));
    let operation =
        accept_call(&request.operation).ok().and_then(find_operation).filter(|operation| operation.accepts_hand_over());
    let running = operation.and_then(|operation| operation.run_encoded(core, call, message).ok());

    let outcome = match running.ok_or_else(unknown_hand_over)?.await {
        Ok(EncodedReply::Unary(reply)) => Outcome::Reply(reply),
        Ok(EncodedReply::Stream(_)) => return Err(unknown_hand_over()),
        Err(error) => Outcome::Error(error.into_public().detail().encode_to_vec().into()),
    };
    let warnings = std::mem::take(&mut trace.lock().warnings);
    Ok(HandOverReply { outcome: Some(outcome), warnings })
}
