//! Shows and changes Raft membership and leadership. Any node accepts these requests, and the leader makes the changes.
//!
//! Membership is stored in Raft's own log entries, not in the state machine. The caller's grants are therefore checked
//! here, on the newest state if there is a quorum. Each change is audited through two separate commands
//! ([`note_change`]), and `apply` checks the grants again for the first.

mod authority;
mod notes;
mod time;
pub(crate) mod voting;

use std::{sync::Arc, time::Duration};

use consensus::{ChangeError, Membership, Overview};
use seams::timeout;
use state::{CommandKind, GrantScope, MemberChange, Right, State, record::NodeRole};
use types::{LogIndex, NodeId, to_millis};
use wire::{ErrorKind, reason, v1};

pub(crate) use self::authority::{FINISH_AUTHORITY, ROTATE_AUTHORITY, SHOW_AUTHORITY, SHOW_TRUST};
use self::notes::note_change;
pub(crate) use self::time::RESET_TIME;
use crate::{
    cluster::{doctor, enrol::signers, hand_over},
    core::Core,
    error::{ApiError, not_read},
    operations::operation::{Need, Operation},
    request::call::Call,
};

/// `status` waits this long for an election before it reports that there is no leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

fn from_change_error(error: ChangeError) -> ApiError {
    let message = error.to_string();
    match error {
        ChangeError::Rejected { .. } => {
            ApiError::new(ErrorKind::Precondition, message).with_reason(reason::MEMBERSHIP_REFUSED)
        }
        ChangeError::Behind { .. } => ApiError::new(ErrorKind::Unavailable, message),
        ChangeError::Unavailable { .. } => crate::error::no_quorum(message),
        ChangeError::Unknown { .. } => ApiError::new(ErrorKind::DeadlineExceeded, message),
    }
}

/// Finds a node by number or name. Revoked nodes count, too, because they may still have to be removed.
fn find_node(state: &State, text: &str) -> Result<NodeId, ApiError> {
    if let Ok(node) = text.parse::<NodeId>() {
        return Ok(node);
    }

    let mut found = None;
    for node in state.each_node() {
        let (node, record) = node?;
        // Prefer an active node to a revoked one with the same name.
        if record.name.as_str() == text && (found.is_none() || record.revoked.is_none()) {
            found = Some(node);
        }
    }

    found.ok_or_else(|| {
        ApiError::new(ErrorKind::NotFound, "no node has this name or id").with_reason(reason::UNKNOWN_NODE)
    })
}

fn show_member(state: &State, members: &Membership, leader: Option<NodeId>, node: NodeId) -> v1::Member {
    let role = if members.votes(node) { v1::MemberRole::Voter } else { v1::MemberRole::Learner };
    v1::Member {
        node_id: node.get(),
        name: state.node(node).ok().flatten().map(|record| record.name.to_string()).unwrap_or_default(),
        address: members.address(node).unwrap_or_default().to_owned(),
        role: role.into(),
        leader: leader == Some(node),
    }
}

/// Builds the response to a membership change from this node's current view of the member.
fn show_changed_member(core: &Core, node: NodeId) -> v1::ClusterChangeReply {
    let state = core.consensus.local_state();
    let members = core.consensus.membership();
    let mut member = show_member(&state, &members, core.consensus.status().leader, node);
    if !members.is_member(node) {
        member.role = v1::MemberRole::Unspecified.into();
    }
    v1::ClusterChangeReply { member: Some(member) }
}

/// Fetches each member's replication progress from the leader. Returns `None` if the leader does not respond, or if
/// there has been no leader for longer than an election takes.
async fn fetch_overview(core: &Core) -> Result<Option<Overview>, ApiError> {
    // Fail if this node's disk has stalled, because the node may wrongly believe that it is still the leader.
    if core.consensus.health().is_sidelined {
        return Err(ApiError::new(ErrorKind::Unavailable, "this node's disk has stalled: use another control node"));
    }
    if core.leader().await.is_none() && core.time_without_leader() >= ELECTION_TIMEOUT {
        return Ok(None);
    }

    timeout(&*core.clock, ELECTION_TIMEOUT, core.consensus.overview()).await.transpose().map_err(not_read)
}

/// Removes a node from the Raft cluster, and then from the signer set. Also completes an earlier removal that stopped
/// halfway, for example because the node running it crashed.
async fn remove_member(core: &Core, call: &Call, node: NodeId, force: bool) -> Result<(), ApiError> {
    let rejected = match core.consensus.remove(node, force).await {
        Ok(()) => None,
        Err(error @ ChangeError::Rejected { .. }) => {
            // Wait for the newest state, because this node's log then has the newest membership, too.
            core.newest_state().await?;
            if core.consensus.membership().is_member(node) {
                return Err(from_change_error(error));
            }
            Some(error)
        }
        Err(error) => return Err(from_change_error(error)),
    };

    let was_signer = signers::remove_signer(core, call, node).await?;
    // If the request was forwarded, "not a member" counts as success. The node being removed forwards the request only
    // while it believes that it is a member. So an earlier attempt must have removed it, and the response was lost.
    let is_done = was_signer || call.handed_over;
    match rejected {
        Some(error) if !is_done => Err(from_change_error(error)),
        _ => Ok(()),
    }
}

