//! Reports in `/readyz` and `/livez` whether this node applies entries, and whether its disk responds. If the disk
//! stalls while the other voters form a healthy quorum, the node is *sidelined*, and also stops serving lookups.

use std::{sync::Arc, time::Duration};

use consensus::Health;
use runtime::{health::Check, jobs::Job};
use types::roughly;

use crate::core::Core;

/// A node counts as stalled if it applies no log entry for this long. A healthy node applies a tick every second, and
/// the threshold leaves time to replace a stalled leader.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(6);
const DISK_STALLED_AFTER: Duration = Duration::from_secs(3);
/// `/livez` fails when a disk write has hung for this long, provided that the other voters form a quorum.
const DEAD_AFTER: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) fn is_disk_stalled(health: &Health) -> bool {
    health.is_sidelined || health.disk_latency >= DISK_STALLED_AFTER
}

pub(crate) fn watch(core: &Arc<Core>, check: Check) {
    let consensus = core.consensus.clone();
    let history = core.history.clone();
    let lookups = core.lookups.clone();
    core.jobs.watch(Job::new("check_progress", CHECK_INTERVAL), move || {
        let health = consensus.health();
        if let Some(lookups) = &lookups {
            lookups.serving().set_suspended(health.is_sidelined || history.is_lost());
        }
        report(&health, &check);
    });
}

fn report(health: &Health, check: &Check) {
    let disk =
        || format!("a write to this node's disk has taken {}: check `journalctl -k`", roughly(health.disk_latency));
    let idle = || format!("no log entry has been applied for {}", roughly(health.idle_for));
    let is_idle = health.idle_for >= STALLED_AFTER;

    if health.is_sidelined && health.disk_latency >= DEAD_AFTER {
        check.not_alive(disk());
    } else if health.is_sidelined || is_idle && is_disk_stalled(health) {
        check.not_ready(disk());
    } else if is_idle && health.is_transferring {
        check.ready_with_limits(format!("{}, while a large entry or a snapshot crosses a slow link", idle()));
    } else if is_idle {
        check.not_ready(format!("{}: run `cinnabar doctor`", idle()));
    } else if is_disk_stalled(health) {
        check.ready_with_limits(disk());
    } else {
        check.ready();
    }
}

#[cfg(test)]
mod tests {
    use runtime::health::Readiness;

    use super::*;

    /// The probe fails only while the other voters form a quorum.
    #[test]
    fn hung_disk_fails_the_liveness_probe() {
        let long = Duration::from_secs(100);
        let stalled = Health { idle_for: long, ..Health::default() };
        let probe = |health: Health| {
            let readiness = Readiness::new();
            report(&health, &readiness.check("progress"));
            [readiness.is_ready(), readiness.is_alive()]
        };

        assert_eq!(probe(stalled.clone()), [false, true]);
        assert_eq!(probe(Health { is_transferring: true, ..stalled.clone() }), [true, true]);
        assert_eq!(probe(Health { disk_latency: long, ..stalled.clone() }), [false, true]);
        assert_eq!(probe(Health { disk_latency: long, is_sidelined: true, ..stalled }), [false, false]);
    }
}
