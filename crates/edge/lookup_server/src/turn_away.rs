//! Connections to a socket that systemd holds are queued until a process accepts them. If no listener will start soon,
//! this module closes them, so that clients fail as they would with a stopped node instead of hanging.

use std::{convert::Infallible, time::Duration};

use futures::future::join_all;
use runtime::listen::PassedSockets;
use seams::Clock;

use crate::credentials::reject_systemd;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long systemd may take to read the oversized response that rejects its credential request.
const REJECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Closes the connections that are queued now.
pub async fn turn_away_waiting(sockets: &PassedSockets) {
    sockets.close_waiting_tcp();
    // Ignore errors, which mean that the client has disconnected.
    let _ =
        tokio::time::timeout(REJECT_TIMEOUT, join_all(sockets.accept_waiting_unix().into_iter().map(reject_systemd)))
            .await;
}

/// Closes all incoming connections until the future is dropped.
pub async fn turn_away(sockets: &PassedSockets, clock: &dyn Clock) -> Infallible {
    loop {
        // Spawn a task, so that a rejection is written in full even if this future is dropped. systemd would accept a
        // partial one as a credential.
        let sockets = sockets.clone();
        let _ = tokio::spawn(async move { turn_away_waiting(&sockets).await }).await;
        clock.sleep(POLL_INTERVAL).await;
    }
}