fn member_ids(members: &Membership) -> impl Iterator<Item = NodeId> {
    members.voters.iter().chain(&members.learners).map(|(node, _)| *node)
}

pub(crate) static MEMBERS: Operation<v1::ClusterMembersRequest, v1::ClusterMembersReply> =
    Operation::read("cluster.members", Need::Everywhere(Right::ReadCluster), &members);

async fn members(
    core: Arc<Core>,
    call: Call,
    _: v1::ClusterMembersRequest,
) -> Result<v1::ClusterMembersReply, ApiError> {
    // Do not require a quorum, because operators need the members most when there is none.
    let (caller, state) = core.identify_here(&call).await?;
    caller.require(GrantScope::Cluster)?;

    let members = core.consensus.membership();
    let leader = core.leader().await;
    let rows = member_ids(&members).map(|node| show_member(&state, &members, leader, node)).collect();
    Ok(v1::ClusterMembersReply { members: rows, joint: members.joint })
}

pub(crate) static STATUS: Operation<v1::ClusterStatusRequest, v1::ClusterStatusReply> =
    Operation::read("cluster.status", Need::Everywhere(Right::ReadCluster), &status);

async fn status(core: Arc<Core>, call: Call, _: v1::ClusterStatusRequest) -> Result<v1::ClusterStatusReply, ApiError> {
    let (caller, state) = core.identify_here(&call).await?;
    caller.require(GrantScope::Cluster)?;

    let overview = fetch_overview(&core).await?;
    let members = core.consensus.membership();
    let local = core.consensus.status();
    let clocks = core.consensus.clocks();
    let (leader, term, last_log, progress) = match overview {
        Some(overview) => (Some(overview.leader), overview.term, overview.last_log, overview.progress),
        // Without a leader, report this node's own view.
        None => (None, local.term, local.last_log, Vec::new()),
    };
    let findings = doctor::diagnose_voters(&core, state.clone(), leader).await?;

    let status = |node: NodeId| {
        let progress = progress.iter().find(|row| row.node == node);
        v1::MemberStatus {
            member: Some(show_member(&state, &members, leader, node)),
            progress: progress.map(|row| v1::MemberProgress {
                matched_index: row.matched.map(LogIndex::get),
                contact_ms: row.contact.map(to_millis),
            }),
            clock_ahead_ms: clocks.ahead_ms(node),
        }
    };

    Ok(v1::ClusterStatusReply {
        members: member_ids(&members).map(status).collect(),
        joint: members.joint,
        term,
        last_index: last_log.map_or(0, LogIndex::get),
        leaderless_ms: leader.is_none().then(|| to_millis(core.time_without_leader())),
        findings,
    })
}

pub(crate) static ADD: Operation<v1::ClusterAddRequest, v1::ClusterChangeReply> =
    Operation::repeatable_change("cluster.add", Need::Everywhere(CommandKind::NoteMembership.right()), &add);

async fn add(core: Arc<Core>, call: Call, message: v1::ClusterAddRequest) -> Result<v1::ClusterChangeReply, ApiError> {
    let (_, state) = core.require_everywhere(&call).await?;
    let node = find_node(&state, &message.node)?;

    let precondition = |text: String| ApiError::new(ErrorKind::Precondition, text);
    let record = state.node(node)?;
    let record = record.ok_or_else(|| precondition(format!("node {node} is not registered: it has to join first")))?;
    if record.role != NodeRole::Control || record.revoked.is_some() {
        return Err(precondition(format!(
            "node {node} is not a control node, or it was revoked, so it cannot become a member"
        )));
    }

    let known_address = Some(message.address).filter(|address| !address.is_empty()).or(record.address);
    let address = known_address.ok_or_else(|| {
        ApiError::new(ErrorKind::InvalidArgument, "the node's address is unknown: specify it as HOST:PORT")
    })?;
    let address: runtime::config::HostPort = address
        .parse()
        .map_err(|error: runtime::config::UnitError| ApiError::new(ErrorKind::InvalidArgument, error.to_string()))?;

    let change = MemberChange::Add { address: address.to_string() };
    let to = address.to_string();
    let task_core = core.clone();
    let task_call = call.clone();
    let work = async move {
        task_core.consensus.add_learner(node, to).await.map_err(from_change_error)?;
        signers::restore_signer(&task_core, &task_call, node).await
    };
    note_change(&core, &call, Some(node), change, work).await?;

    tracing::info!(%node, %address, request = call.origin.request, "an operator added a member");
    Ok(show_changed_member(&core, node))
}

