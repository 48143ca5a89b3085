//! The information that `cinnabar join` needs to write a configuration: the role and addresses in the token, and the
//! settings returned by `Describe`.

use state::record::NodeRole;
use types::NodeId;
use wire::internal::{DescribeJoinReply, DescribeJoinRequest};

use super::{join::role_name, terms::invalid_join_token};
use crate::{core::Core, error::ApiError, keys};

/// Returns the `@role@address…` suffix of a join token.
pub(crate) fn format_hints(core: &Core, role: NodeRole) -> String {
    // List this node first.
    let mut voters = core.consensus.membership().voters;
    voters.sort_by_key(|(node, _)| *node != core.node);
    voters.iter().fold(format!("@{}", role_name(role)), |hints, (_, address)| format!("{hints}@{address}"))
}

/// Only a usable token, or knowledge of a node's key, gets an answer.
pub(crate) async fn describe(
    core: &Core,
    token: [u8; 32],
    message: &DescribeJoinRequest,
) -> Result<DescribeJoinReply, ApiError> {
    let state = core.newest_state().await?;
    let node = state.node_even_former(NodeId::new(message.node_id))?;
    let node_removed = message.node_id != 0 && node.as_ref().is_none_or(|node| node.revoked.is_some());
    match node {
        Some(node) if node.public_key == message.node_key => {
            return Ok(DescribeJoinReply { node_removed, ..Default::default() });
        }
        // Since a restore, the id may belong to another node.
        Some(_) if !node_removed => return Err(invalid_join_token()),
        _ => {}
    }

    let token = state
        .join_token(token)?
        .filter(|token| token.is_usable(keys::now(core, &state)))
        .ok_or_else(invalid_join_token)?;

    Ok(DescribeJoinReply {
        name: token.name.map(|name| name.to_string()).unwrap_or_default(),
        settings: if token.role == NodeRole::Control { core.enrolment.shared_settings.clone() } else { String::new() },
        now_ms: core.now().get(),
        node_removed,
    })
}
