//! Forwards a request that this node cannot execute to another control node. Three kinds of request are forwarded: a
//! write for which this node lacks the keys, the removal of this node, and a scope edit that must run on the leader.
//!
//! The whole request goes to the other node over mutual TLS, including the plaintext, and the response comes back. The
//! caller is checked twice. This node checks it first. The other node gets only the hash of the caller's token, looks
//! it up in its own state, and checks the caller again, as does `apply`. It accepts such requests only from registered
//! control nodes, which it identifies by the certificate of the connection.
//!
//! **Invariants**
//! 1. A request is forwarded at most one hop. If the receiver also lacks the keys, it returns an error and the sender
//!    tries the next node.
//! 2. If a node may have executed a request, another node is tried only if the request is idempotent. That holds for
//!    requests with an id, which `apply` deduplicates, and for the removal of a node.
//! 3. The copy of the request is wiped when the response arrives. Transport buffers are wiped when they are freed.
//! 4. A node of an earlier release never executes a request with a field that it does not know: see [`Requirement`].

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use consensus::PeerError;
use prost::Message;
use seams::timeout;
use tonic::Code;
use types::NodeId;
use wire::{
    ErrorKind, PublicError, REQUEST_BYTES_MAX,
    internal::{HandOverRequest, hand_over_reply::Outcome, peers_client::PeersClient},
    reason,
    requirement::Requirement,
    rpc::Payload,
    v1,
};
use zeroize::Zeroizing;

use crate::{
    cluster::peers::classify_failure,
    core::Core,
    error::ApiError,
    request::call::{Call, Credential},
};

