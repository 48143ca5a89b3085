//! Runs requests that another control node hands over because it cannot run them itself.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message;
use wire::{
    ErrorKind, PublicError,
    internal::{HandOverReply, HandOverRequest, hand_over_reply::Outcome},
};
use zeroize::Zeroizing;

use crate::{
    api::{
        call::{Call, LABEL_BYTES_MAX},
        run::{run_change, run_read},
    },
    cluster::hand_over::REMOVE,
    core::Core,
    operations::{cluster, secrets, workers},
};

/// The origin of a caller may have this many bytes. It is an address and a port, or a user and a process.
const PEER_BYTES_MAX: usize = 64;

/// Runs a request that was handed over. The service in front of this has checked that the sender is a control node.
pub(crate) async fn take_over(core: &Arc<Core>, request: HandOverRequest) -> Result<HandOverReply, PublicError> {
    let token: [u8; 32] = request.token[..].try_into().map_err(|_| malformed())?;
    let named =
        |text: &str, most| !text.is_empty() && text.len() <= most && text.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ');
    if !named(&request.peer, PEER_BYTES_MAX) || !named(&request.request, LABEL_BYTES_MAX) {
        return Err(malformed());
    }
    // The audit log names the node in between, too.
    let origin = state::Origin { peer: format!("{} via node:{}", request.peer, request.from), request: request.request };
    let call = Call::handed_over(core, token, origin, Duration::from_millis(u64::from(request.within_ms)));
    let call = Call { first_try: request.first_try, ..call };
    // The encoded message is wiped once it is decoded. The operation that seals the value wipes the decoded one.
    let message = Bytes::from_owner(Zeroizing::new(request.message));
    let outcome = match request.operation.as_str() {
        "secrets.create" => encode_outcome(run_change(core, "secrets.create", call, decode(message)?, secrets::create).await),
        "secrets.set_value" => encode_outcome(run_change(core, "secrets.set_value", call, decode(message)?, secrets::set_value).await),
        "secrets.set_values" => encode_outcome(run_change(core, "secrets.set_values", call, decode(message)?, secrets::set_values).await),
        "secrets.duplicate" => encode_outcome(run_change(core, "secrets.duplicate", call, decode(message)?, secrets::duplicate).await),
        "workers.upload" => encode_outcome(run_change(core, "workers.upload", call, decode(message)?, workers::upload).await),
        REMOVE => encode_outcome(run_read(core, REMOVE, call, decode(message)?, cluster::remove).await),
        _ => return Err(malformed()),
    };
    Ok(HandOverReply { outcome: Some(outcome) })
}

fn malformed() -> PublicError {
    PublicError::new(
        ErrorKind::InvalidArgument,
        "this node does not understand a request that another control node handed over: run the same version of Cinnabar on both",
    )
}

fn decode<M: Message + Default>(message: Bytes) -> Result<M, PublicError> {
    M::decode(message).map_err(|_| malformed())
}

fn encode_outcome<R: Message>(answer: Result<R, PublicError>) -> Outcome {
    match answer {
        Ok(reply) => Outcome::Reply(reply.encode_to_vec().into()),
        Err(error) => Outcome::Error(error.detail().encode_to_vec().into()),
    }
}
