//! Hands a request over to another control node, if this node cannot do it itself. This is the case for writes whose
//! keys it lacks, for its own removal from the cluster, and for edits of scopes that only the leader can put in order.
//!
//! The whole request goes to the other node over mutual TLS, including the plaintext, and the response comes back. The
//! caller is checked twice. This node checks it first. The other node gets only the hash of the caller's token, looks
//! it up in its own state, and checks the caller again, as does `apply`. It accepts such requests only from registered
//! control nodes, which it identifies by the certificate of the connection.
//!
//! **Invariants**
//! 1. A request that was handed over is never handed on. If the other node lacks the keys, too, it says so, and the
//!    next one is asked.
//! 2. If a node may have done a request, another node is asked only if doing it twice is safe. That is so for requests
//!    with an id, which `apply` recognises, and for the removal of a node.
//! 3. The copy of the request is wiped when the response has come. Transport buffers are wiped when they are freed.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use consensus::PeerError;
use prost::Message;
use seams::timeout;
use types::NodeId;
use wire::{
    ErrorKind, PublicError, REQUEST_BYTES_MAX,
    internal::{HandOverRequest, hand_over_reply::Outcome, peers_client::PeersClient},
    reason, v1,
};
use zeroize::Zeroizing;

use crate::{
    api::call::{Call, Credential},
    cluster::peers::classify_failure,
    core::Core,
};

/// A request grows by at most this much when it is handed over.
const ENVELOPE_BYTES_MAX: usize = 4096;
pub(crate) const MESSAGE_BYTES_MAX: usize = REQUEST_BYTES_MAX + ENVELOPE_BYTES_MAX;
/// The response waits at most this long until this node has applied the write, so that the caller can read it here.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a node, or every node, has not done the request.
enum HandOverError {
    /// Unless the node is only locked, its reason holds at every node.
    Rejected(PublicError),
    /// The response of this node was lost, so the request may have been done there.
    Lost(NodeId, String),
    NotTaken,
}

/// Has a control node that holds the keys do the whole request.
pub(crate) async fn hand_over<M: Message, R: Message + Default>(
    core: Arc<Core>,
    call: Call,
    operation: &'static str,
    message: M,
) -> Result<R, PublicError> {
    let Credential::Token(token) = call.credential else {
        return Err(PublicError::new(
            ErrorKind::Locked,
            "this node is locked, and only forwards requests that carry an operator token",
        ));
    };
    // This is the first check of the caller. The node that seals the value makes the second one.
    core.find(&call, |_, _| Ok(())).await?;
    let again = call.sent.is_some();
    match ask_in_turn(&core, &call, token, rank_members(&core), operation, message, again).await {
        Ok(reply) => {
            // Let the caller read its own write here, unless that takes too long. Reads ask the leader anyway.
            timeout(&*core.clock, APPLY_TIMEOUT.min(call.time_left(&core)), core.newest_state()).await;
            Ok(reply)
        }
        Err(HandOverError::Rejected(error)) => Err(error),
        Err(HandOverError::Lost(node, reason)) => Err(explain_lost_response(node, &reason)),
        Err(HandOverError::NotTaken) => Err(PublicError::new(
            ErrorKind::Locked,
            "this node is locked and cannot reach an unlocked control node. If all are locked, install the root \
             key on one, restart it, and try again",
        )
        .with_reason(reason::ALL_LOCKED)),
    }
}

/// Has the leader do the whole request.
pub(crate) async fn hand_to_leader<M: Message, R: Message + Default>(
    core: &Core,
    call: &Call,
    leader: NodeId,
    operation: &'static str,
    message: M,
) -> Result<R, PublicError> {
    core.find(call, |_, _| Ok(())).await?;
    let Credential::Token(token) = call.credential else {
        return Err(PublicError::new(ErrorKind::Denied, "only an operator may make this change"));
    };
    let nodes = rank_members(core).into_iter().filter(|(node, _)| *node == leader).collect();
    ask_in_turn(core, call, token, nodes, operation, message, false).await.map_err(|undone| match undone {
        HandOverError::Rejected(error) => error,
        HandOverError::Lost(node, reason) => explain_lost_response(node, &reason),
        HandOverError::NotTaken => {
            PublicError::new(ErrorKind::Unavailable, "this node cannot reach the leader, so nothing was changed")
        }
    })
}

fn explain_lost_response(node: NodeId, reason: &str) -> PublicError {
    let message =
        format!("the request was forwarded to node {node}, which did not respond ({reason}): it may have been applied");
    PublicError::new(ErrorKind::DeadlineExceeded, message)
}

