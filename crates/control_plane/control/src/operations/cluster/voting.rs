//! A control node with `join.voter` requests to become a learner, and then a voter. It has already received all keys
//! when it joined.
//!
//! **Invariants**
//! 1. Only a running node is added, and only one that has caught up is promoted. So a failed join cannot cost the
//!    cluster its quorum.
//! 2. `cluster remove` is final. A node with a log never requests to be added, and a node that is not a signer is
//!    rejected.

use std::{sync::Arc, time::Duration};

use enrol::Peers;
use runtime::{
    health::Check,
    jobs::{Job, JobResult, Outcome, step},
    listen::Peer,
};
use types::Backoff;
use wire::{
    ErrorKind, PublicError,
    internal::{BecomeMemberRequest, enrol_client::EnrolClient},
};

use crate::cluster::enrol::renew::identify_member;
use crate::{core::Core, error::ApiError, operations::cluster, request::call::Call};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn start_job(core: &Arc<Core>, peers_at_join: Peers, check: Check) {
    // Back off, because each failed promotion adds entries to the audit log.
    let backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
    let job = Job { backoff, ..Job::new("become_voter", Duration::from_secs(1)) };
    core.jobs.start(job, (core.clone(), peers_at_join, check, false), |(core, peers_at_join, check, was_voter)| {
        step(request_next_role(core, peers_at_join, check, was_voter))
    });
}

async fn request_next_role(core: &Core, peers_at_join: &Peers, check: &Check, was_voter: &mut bool) -> JobResult {
    let members = core.consensus.membership();
    // The promotion is complete only once Raft has left joint consensus, which an election can delay. Until then,
    // writes also need a quorum of the previous voters, so the new voter adds no fault tolerance.
    if members.votes(core.node) && (*was_voter || !members.joint) {
        *was_voter = true;
        check.ready();
        return Ok(Outcome::Done);
    }

    // A node with a log has already been added, so its next step is promotion.
    let voter = core.consensus.status().last_log.is_some();
    if voter && (!members.is_member(core.node) || !core.is_open() || core.is_removed()) {
        check.not_ready("this node is not following the leader");
        return Ok(Outcome::Skipped);
    }

    let others = if voter {
        members.voters
    } else {
        peers_at_join.0.iter().map(|peer| (peer.node, peer.address.clone())).collect()
    };
    let mut errors = Vec::new();
    for (node, address) in others.into_iter().filter(|(node, _)| *node != core.node) {
        let mut client = EnrolClient::new(core.transport.channel(node, &address)?);
        let request = BecomeMemberRequest { voter, address: core.advertised.clone() };
        match seams::timeout(&*core.clock, RESPONSE_TIMEOUT, client.become_member(request)).await {
            Some(Ok(_)) => {
                check.not_ready(format!(
                    "waiting for the leader to reach this node at {}: check listen.advertise and the firewall",
                    core.advertised
                ));

                // Wait for the leader instead of repeating the request. Requests are rate limited, and another one
                // would not help if a firewall blocks the leader.
                let deadline = core.clock.monotonic() + RESPONSE_TIMEOUT;
                while !core.is_open() && core.clock.monotonic() < deadline {
                    core.clock.sleep(Duration::from_millis(100)).await;
                }
                return Ok(Outcome::RunAgainIn(Duration::from_millis(100)));
            }
            Some(Err(status)) => errors.push(format!("{address}: {}", PublicError::from_status(&status).message)),
            None => errors.push(format!("{address}: timed out")),
        }
    }

    check.not_ready(errors.join("; "));
    Err(errors.join("; ").into())
}

pub(crate) async fn admit(
    core: &Arc<Core>,
    call: &Call,
    peer: Option<&Peer>,
    request: BecomeMemberRequest,
) -> Result<(), ApiError> {
    let (node, _, _, state) = identify_member(core, call, peer).await?;
    let reject = |message: &str| Err(ApiError::new(ErrorKind::Precondition, message));
    let address = request
        .address
        .parse::<runtime::config::HostPort>()
        .map_err(|error| wire::parse::FieldError::malformed("address", error))?
        .to_string();

    if state.signer_set()?.is_none_or(|set| set.key_of(node).is_none()) {
        return reject("this node was removed from the cluster, or is not a control node");
    }

    let members = core.consensus.membership();
    if !request.voter && !members.votes(node) && members.address(node) != Some(&address) {
        cluster::add_on_own_request(core, call, node, address).await?;
    } else if request.voter && (members.joint || !members.votes(node)) {
        // Reject a node with a skewed clock, because two voters whose clocks disagree cannot tell which one is right.
        if core.consensus.clocks().ahead_ms(node).is_some_and(|ahead| ahead.abs() > 1000) {
            return reject("this node's clock is more than a second off: synchronise the clocks with NTP");
        }
        cluster::promote_on_own_request(core, call, node).await?;
    }
    Ok(())
}
