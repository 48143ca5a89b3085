//! Compares this node's wall clock with those of a quorum of the voters, for `/readyz`.
//!
//! A wrong clock affects neither the log ([`consensus::Clocks`]) nor token validation and certificate issuance
//! ([`Core::now`], [`LookupClock`]). But TLS handshakes and the age of served data can depend on the node's own clock,
//! so callers should use another node until it is corrected. If no quorum agrees, the wrong clock cannot be identified.
//! Then all nodes stay ready, and a metric and the log report it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use consensus::ClockStatus;
use futures::future::BoxFuture;
use runtime::{health::Check, jobs::Job};
use seams::Clock;
use state::State;
use types::{UnixMillis, roughly};

use crate::core::Core;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many consecutive checks must find the clock wrong before it is reported. A corrected clock takes a moment to be
/// confirmed.
const SKEWED_CHECKS_MIN: u32 = 3;

/// The smallest amount by which cluster time must be ahead of the clocks to be reported. A smaller difference
/// disappears before anyone could react.
const LEAD_MIN: Duration = Duration::from_secs(5);

impl Core {
    /// Returns how far cluster time is ahead of the clocks. While it is ahead, edges receive no checkpoints.
    pub(crate) fn measure_time_lead(&self, state: &State) -> Option<Duration> {
        Some(state.last_time().since(self.now())).filter(|lead| *lead >= LEAD_MIN)
    }

    pub(crate) fn describe_time_lead(&self, state: &State) -> Option<String> {
        let lead = self.measure_time_lead(state)?;
        // Cluster time keeps advancing at a tenth of normal speed, so the clocks need 10/9 of the lead to catch up.
        let until = runtime::date(self.now().plus(lead * 10 / 9).get());
        Some(format!(
            "cluster time is {} ahead of the clocks, so edges get no checkpoints until {until}",
            roughly(lead)
        ))
    }
}

/// The node's clock without its lead over the quorum, so that no token expires early in a lookup. A slow clock needs no
/// correction: lookups never use a time before the last tick.
pub(crate) struct LookupClock {
    own: Arc<dyn Clock>,
    ahead_ms: AtomicU64,
}

impl LookupClock {
    pub(crate) fn new(own: Arc<dyn Clock>) -> Self {
        Self { own, ahead_ms: AtomicU64::new(0) }
    }

    fn correct(&self, status: ClockStatus) {
        let ahead_ms = match status {
            ClockStatus::Differs { ahead_ms } => u64::try_from(ahead_ms).unwrap_or(0),
            ClockStatus::Agrees => 0,
            // One peer may be down. Keeping the lead is safe, because the last tick still bounds the time.
            ClockStatus::Split | ClockStatus::Unknown => return,
        };
        self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
    }
}

impl Clock for LookupClock {
    fn wall(&self) -> UnixMillis {
        UnixMillis::new(self.own.wall().get().saturating_sub(self.ahead_ms.load(Ordering::Relaxed)))
    }

    fn monotonic(&self) -> Duration {
        self.own.monotonic()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.own.sleep(duration)
    }
}

/// Shows in `/readyz` whether this node's clock or cluster time is wrong.
pub(crate) fn watch(core: Arc<Core>, check: Check) {
    let mut skewed_checks = 0;
    check.ready();

    core.jobs.clone().watch(Job::new("check_clock", POLL_INTERVAL), move || {
        let status = core.consensus.clocks().status;
        if let Some(lookups) = &core.lookups {
            lookups.clock.correct(status);
        }

        match status {
            ClockStatus::Differs { ahead_ms } => {
                skewed_checks += 1;
                if skewed_checks >= SKEWED_CHECKS_MIN {
                    check.not_ready(describe_skew(ahead_ms));
                }
            }
            ClockStatus::Agrees | ClockStatus::Split => {
                skewed_checks = 0;
                // Stay ready even if cluster time is ahead, so that `cluster reset-time` can reach the node through a
                // load balancer.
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
    let direction = if ahead_ms < 0 { "behind" } else { "ahead of" };
    let seconds = ahead_ms.unsigned_abs() / 1000;
    format!("this node's clock is {seconds} s {direction} the clocks of most control nodes: correct it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_message_includes_direction_and_size() {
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
