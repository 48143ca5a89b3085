//! Changes the labels of a node that has joined already.

use std::{collections::BTreeMap, sync::Arc};

use state::{CommandBody, CommandKind, GrantScope, State, limits::LABELS_MAX};
use wire::{
    parse::{FieldError, IdOrName},
    v1,
};

use super::{revoke::find_node, show_node};
use crate::{
    core::Core,
    error::ApiError,
    operations::{
        operation::{Need, Operation},
        write,
    },
    request::{call::Call, caller::Caller},
};

pub(crate) static LABEL: Operation<v1::LabelNodeRequest, v1::LabelNodeReply> =
    Operation::change("nodes.label", Need::Everywhere(CommandKind::LabelNode.right()), &label)
        .with_map(|message| Some(&mut message.set));

async fn label(core: Arc<Core>, call: Call, message: v1::LabelNodeRequest) -> Result<v1::LabelNodeReply, ApiError> {
    let target = IdOrName::parse("node", message.node)?;
    let set: BTreeMap<String, String> = message.set.into_iter().collect();
    let remove = message.remove;
    if set.is_empty() && remove.is_empty() {
        return Err(FieldError::new("set", "is empty: specify a label to set or remove").into());
    }
    if set.keys().any(|key| key.is_empty() || key.contains('=')) {
        return Err(FieldError::new("set", "has a key that is empty or contains =").into());
    }
    if remove.len() > LABELS_MAX {
        return Err(FieldError::too_large("remove", format_args!("has more than {LABELS_MAX} entries")).into());
    }

    // Wait for the newest state. In a stale one, the name may still refer to a node that has since been replaced.
    core.require_everywhere(&call).await?;

    let plan = |state: &State, caller: &Caller| {
        caller.require(GrantScope::Cluster)?;
        let (node, record) = find_node(state, &target)?;
        // A label that the node does not have may be a pasted secret, so keep it out of the log.
        let remove = remove.iter().filter(|key| record.labels.contains_key(*key)).cloned().collect();
        Ok(CommandBody::LabelNode { node, set: set.clone(), remove })
    };
    let (_, reply) = write::commit_command(&core, &call, plan).await?;

    let state = core.consensus.local_state();
    let (node, record) = super::revoke::find_changed_node(&core, &call, &state, &target)?;
    Ok(v1::LabelNodeReply { node: Some(show_node(&state, node, record)?), receipt: Some(reply.position.into()) })
}
