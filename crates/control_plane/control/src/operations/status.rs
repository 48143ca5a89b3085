//! The status of this node, and the caller's identity and permissions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use state::{Grant, GrantScope, Right, State, record::NodeRole};
use types::{AccountId, EDGES_IN_STATUS_MAX, LogIndex, NodeId, UnixMillis, to_millis};
use wire::v1;

use super::{fleet::lag, tokens};
use crate::{
    backups,
    core::Core,
    error::ApiError,
    keys::{keepers, run_blocking},
    operations::operation::{Need, Operation},
    request::{
        call::{Call, Credential},
        caller::CallerIdentity,
    },
};

fn list_edges(core: &Core) -> Result<Vec<v1::EdgeStatus>, ApiError> {
    let state = core.consensus.local_state();
    let head = state.position();
    let rows: BTreeMap<NodeId, feed::AckRow> =
        core.publisher.acks().rows().into_iter().map(|row| (row.node, row)).collect();

    let mut shown = Vec::new();
    for node in state.each_node() {
        let (node, record) = node?;
        if record.revoked.is_some() || record.role == NodeRole::Control {
            continue;
        }

        let row = rows.get(&node);
        let durable = row.and_then(|row| row.durable);
        shown.push(v1::EdgeStatus {
            node_id: node.get(),
            node_name: record.name.to_string(),
            connected: row.is_some_and(|row| row.connected),
            watermark: durable.map(Into::into),
            lag_revisions: durable.and_then(|durable| lag(head, durable)),
            seen_ms: row.map_or(0, |row| last_seen_ms(core, row)),
        });
        if shown.len() >= EDGES_IN_STATUS_MAX {
            break;
        }
    }
    Ok(shown)
}

/// Returns when a subscriber was last seen, by this node's wall clock. It is 0 if no running control node has seen it.
pub(super) fn last_seen_ms(core: &Core, row: &feed::AckRow) -> u64 {
    let ago = |unseen: Duration| core.clock.wall().get().saturating_sub(to_millis(unseen)).max(1);
    row.unseen_for.map_or(0, ago)
}

pub(crate) static SHOW: Operation<v1::ShowStatusRequest, v1::NodeStatus> =
    Operation::read("status.show", Need::Known, &show).polled();

async fn show(core: Arc<Core>, call: Call, _: v1::ShowStatusRequest) -> Result<v1::NodeStatus, ApiError> {
    // Use this node's own view, which works without a quorum, too.
    let (caller, state) = core.identify_here(&call).await?;

    let edges = if caller.may(Right::ReadMetadata, GrantScope::Cluster) {
        core.refresh_receipts(state.position()).await;
        let core = core.clone();
        run_blocking(move || list_edges(&core)).await??
    } else {
        Vec::new()
    };
    let may_read_cluster = caller.may(Right::ReadCluster, GrantScope::Cluster);
    let keepers = if may_read_cluster { Some(keepers::take_overview(&core, &state, false).await?) } else { None };

    let raft = core.consensus.status();
    let leader =
        core.leader().await.and_then(|leader| state.node(leader).ok().flatten()).map(|record| record.name.to_string());

    Ok(v1::NodeStatus {
        cluster_id: core.cluster.to_string(),
        node_id: core.node.get(),
        node_name: core.name.to_string(),
        role: v1::NodeRole::Control.into(),
        position: Some(state.position().into()),
        chain_hash: state.chain_hash().to_string(),
        applied_index: raft.applied.map_or(0, LogIndex::get),
        leader: leader.unwrap_or_default(),
        unlocked: !crate::keys::is_locked(&core),
        feature_level: state.settings()?.map_or(0, |settings| settings.feature_level.get()),
        edges,
        keepers,
        archives: if may_read_cluster { Some(backups::describe(&core, &state)?) } else { None },
        age_ms: None,
        connected: true,
        problems: if crate::keys::is_locked(&core) {
            vec![
                "this node is locked: it serves metadata and the replication stream, but forwards new values to \
                 an unlocked node"
                    .to_owned(),
            ]
        } else {
            Vec::new()
        },
        software: concat!("cinnabar ", env!("CARGO_PKG_VERSION")).to_owned(),
    })
}

pub(crate) static WHO_AM_I: Operation<v1::WhoAmIRequest, v1::WhoAmIReply> =
    Operation::read("status.who_am_i", Need::Known, &who_am_i).polled();

async fn who_am_i(core: Arc<Core>, call: Call, _: v1::WhoAmIRequest) -> Result<v1::WhoAmIReply, ApiError> {
    // For a dashboard session, do not require a quorum. Every page makes this call, including the fleet page, which is
    // needed most during an outage.
    let (caller, state) = &if call.session().is_some() {
        core.identify_here(&call).await?
    } else {
        core.identify_on_newest(&call).await?
    };

    let accounts: Option<BTreeSet<AccountId>> = caller.grants().iter().map(|grant| grant.scope.account()).collect();
    let roles: BTreeSet<&str> = caller.grants().iter().map(|grant| grant.role.name()).collect();
    let (kind, expires) = match caller.identity() {
        CallerIdentity::Operator { expires, .. } => (v1::PrincipalKind::Operator, *expires),
        CallerIdentity::Node(_) => (v1::PrincipalKind::Node, None),
    };

    let operator = match call.credential {
        Credential::Token(hash) => state.operator_at(hash, state.last_time())?,
        _ => None,
    };
    let show_grant = |grant| {
        let expires_ms = tokens::find_role_expiry(state, operator.iter().flat_map(state::Operator::members), grant)?
            .map_or(0, UnixMillis::get);
        Ok::<_, ApiError>(v1::TokenGrant { expires_ms, ..named_grant(state, grant)? })
    };
    Ok(v1::WhoAmIReply {
        token_id: caller.token_id().map(|token| token.to_string()).unwrap_or_default(),
        name: caller.name(),
        kind: kind.into(),
        all_accounts: accounts.is_none(),
        account_ids: accounts.into_iter().flatten().map(|account| account.to_string()).collect(),
        roles: roles.into_iter().map(str::to_owned).collect(),
        expires_ms: expires.map_or(0, UnixMillis::get),
        permission: caller.permission().name().to_owned(),
        grants: caller.grants().iter().map(show_grant).collect::<Result<_, _>>()?,
    })
}

/// Converts a grant to its API message, with the names of its account and store instead of their ids.
fn named_grant(state: &State, grant: &Grant) -> Result<v1::TokenGrant, ApiError> {
    let shown = tokens::show_grant(state, grant)?;
    let name_or_id = |name: &String, id: &String| if name.is_empty() { id.clone() } else { name.clone() };
    Ok(v1::TokenGrant {
        account: name_or_id(&shown.account_name, &shown.account),
        store: name_or_id(&shown.store_name, &shown.store),
        ..shown
    })
}
