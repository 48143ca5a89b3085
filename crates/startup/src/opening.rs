//! Opens a server's private keys before it starts. While no keeper answers, only the health port is open, so the node
//! cannot vote.

use std::{net::SocketAddr, path::Path, time::Duration};

use cli_core::{Failure, failed};
use keeper::{KeyStore, NodeKeys};
use runtime::{
    RealClock,
    health::{self, Check, Readiness},
    process,
    telemetry::Metrics,
};
use seams::Clock;
use tokio_util::sync::CancellationToken;
use types::Backoff;

/// Pauses between two attempts. Each is twice as long as the one before.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// systemd hears this often that the start is not stuck.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(20);

/// Opens the keys, and waits for as long as a keeper is at fault. The caller holds the lock of the data directory.
pub(crate) async fn open_keys(store: &KeyStore, health: SocketAddr, metrics: &Metrics) -> Result<NodeKeys, Failure> {
    if !store.has_keepers() {
        return Box::pin(store.open()).await.map_err(failed);
    }
    let unbound = |error| Failure::failed(format!("cannot listen on {health} (listen.health): {error}"));
    let (listener, _) = runtime::listen::bind_tcp("listen.health", health).await.map_err(failed)?;
    let readiness = Readiness::new();
    let stop = CancellationToken::new();
    let check = readiness.check("keepers");
    check.not_ready("waiting for a response");
    // The server takes the port over when this returns.
    let _closes_connections = stop.clone().drop_guard();
    tokio::select! {
        biased;
        opened = try_until_open(store, &check) => opened,
        never = keep_systemd_waiting(&readiness) => match never {},
        ended = health::serve(listener, readiness.clone(), metrics.clone(), stop) => Err(ended.err().map_or_else(|| Failure::failed("the \
            health listener stopped"), unbound)),
    }
}

async fn try_until_open(store: &KeyStore, check: &Check) -> Result<NodeKeys, Failure> {
    let clock = RealClock::new();
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    let mut said = None;
    loop {
        let reason = match Box::pin(store.open()).await {
            Err(error) if error.is_worth_waiting() => types::with_causes(&error),
            opened => return opened.inspect(|_| tracing::info!("decrypted this node's keys")).map_err(failed),
        };
        if said.as_ref() != Some(&reason) {
            tracing::error!(reason, "waiting for the keeper; startup is blocked until it responds");
            check.not_ready(reason.clone());
            process::notify_waiting(&reason, 3 * NOTIFY_INTERVAL);
            said = Some(reason);
        }
        clock.sleep(backoff.next_pause()).await;
    }
}

/// Without this, systemd would restart the node after its start timeout, and each restart would try a rejected PIN
/// again.
async fn keep_systemd_waiting(readiness: &Readiness) -> std::convert::Infallible {
    loop {
        RealClock::new().sleep(NOTIFY_INTERVAL).await;
        process::notify_waiting(&readiness.report(), 3 * NOTIFY_INTERVAL);
    }
}

/// Warns about a file that would help the thief of a disk whose keys are locked.
pub(crate) fn warn_if_left(keys: &NodeKeys, file: Option<&Path>, danger: &str) {
    let is_left = |file: &&Path| file.metadata().is_ok_and(|found| found.len() > 0);
    if let Some(file) = file.filter(is_left).filter(|_| keys.report().locked.is_some()) {
        tracing::warn!(file = %file.display(), "this node's keys are encrypted, but {danger}");
    }
}
