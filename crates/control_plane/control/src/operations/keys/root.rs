//! Starts a root rotation, and adds the status of the roots to the key status.

use std::sync::Arc;

use state::{CommandBody, CommandKind, GrantScope, ReplyBody, State};
use types::UnixMillis;
use wire::{ErrorKind, v1};

use crate::{
    core::Core,
    error::{ApiError, wrong_reply},
    keys::{keepers, root_key},
    operations::{
        operation::{Need, Operation},
        write,
    },
    request::{call::Call, caller::Caller},
};

pub(super) fn show_status(core: &Core, state: &State) -> Result<v1::RootStatus, ApiError> {
    let retired = state.root_key_retired()?;
    Ok(v1::RootStatus {
        rotation_ms: state.root_rotation()?.map_or(0, |rotation| rotation.began.get()),
        root_key_epochs: root_key::count_epochs(state)? as u32,
        root_key_retired_ms: retired.map_or(0, UnixMillis::get),
        root_key_blockers: if retired.is_none() { root_key::list_blockers(core, state)? } else { Vec::new() },
    })
}

pub(crate) static ROTATE_ROOT: Operation<v1::RotateRootRequest, v1::RotateRootReply> =
    Operation::change("keys.rotate_root", Need::Everywhere(CommandKind::RotateRoot.right()), &rotate_root);

async fn rotate_root(core: Arc<Core>, call: Call, _: v1::RotateRootRequest) -> Result<v1::RotateRootReply, ApiError> {
    let plan = |state: &State, caller: &Caller| {
        caller.require(GrantScope::Cluster)?;
        // Reject the rotation if no node has a keeper. It would succeed without doing anything, and the operator would
        // wrongly believe that a root was replaced.
        if keepers::list_nodes(&core, state)?.iter().all(keepers::has_unencrypted_keys) {
            let message =
                "no node has a keeper, so there is no root to rotate: add a [[keeper]] to each node, and restart it";
            return Err(ApiError::new(ErrorKind::Precondition, message));
        }
        Ok(CommandBody::RotateRoot)
    };

    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    let ReplyBody::RootRotationBegun { began } = reply.body else { return Err(wrong_reply()) };
    Ok(v1::RotateRootReply { rotation_ms: began.get(), receipt: Some(reply.position.into()) })
}