/// The maximum number of bytes that forwarding adds to a request.
const ENVELOPE_BYTES_MAX: usize = 4096;
/// A REST request has its values twice.
pub(crate) const MESSAGE_BYTES_MAX: usize = 2 * REQUEST_BYTES_MAX + ENVELOPE_BYTES_MAX;
/// How long this node waits to apply a forwarded write before it responds, so that the caller can read the write here.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Why forwarding to one node, or to all nodes, failed.
enum HandOverError {
    /// The node rejected the request. Trying another node helps only if the error is `Locked`.
    Rejected(ApiError),
    /// The node's response was lost, so it may have executed the request.
    Lost(NodeId, String),
    /// The node's release does not know the operation, or one of the request's fields.
    TooOld(&'static Requirement),
    NotAccepted,
}

/// Forwards the request to a control node that holds the keys.
pub(crate) async fn hand_over<M: Payload, R: Payload>(
    core: Arc<Core>,
    call: Call,
    operation: &'static str,
    message: M,
) -> Result<R, ApiError> {
    decode_reply(hand_over_encoded(&core, &call, operation, encode_message(message)).await?)
}

/// This is not generic, so it is compiled once instead of once for each write operation.
async fn hand_over_encoded(
    core: &Core,
    call: &Call,
    operation: &'static str,
    content: Bytes,
) -> Result<Bytes, ApiError> {
    let Credential::Token(token) = call.credential else {
        return Err(ApiError::new(
            ErrorKind::Locked,
            "this node is locked, and only forwards requests that carry an operator token",
        ));
    };

    // Authenticate the caller before forwarding. The receiving node checks the caller again.
    core.find(call, |_, _| Ok(())).await?;

    let is_idempotent = call.sent.is_some();
    match try_each_node(core, call, token, rank_members(core), operation, content, is_idempotent).await {
        Ok(reply) => {
            // Wait briefly for this node to apply the write, so that the caller can read it here. A timeout is
            // harmless, because reads consult the leader anyway.
            timeout(&*core.clock, APPLY_TIMEOUT.min(call.time_left(core)), core.newest_state()).await;
            Ok(reply)
        }
        Err(HandOverError::Rejected(error)) => Err(error),
        Err(HandOverError::Lost(node, reason)) => Err(explain_lost_response(node, &reason)),
        Err(HandOverError::TooOld(requirement)) => Err(requirement.reject_old_node().into()),
        Err(HandOverError::NotAccepted) => Err(ApiError::new(
            ErrorKind::Locked,
            "this node is locked and cannot reach an unlocked control node. If all are locked, install the root \
             key on one, restart it, and try again",
        )
        .with_reason(reason::ALL_LOCKED)),
    }
}

/// Forwards the request to the leader.
pub(crate) async fn hand_to_leader<M: Payload, R: Payload>(
    core: &Core,
    call: &Call,
    leader: NodeId,
    operation: &'static str,
    message: M,
) -> Result<R, ApiError> {
    core.find(call, |_, _| Ok(())).await?;
    let Credential::Token(token) = call.credential else {
        return Err(ApiError::new(ErrorKind::Denied, "only an operator may make this change"));
    };

    let nodes = rank_members(core).into_iter().filter(|(node, _)| *node == leader).collect();
    let result = try_each_node(core, call, token, nodes, operation, encode_message(message), false).await;
    let reply = result.map_err(|failure| match failure {
        HandOverError::Rejected(error) => error,
        HandOverError::Lost(node, reason) => explain_lost_response(node, &reason),
        HandOverError::TooOld(requirement) => requirement.reject_old_node().into(),
        HandOverError::NotAccepted => {
            ApiError::new(ErrorKind::Unavailable, "this node cannot reach the leader, so nothing was changed")
        }
    })?;
    decode_reply(reply)
}

fn encode_message(message: impl Payload) -> Bytes {
    Bytes::from_owner(Zeroizing::new(message.to_vec()))
}

fn decode_reply<R: Payload>(reply: Bytes) -> Result<R, ApiError> {
    R::from_bytes(reply).map_err(|_| unreadable("response"))
}

fn explain_lost_response(node: NodeId, reason: &str) -> ApiError {
    let message =
        format!("the request was forwarded to node {node}, which did not respond ({reason}): it may have been applied");
    ApiError::new(ErrorKind::DeadlineExceeded, message)
}

/// Forwards this node's removal to another node. A removed node receives no further log entries, so it could not finish
/// its own removal.
pub(crate) async fn remove_this_node(
    core: &Core,
    call: &Call,
    operation: &'static str,
    force: bool,
) -> Result<v1::ClusterChangeReply, ApiError> {
    let Credential::Token(token) = call.credential else {
        return Err(ApiError::new(ErrorKind::Denied, "only an operator may remove a node from the cluster"));
    };

    let content = encode_message(v1::ClusterRemoveRequest { node: core.node.to_string(), force });
    let result = try_each_node(core, call, token, rank_members(core), operation, content, true).await;
    let reply = result.map_err(|failure| match failure {
        HandOverError::Rejected(error) => error,
        HandOverError::Lost(node, reason) => {
            let message = format!(
                "the request to remove this node was forwarded to node {node}, which did not respond ({reason}): \
                 run the same command against another node"
            );
            ApiError::new(ErrorKind::DeadlineExceeded, message)
        }
        HandOverError::TooOld(requirement) => requirement.reject_old_node().into(),
        HandOverError::NotAccepted => {
            let message = "a node cannot remove itself, and this one cannot reach its peers: run the command against \
                 another control node";
            ApiError::new(ErrorKind::Unavailable, message)
        }
    })?;
    decode_reply(reply)
}

/// Tries the nodes in order until one executes the request. An idempotent request moves on to the next node even after
/// a lost response. Each node then gets only a share of the remaining time, so that an unresponsive one cannot use it
/// all.
async fn try_each_node(
    core: &Core,
    call: &Call,
    token: [u8; 32],
    nodes: Vec<(NodeId, String)>,
    operation: &'static str,
    content: Bytes,
    is_idempotent: bool,
) -> Result<Bytes, HandOverError> {
    // Do not audit the request on this node, because the node that it is forwarded to writes the audit entry.
    call.lock_trace().audited_elsewhere = true;

    let requirement =
        Requirement::find(operation, &content).or(call.proposal_note.as_ref().map(|_| Requirement::PROPOSAL));
    let mut failure = HandOverError::NotAccepted;
    let deadline = core.clock.monotonic().saturating_add(call.time_left(core));
    for (nodes_left, (node, address)) in (1..=nodes.len() as u32).rev().zip(nodes) {
        let time_left = deadline.saturating_sub(core.clock.monotonic());
        if time_left.is_zero() {
            break;
        }

        let attempt_timeout = if is_idempotent { time_left / nodes_left } else { time_left };
        let request = HandOverRequest {
            cluster: core.cluster.as_bytes().to_vec(),
            from: core.node.get(),
            to: node.get(),
            operation: requirement.map_or_else(|| operation.to_owned(), |needed| needed.name_call(operation)),
            message: content.to_vec(),
            request_content: call.request_content.as_deref().cloned().unwrap_or_default(),
            proposal_note: call.proposal_note.clone(),
            accepted_warnings: call.accepted_warnings.clone(),
            token: token.to_vec(),
            peer: call.origin.peer.clone(),
            request: call.origin.request.clone(),
            within_ms: u32::try_from(attempt_timeout.as_millis()).unwrap_or(u32::MAX),
            // After a lost response, send the request as a retry, because it may already have been applied.
            first_try: call.first_try && !matches!(failure, HandOverError::Lost(..)),
        };

        match send_to_node(core, call, node, &address, request, requirement, attempt_timeout).await {
            Ok(reply) => {
                metrics::counter!("cinnabar_control_handed_over_total").increment(1);
                return Ok(reply);
            }
            Err(HandOverError::Rejected(error)) if error.kind == ErrorKind::Locked => {}
            Err(HandOverError::NotAccepted) => {}
            // After a lost response, the caller must not hear that nothing was changed.
            Err(HandOverError::TooOld(_)) if matches!(failure, HandOverError::Lost(..)) => {}
            Err(too_old @ HandOverError::TooOld(_)) => failure = too_old,
            Err(lost @ HandOverError::Lost(..)) if is_idempotent => failure = lost,
            Err(last) => return Err(last),
        }
    }
    Err(failure)
}

/// Lists the other members in order of preference: connected and unlocked, then silent but last known to be unlocked,
/// then the rest.
fn rank_members(core: &Core) -> Vec<(NodeId, String)> {
    let members = core.consensus.membership();
    let all = members.voters.into_iter().chain(members.learners).filter(|(node, _)| *node != core.node);
    let rank = |node: NodeId| match core.peer_reports.last_report(node) {
        Some(report) if report.status.unlocked && report.is_connected => 0,
        Some(report) if report.status.unlocked => 1,
        _ => 2,
    };

    let mut nodes: Vec<_> = all.collect();
    nodes.sort_by_cached_key(|(node, _)| (rank(*node), *node));
    nodes
}

async fn send_to_node(
    core: &Core,
    call: &Call,
    node: NodeId,
    address: &str,
    request: HandOverRequest,
    requirement: Option<&'static Requirement>,
    attempt_timeout: Duration,
) -> Result<Bytes, HandOverError> {
    let channel = core.transport.channel(node, address).map_err(|_| HandOverError::NotAccepted)?;
    let mut client = PeersClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);
    let timed_out = || HandOverError::Lost(node, format!("no response within {} ms", attempt_timeout.as_millis()));
    let response = timeout(&*core.clock, attempt_timeout, client.hand_over(request)).await.ok_or_else(timed_out)?;

