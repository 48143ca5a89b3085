//! Opens a server's private keys before it starts. Until a keeper responds, only the health port is open, so the node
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

/// The exponential backoff between attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// How often systemd is notified that startup is not stuck.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(20);

/// Opens the keys, retrying for as long as a keeper fails. The caller holds the data directory lock.
pub(crate) async fn open_keys(store: &KeyStore, health: SocketAddr, metrics: &Metrics) -> Result<NodeKeys, Failure> {
    if !store.has_keepers() {
        return Box::pin(store.open()).await.map_err(failed);
    }

    let listen_error = |error| Failure::failed(format!("cannot listen on {health} (listen.health): {error}"));
    let (listener, _) = runtime::listen::bind_tcp("listen.health", health).await.map_err(failed)?;
    let readiness = Readiness::new();
    let stop = CancellationToken::new();
    let check = readiness.check("keepers");
    check.not_ready("waiting for a response");

    // Close the health connections on return, because the server then takes over the health port.
    let _closes_connections = stop.clone().drop_guard();
    tokio::select! {
        biased;
        opened = try_until_open(store, &check) => opened,
        never = keep_systemd_waiting(&readiness) => match never {},
        served = health::serve(listener, readiness.clone(), metrics.clone(), stop) => match served {
            Ok(_) => Err(Failure::failed("the health listener stopped")),
            Err(error) => Err(listen_error(error)),
        },
    }
}

async fn try_until_open(store: &KeyStore, check: &Check) -> Result<NodeKeys, Failure> {
    let clock = RealClock::new();
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let mut last_reason = None;

    loop {
        let reason = match Box::pin(store.open()).await {
            Err(error) if error.is_retryable() => types::with_causes(&error),
            opened => return opened.inspect(|_| tracing::info!("decrypted this node's keys")).map_err(failed),
        };

        if last_reason.as_ref() != Some(&reason) {
            tracing::error!(reason, "waiting for the keeper; startup is blocked until it responds");
            check.not_ready(reason.clone());
            process::notify_waiting(&reason, 3 * NOTIFY_INTERVAL);
            last_reason = Some(reason);
        }
        clock.sleep(backoff.next_pause()).await;
    }
}

/// Keeps extending systemd's start timeout. Otherwise systemd would restart the node, and each restart would try a
/// rejected HSM PIN again.
async fn keep_systemd_waiting(readiness: &Readiness) -> std::convert::Infallible {
    loop {
        RealClock::new().sleep(NOTIFY_INTERVAL).await;
        process::notify_waiting(&readiness.report(), 3 * NOTIFY_INTERVAL);
    }
}

/// Warns about a leftover file that would help someone who steals the disk, even though the keys are encrypted.
pub(crate) fn warn_if_left_on_disk(keys: &NodeKeys, file: Option<&Path>, danger: &str) {
    let is_left = |file: &&Path| file.metadata().is_ok_and(|found| found.len() > 0);
    if let Some(file) = file.filter(is_left)
        && keys.report().locked.is_some()
    {
        tracing::warn!(file = %file.display(), "this node's keys are encrypted, but {danger}");
    }
}
