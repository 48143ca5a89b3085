//! Compares this node's wall clock with those of a quorum of the voters, for `/readyz`.
//!
//! A wrong clock harms neither the log ([`consensus::Clocks`]) nor the judgement of tokens and the certificates that
//! this node issues ([`Core::now`]). But handshakes and the age of what it serves depend on the node's own clock. So
//! callers should ask another node until the clock is right. If no quorum agrees, nobody knows who is wrong. Then all
//! nodes stay ready, and a metric and the log report it.

use std::{sync::Arc, time::Duration};

use consensus::ClockStatus;
use runtime::{health::Check, jobs::Job};
use state::State;
use types::roughly;

use crate::core::Core;

/// The clock is checked this often, and must be wrong this many times in a row. A clock that was just set is not yet
/// known to be right.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const LOOKS: u32 = 3;

/// A smaller lead of cluster time passes before anybody could act on it.
const LEAD_MIN: Duration = Duration::from_secs(5);

impl Core {
    /// Returns how far cluster time is ahead of the clocks. Edges get no checkpoints meanwhile.
    pub(crate) fn measure_time_lead(&self, state: &State) -> Option<Duration> {
        Some(state.last_time().since(self.now())).filter(|lead| *lead >= LEAD_MIN)
    }

    pub(crate) fn describe_time_lead(&self, state: &State) -> Option<String> {
        let lead = self.measure_time_lead(state)?;
        // Cluster time keeps running at a tenth of its speed.
        let until = runtime::date(self.now().plus(lead * 10 / 9).get());
        Some(format!(
            "cluster time is {} ahead of the clocks, so edges get no checkpoints until {until}",
            roughly(lead)
        ))
    }
}

/// Shows in `/readyz` whether this node's clock or cluster time is wrong.
pub(crate) fn watch(core: Arc<Core>, check: Check) {
    let mut wrong = 0;
    check.ready();
    core.jobs.clone().watch(Job::new("check_clock", POLL_INTERVAL), move || {
        match core.consensus.clocks().standing {
            ClockStatus::Differs { ahead_ms } => {
                wrong += 1;
                if wrong >= LOOKS {
                    check.not_ready(describe_skew(ahead_ms));
                }
            }
            ClockStatus::Agrees | ClockStatus::Split => {
                wrong = 0;
                // The node stays ready, because the fix must get through a load balancer.
                match core.describe_time_lead(&core.consensus.local_state()) {
                    Some(lead) => check
                        .ready_with_limits(format!("{lead}: check the clocks, then run `cinnabar cluster reset-time`")),
                    None => check.ready(),
                }
            }
            // Nothing new is known, so the check stays as it is.
            ClockStatus::Unknown => {}
        }
    });
}

fn describe_skew(ahead_ms: i64) -> String {
    let way = if ahead_ms < 0 { "behind" } else { "ahead of" };
    let seconds = ahead_ms.unsigned_abs() / 1000;
    format!("this node's clock is {seconds} s {way} the clocks of most control nodes: correct it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn obstacle_says_which_way_and_how_far() {
        assert_eq!(
            describe_skew(3_600_400),
            "this node's clock is 3600 s ahead of the clocks of most control nodes: correct it"
        );
        assert_eq!(
            describe_skew(-1_500),
            "this node's clock is 1 s behind the clocks of most control nodes: correct it"
        );
    }
}
