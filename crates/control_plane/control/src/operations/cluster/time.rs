//! Moves cluster time back. This is never automatic, because clocks that are wrongly behind would then revive expired
//! tokens.

use std::sync::Arc;

use consensus::ClockStatus;
use state::{CommandBody, CommandKind, ReplyBody};
use wire::{ErrorKind, v1};

use crate::{
    core::Core,
    error::{ApiError, wrong_reply},
    operations::operation::{Need, Operation},
    request::call::Call,
};

pub(crate) static RESET_TIME: Operation<v1::ResetTimeRequest, v1::ResetTimeReply> =
    Operation::change("cluster.reset_time", Need::Everywhere(CommandKind::ResetTime.right()), &reset_time);

async fn reset_time(core: Arc<Core>, call: Call, _: v1::ResetTimeRequest) -> Result<v1::ResetTimeReply, ApiError> {
    let (caller, state) = core.require_everywhere(&call).await?;

    let reply = match core.first_response(&call).await? {
        Some(reply) => reply,
        None if matches!(core.consensus.clock_status(), ClockStatus::Split | ClockStatus::Unknown) => {
            let message = "no quorum of control nodes agrees on the time: correct their clocks, and try again";
            return Err(ApiError::new(ErrorKind::Unavailable, message));
        }
        None if core.measure_time_lead(&state).is_none() => {
            return Ok(v1::ResetTimeReply { from_ms: state.last_time().get(), to_ms: state.last_time().get() });
        }
        None => core.propose(&call, caller.principal(), CommandBody::ResetTime { to: core.now() }).await?,
    };

    let ReplyBody::TimeReset { from } = reply.body else { return Err(wrong_reply()) };
    Ok(v1::ResetTimeReply { from_ms: from.get(), to_ms: reply.time.get() })
}