    // This is how a node rejects an operation that it does not know. The error of an operation comes inside a reply.
    if let Some(requirement) = requirement
        && response.as_ref().is_err_and(|status| status.code() == Code::InvalidArgument)
    {
        return Err(HandOverError::TooOld(requirement));
    }

    let outcome = response.map(|response| {
        let reply = response.into_inner();
        let mut warnings = v1::Warnings::read_from(&reply.warnings);
        if warnings.is_empty() {
            warnings.extend(reply.warning_messages.into_iter().map(|message| v1::Warning::new("", message)));
        }
        call.lock_trace().warnings.extend(warnings);
        reply.outcome
    });
    match outcome.map_err(|status| classify_failure(node, &status)) {
        Ok(Some(Outcome::Reply(reply))) => Ok(reply),
        Ok(Some(Outcome::Error(detail))) => Err(HandOverError::Rejected(
            v1::ErrorDetail::decode(detail)
                .map_or_else(|_| unreadable("error"), |detail| PublicError::from_detail(detail).into()),
        )),
        Ok(None) => Err(HandOverError::Lost(node, "empty response".to_owned())),
        Err(PeerError::Unreachable { reason, .. }) => {
            tracing::debug!(%node, reason, "cannot forward a request");
            Err(HandOverError::NotAccepted)
        }
        Err(error) => Err(HandOverError::Lost(node, error.to_string())),
    }
}

fn unreadable(what: &str) -> ApiError {
    ApiError::new(
        ErrorKind::Internal,
        format!("this node cannot decode the other node's {what}: upgrade both to the same version"),
    )
}
