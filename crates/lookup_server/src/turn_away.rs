//! Callers wait at a socket that systemd holds until somebody accepts them. If no listener will open there soon, this
//! module ends their connections, so that they fail like callers of a stopped node and do not hang.

use std::{convert::Infallible, time::Duration};

use futures::future::join_all;
use runtime::listen::PassedSockets;
use seams::Clock;

use crate::credentials::reject_systemd;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// systemd has this long to read its rejection.
const REJECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Ends the connections that wait now.
pub async fn turn_away_waiting(sockets: &PassedSockets) {
    sockets.close_waiting_tcp();
    // An error means that the caller is gone.
    let _ =
        tokio::time::timeout(REJECT_TIMEOUT, join_all(sockets.accept_waiting_unix().into_iter().map(reject_systemd)))
            .await;
}

/// Ends all connections until the future is dropped.
pub async fn turn_away(sockets: &PassedSockets, clock: &dyn Clock) -> Infallible {
    loop {
        // In a task of its own, a rejection is finished even if this future is dropped. Half of one would pass for a
        // credential.
        let sockets = sockets.clone();
        let _ = tokio::spawn(async move { turn_away_waiting(&sockets).await }).await;
        clock.sleep(POLL_INTERVAL).await;
    }
}
