//! Finds out whether there is a leader with a quorum, for `/readyz`, for a metric, and for what operators see.

use std::{sync::Arc, time::Duration};

use runtime::{
    health::Check,
    jobs::{Job, JobResult, Outcome, step},
};
use seams::timeout;
use state::State;
use wire::{ErrorKind, PublicError};

use crate::{cluster::progress::is_disk_stalled, core::Core, error::corrupt};

/// Report a missing leader only after this time, which is longer than an ordinary election.
const TOLD_AFTER: Duration = Duration::from_secs(5);
/// Two correct clocks may differ by this much, including the time that a tick is on its way.
const SKEW: Duration = Duration::from_secs(3);
/// The leader must say within this time which members it hears.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A member counts as silent if the leader has not heard it for this long, which is several times as long as an
/// election.
const HEARD_TIMEOUT: Duration = Duration::from_secs(3);
/// Look for a leader this often.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const NO_MEMBER: &str = "not a member of the cluster, so this node has no leader";

impl Core {
    /// Returns true if this node hears a leader that has a quorum. Heartbeats alone do not prove that, because the
    /// leader and this node may be cut off together. So this asks the leader which members it hears. A leader that does
    /// not answer is assumed to have a quorum. A node whose disk has stalled cannot follow any leader.
    pub(crate) async fn is_led(&self) -> bool {
        if is_disk_stalled(&self.consensus.health()) || self.leader().await.is_none() {
            return false;
        }
        let Some(Ok(overview)) = timeout(&*self.clock, RESPONSE_TIMEOUT, self.consensus.overview()).await else {
            return true;
        };
        let members = self.consensus.membership();
        let voters = overview.progress.iter().filter(|row| members.votes(row.node));
        let heard = voters.filter(|row| row.contact.is_some_and(|contact| contact <= HEARD_TIMEOUT)).count();
        heard > members.voters.len() / 2
    }

    /// Returns this node's own state, if it is not older than the lease. A node that is cut off from its quorum does
    /// not learn of revocations, so it must not identify callers by an older state.
    ///
    /// As on an edge, the age is the time since the last tick that a quorum accepted, by the wall clock. It is at least
    /// as long as there has been no leader. Otherwise a clock that was set back would make the state look young. If the
    /// clock is behind the last tick, for example after a restart with a wrong clock, the age is unknown, and the state
    /// is not used.
    pub(crate) fn state_within_lease(&self) -> Result<State, PublicError> {
        let state = self.consensus.local_state();
        let lease = state
            .settings()
            .map_err(corrupt)?
            .map_or(Duration::ZERO, |settings| Duration::from_millis(settings.lease_ms));
        let wall = self.clock.wall();
        let tick = state.last_time();
        let age = wall.since(tick).max(self.time_without_leader());
        if age <= lease && tick <= wall.plus(SKEW) {
            return Ok(state);
        }

        let trouble =
            if is_disk_stalled(&self.consensus.health()) { "a stalled disk" } else { "no contact with a quorum" };
        let message = format!(
            "this control node has had {trouble} for {} s. After {} s it stops authenticating tokens, because it could \
             miss a revocation: try another control node, and check this node's /readyz",
            age.as_secs(),
            lease.as_secs(),
        );
        Err(PublicError::new(ErrorKind::Unavailable, message))
    }

    /// Names the other voters that this node does not hear.
    fn name_unheard_voters(&self) -> Vec<String> {
        let voters = self.consensus.membership().voters;
        let unheard = voters.into_iter().filter(|(node, _)| *node != self.node && !self.standings.is_heard(*node));
        self.name_nodes(unheard.map(|(node, _)| node))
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
        // The cluster may well have a leader, so this must raise no alarm.
        metrics::gauge!("cinnabar_control_has_leader").set(f64::NAN);
        check.not_ready(NO_MEMBER);
    } else if core.time_without_leader() >= TOLD_AFTER {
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
        return NO_MEMBER.to_owned();
    }
    let unheard = core.name_unheard_voters();
    let unheard = if unheard.is_empty() {
        String::new()
    } else {
        format!("; unreachable from this node: {}", unheard.join(", "))
    };
    format!(
        "no leader with a quorum for {} s, so this node cannot accept writes: start any stopped voters, and check \
         the network and this node's firewall. If the voters' addresses have changed, set `voters.moved`{unheard}",
        core.time_without_leader().as_secs()
    )
}
