//! Checks whether there is a leader with a quorum, for `/readyz`, metrics and status output.

use std::{sync::Arc, time::Duration};

use runtime::{
    health::Check,
    jobs::{Job, JobResult, Outcome, step},
};
use seams::timeout;
use state::State;
use wire::ErrorKind;

use crate::{cluster::progress::is_disk_stalled, core::Core, error::ApiError};

/// Report a missing leader only after this time, which is longer than an ordinary election.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// The maximum difference between two correct clocks, including a tick's network latency.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3);
/// The timeout for querying the leader about when it last reached each member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A member counts as silent after this long without contact with the leader. An election takes a fraction of that.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const NOT_A_MEMBER: &str = "not a member of the cluster, so this node has no leader";

impl Core {
    /// Whether this node follows a leader that has a quorum. Heartbeats alone do not prove that, because both nodes may
    /// be in a minority partition, so the leader is queried about which members it reaches. A leader that does not
    /// respond is assumed to have a quorum. Returns false if this node's disk has stalled.
    pub(crate) async fn has_leader_with_quorum(&self) -> bool {
        if is_disk_stalled(&self.consensus.health()) || self.leader().await.is_none() {
            return false;
        }

        let Some(Ok(overview)) = timeout(&*self.clock, RESPONSE_TIMEOUT, self.consensus.overview()).await else {
            return true;
        };

        let members = self.consensus.membership();
        let voters = overview.progress.iter().filter(|row| members.votes(row.node));
        let reachable = voters.filter(|row| row.contact.is_some_and(|contact| contact <= CONTACT_TIMEOUT)).count();
        reachable > members.voters.len() / 2
    }

    /// Returns this node's own state, if it is not older than the lease. A node that is cut off from its quorum does
    /// not learn of revocations, so it must not identify callers by an older state.
    ///
    /// As on an edge, the state's age is the wall-clock time since the last committed tick. The age is never less than
    /// the time without a leader, so setting the clock back cannot make the state look fresh. If the clock is behind
    /// the last tick, for example after a restart with a wrong clock, the age is unknown, and the state is not used.
    pub(crate) fn state_within_lease(&self) -> Result<State, ApiError> {
        let state = self.consensus.local_state();
        let lease = state.settings()?.map_or(Duration::ZERO, |settings| Duration::from_millis(settings.lease_ms));

        let wall = self.clock.wall();
        let tick = state.last_time();
        let age = wall.since(tick).max(self.time_without_leader());
        if age <= lease && tick <= wall.plus(CLOCK_SKEW_MAX) {
            return Ok(state);
        }

        let problem =
            if is_disk_stalled(&self.consensus.health()) { "a stalled disk" } else { "no contact with a quorum" };
        let message = format!(
            "this control node has had {problem} for {} s. After {} s it stops authenticating tokens, because it could \
             miss a revocation: try another control node, and check this node's /readyz",
            age.as_secs(),
            lease.as_secs(),
        );
        Err(ApiError::new(ErrorKind::Unavailable, message))
    }

    fn name_unreachable_voters(&self) -> Vec<String> {
        let voters = self.consensus.membership().voters;
        let unreachable =
            voters.into_iter().filter(|(node, _)| *node != self.node && !self.peer_reports.is_connected(*node));
        self.name_nodes(unreachable.map(|(node, _)| node))
    }
}

/// Reports in `/readyz` and in a metric whether there is a leader with a quorum. An ordinary election is not reported.
pub(crate) fn watch(core: &Arc<Core>, check: Check) {
    core.jobs.start(Job::new("check_quorum", POLL_INTERVAL), (core.clone(), check), |(core, check)| {
        step(check_quorum(core, check))
    });
}

async fn check_quorum(core: &Core, check: &Check) -> JobResult {
    if core.leader().await.is_some() {
        metrics::gauge!("cinnabar_control_has_leader").set(1.0);
        check.ready();
    } else if core.is_removed() {
        // A non-member exports NaN rather than 0, which would trigger an alert although the cluster may have a leader.
        metrics::gauge!("cinnabar_control_has_leader").set(f64::NAN);
        check.not_ready(NOT_A_MEMBER);
    } else if core.time_without_leader() >= REPORT_AFTER {
        metrics::gauge!("cinnabar_control_has_leader").set(0.0);
        check.not_ready(explain_no_leader(core));
    }
    Ok(Outcome::Done)
}

fn explain_no_leader(core: &Core) -> String {
    if core.consensus.health().is_sidelined {
        return "this node cannot follow the leader until its disk recovers".to_owned();
    }
    if !core.consensus.is_intact() {
        return "this node follows no leader until the other voters have a quorum without it".to_owned();
    }
    if !core.consensus.membership().is_member(core.node) {
        return NOT_A_MEMBER.to_owned();
    }

    let unreachable = core.name_unreachable_voters();
    let unreachable = if unreachable.is_empty() {
        String::new()
    } else {
        format!("; unreachable from this node: {}", unreachable.join(", "))
    };
    format!(
        "no leader with a quorum for {} s, so this node cannot accept writes: start any stopped voters, and check \
         the network and this node's firewall. If the voters' addresses have changed, set `voters.moved`{unreachable}",
        core.time_without_leader().as_secs()
    )
}
