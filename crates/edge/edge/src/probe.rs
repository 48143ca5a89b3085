//! Periodically checks that calls get through the relays to a control node. Working replication does not prove that.
//! Real calls are rare, so without this probe a broken tunnel would go unnoticed until a rollout stalls or a
//! certificate expires.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use seams::{Entropy, sleep_aligned};
use types::{Backoff, jitter_between};

use crate::{
    reporter::{Reporter, rollout_health},
    status::StatusSource,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between two probes. It is long because each probe costs a control node a TLS handshake.
const PROBE_INTERVAL: Duration = Duration::from_secs(600);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));

/// Probes the tunnel to the control plane periodically and on request, until the future is dropped.
pub(crate) async fn probe_tunnel(source: Arc<StatusSource>, reporter: Reporter, entropy: Arc<dyn Entropy>) {
    let clock = &reporter.clock;
    let probe = reporter.upstreams.probe();
    let mut due = Duration::ZERO;
    let mut failures = 0;

    loop {
        sleep_aligned(&**clock, POLL_INTERVAL).await;

        // Do not probe while no checkpoints arrive. The whole control plane may be down, so a failure would not mean
        // that the tunnel is broken.
        if !source.read_status().has_recent_checkpoint() {
            due = Duration::ZERO;
            failures = 0;
        } else if probe.is_wanted.swap(false, Ordering::Relaxed) || clock.monotonic() >= due {
            failures = if rollout_health::send_all(&reporter, &[]).await.is_ok() { 0 } else { failures + 1 };
            let pause = if failures == 0 { PROBE_INTERVAL } else { RETRY.pause_after(failures.min(8) - 1) };
            due = clock.monotonic() + jitter_between(pause / 2, pause, entropy.number());
        }

        probe.is_failing.store(failures >= 2, Ordering::Relaxed);
    }
}