/// Has another node remove this one from the cluster. A node that has left the log learns of nothing that comes later,
/// so it could not finish its own removal.
pub(crate) async fn remove_this_node(
    core: &Core,
    call: &Call,
    operation: &'static str,
    force: bool,
) -> Result<v1::ClusterChangeReply, PublicError> {
    let Credential::Token(token) = call.credential else {
        return Err(PublicError::new(ErrorKind::Denied, "only an operator may remove a node from the cluster"));
    };
    let message = v1::ClusterRemoveRequest { node: core.node.to_string(), force };
    ask_in_turn(core, call, token, rank_members(core), operation, message, true).await.map_err(|undone| match undone {
        HandOverError::Rejected(error) => error,
        HandOverError::Lost(node, reason) => {
            let message = format!(
                "the request to remove this node was forwarded to node {node}, which did not respond ({reason}): \
                 run the same command against another node"
            );
            PublicError::new(ErrorKind::DeadlineExceeded, message)
        }
        HandOverError::NotTaken => {
            let message = "a node cannot remove itself, and this one cannot reach its peers: run the command against \
                 another control node";
            PublicError::new(ErrorKind::Unavailable, message)
        }
    })
}

/// Asks one node after the other until one has done the request. If `again` is true, the next node is asked even if a
/// response was lost. Each node then gets only its share of the time that is left, so that a silent one does not use it
/// up.
async fn ask_in_turn<M: Message, R: Message + Default>(
    core: &Core,
    call: &Call,
    token: [u8; 32],
    nodes: Vec<(NodeId, String)>,
    operation: &'static str,
    message: M,
    again: bool,
) -> Result<R, HandOverError> {
    // The node that does the request also writes its audit entry.
    call.lock_trace().audited_elsewhere = true;
    let content = Bytes::from_owner(Zeroizing::new(message.encode_to_vec()));
    drop(message);
    let mut undone = HandOverError::NotTaken;
    let end = core.clock.monotonic().saturating_add(call.time_left(core));
    for (to_ask, (node, address)) in (1..=nodes.len() as u32).rev().zip(nodes) {
        let left = end.saturating_sub(core.clock.monotonic());
        if left.is_zero() {
            break;
        }
        let within = if again { left / to_ask } else { left };
        let request = HandOverRequest {
            cluster: core.cluster.as_bytes().to_vec(),
            from: core.node.get(),
            to: node.get(),
            operation: operation.to_owned(),
            message: content.to_vec(),
            token: token.to_vec(),
            peer: call.origin.peer.clone(),
            request: call.origin.request.clone(),
            within_ms: u32::try_from(within.as_millis()).unwrap_or(u32::MAX),
            // After a lost answer, the known one may belong to this very request.
            first_try: call.first_try && !matches!(undone, HandOverError::Lost(..)),
        };
        match ask_node(core, node, &address, request, within).await {
            Ok(reply) => {
                metrics::counter!("cinnabar_control_handed_over_total").increment(1);
                return R::decode(reply).map_err(|_| HandOverError::Rejected(unreadable("response")));
            }
            Err(HandOverError::Rejected(error)) if error.kind == ErrorKind::Locked => {}
            Err(HandOverError::NotTaken) => {}
            Err(lost @ HandOverError::Lost(..)) if again => undone = lost,
            Err(last) => return Err(last),
        }
    }
    Err(undone)
}

/// Lists the other members in the order in which to ask them: first those that hold keys and are heard now, then silent
/// ones that last held keys, then all others.
fn rank_members(core: &Core) -> Vec<(NodeId, String)> {
    let members = core.consensus.membership();
    let all = members.voters.into_iter().chain(members.learners).filter(|(node, _)| *node != core.node);
    let rank = |node: NodeId| match core.standings.last_report(node) {
        Some(known) if known.standing.unlocked && known.now => 0,
        Some(known) if known.standing.unlocked => 1,
        _ => 2,
    };
    let mut nodes: Vec<_> = all.collect();
    nodes.sort_by_cached_key(|(node, _)| (rank(*node), *node));
    nodes
}

async fn ask_node(
    core: &Core,
    node: NodeId,
    address: &str,
    request: HandOverRequest,
    within: Duration,
) -> Result<Bytes, HandOverError> {
    let channel = core.transport.channel(node, address).map_err(|_| HandOverError::NotTaken)?;
    let mut client = PeersClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);
    let late = || HandOverError::Lost(node, format!("no response within {} ms", within.as_millis()));
    let response = timeout(&*core.clock, within, client.hand_over(request)).await.ok_or_else(late)?;
    match response.map(|reply| reply.into_inner().outcome).map_err(|status| classify_failure(node, &status)) {
        Ok(Some(Outcome::Reply(reply))) => Ok(reply),
        Ok(Some(Outcome::Error(detail))) => Err(HandOverError::Rejected(
            v1::ErrorDetail::decode(detail).map_or_else(|_| unreadable("error"), PublicError::from_detail),
        )),
        Ok(None) => Err(HandOverError::Lost(node, "empty response".to_owned())),
        Err(PeerError::Unreachable { reason, .. }) => {
            tracing::debug!(%node, reason, "cannot forward a request");
            Err(HandOverError::NotTaken)
        }
        Err(error) => Err(HandOverError::Lost(node, error.to_string())),
    }
}

fn unreadable(what: &str) -> PublicError {
    PublicError::new(
        ErrorKind::Internal,
        format!("this node cannot decode the other node's {what}: upgrade both to the same version"),
    )
}