pub(crate) static PROMOTE: Operation<v1::ClusterPromoteRequest, v1::ClusterChangeReply> =
    Operation::repeatable_change("cluster.promote", Need::Everywhere(CommandKind::NoteMembership.right()), &promote);

async fn promote(
    core: Arc<Core>,
    call: Call,
    message: v1::ClusterPromoteRequest,
) -> Result<v1::ClusterChangeReply, ApiError> {
    let (_, state) = core.require_everywhere(&call).await?;
    let node = find_node(&state, &message.node)?;

    let consensus = core.consensus.clone();
    let work = async move { consensus.promote(node).await.map_err(from_change_error) };
    note_change(&core, &call, Some(node), MemberChange::Promote, work).await?;

    tracing::info!(%node, request = call.origin.request, "an operator promoted a member to voter");
    await_first_report(&core, &call, node).await;
    Ok(show_changed_member(&core, node))
}

pub(crate) async fn add_on_own_request(
    core: &Arc<Core>,
    call: &Call,
    node: NodeId,
    address: String,
) -> Result<(), ApiError> {
    let consensus = core.consensus.clone();
    let change = MemberChange::Add { address: address.clone() };
    notes::note_own_change(core, call, node, change, async move {
        consensus.add_learner(node, address).await.map_err(from_change_error)
    })
    .await
}

pub(crate) async fn promote_on_own_request(core: &Arc<Core>, call: &Call, node: NodeId) -> Result<(), ApiError> {
    let consensus = core.consensus.clone();
    notes::note_own_change(core, call, node, MemberChange::Promote, async move {
        consensus.promote(node).await.map_err(from_change_error)
    })
    .await?;

    await_first_report(core, call, node).await;
    Ok(())
}

/// Waits until status reports flow to and from a new member. They start shortly after replication, and until then
/// `doctor` would report the voter as unreachable.
async fn await_first_report(core: &Core, call: &Call, node: NodeId) {
    let deadline = core.clock.monotonic() + Duration::from_secs(3).min(call.time_left(core) / 2);
    let is_mutual = |other| core.peer_reports.peers_of(other).is_some_and(|heard| heard.contains(&core.node));
    let is_reporting = || {
        if node == core.node { core.peer_reports.connected_peers().into_iter().any(is_mutual) } else { is_mutual(node) }
    };

    while !is_reporting() && core.clock.monotonic() < deadline {
        core.clock.sleep(Duration::from_millis(20)).await;
    }
}

pub(crate) static REMOVE: Operation<v1::ClusterRemoveRequest, v1::ClusterChangeReply> =
    Operation::repeatable_change("cluster.remove", Need::Everywhere(CommandKind::NoteMembership.right()), &remove)
        .open_to_hand_over();

async fn remove(
    core: Arc<Core>,
    call: Call,
    message: v1::ClusterRemoveRequest,
) -> Result<v1::ClusterChangeReply, ApiError> {
    let (_, state) = core.require_everywhere(&call).await?;
    let node = find_node(&state, &message.node)?;
    let force = message.force;
    if node == core.node && member_ids(&core.consensus.membership()).any(|other| other != node) {
        return hand_over::remove_this_node(&core, &call, REMOVE.name(), force).await;
    }

    let task_core = core.clone();
    let task_call = call.clone();
    let work = async move { remove_member(&task_core, &task_call, node, force).await };
    note_change(&core, &call, Some(node), MemberChange::Remove { force }, work).await?;

    tracing::info!(%node, force, request = call.origin.request, "an operator removed a member");
    Ok(show_changed_member(&core, node))
}

pub(crate) static TRANSFER: Operation<v1::ClusterTransferRequest, v1::ClusterChangeReply> =
    Operation::repeatable_change("cluster.transfer", Need::Everywhere(CommandKind::NoteMembership.right()), &transfer);

async fn transfer(
    core: Arc<Core>,
    call: Call,
    message: v1::ClusterTransferRequest,
) -> Result<v1::ClusterChangeReply, ApiError> {
    let (_, state) = core.require_everywhere(&call).await?;
    let to = if message.node.is_empty() { None } else { Some(find_node(&state, &message.node)?) };

    let consensus = core.consensus.clone();
    let work = async move { consensus.transfer(to).await.map_err(from_change_error) };
    let leader = note_change(&core, &call, to, MemberChange::Transfer, work).await?;

    tracing::info!(%leader, request = call.origin.request, "an operator transferred leadership");
    Ok(show_changed_member(&core, leader))
}
