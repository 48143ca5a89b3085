//! Requests that a node rotate its private keys.

use std::sync::Arc;

use state::{CommandBody, CommandKind, GrantScope, ReplyBody, State};
use wire::{parse::IdOrName, v1};

use crate::{
    core::Core,
    error::{ApiError, wrong_reply},
    operations::{
        nodes::revoke::find_node,
        operation::{Need, Operation},
        write,
    },
    request::{call::Call, caller::Caller},
};

pub(crate) static ROTATE_NODE_KEYS: Operation<v1::RotateNodeKeysRequest, v1::RotateNodeKeysReply> = Operation::change(
    "keys.rotate_node_keys",
    Need::Everywhere(CommandKind::RequestNodeKeys.right()),
    &rotate_node_keys,
);

async fn rotate_node_keys(
    core: Arc<Core>,
    call: Call,
    message: v1::RotateNodeKeysRequest,
) -> Result<v1::RotateNodeKeysReply, ApiError> {
    let target = IdOrName::parse("node", message.node)?;
    let plan = |state: &State, caller: &Caller| {
        caller.require(GrantScope::Cluster)?;
        Ok(CommandBody::RequestNodeKeys { node: find_node(state, &target)?.0 })
    };

    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    let ReplyBody::NodeKeysRequested { node } = reply.body else { return Err(wrong_reply()) };
    Ok(v1::RotateNodeKeysReply { node_id: node.get(), receipt: Some(reply.position.into()) })
}
