//! Starts a failover as soon as the leader's process has exited, instead of waiting for its heartbeats to time out.
//!
//! The kernel closes a dead process's connections and rejects new ones. Only `ECONNREFUSED` counts as evidence. A busy
//! leader, a lossy network or a power loss causes timeouts, which are left to Raft.

use std::{sync::Arc, time::Duration};

use tokio::sync::Notify;

use super::transport::Probe;
use crate::core::Core;

/// How many times the leader's port is probed. A dying process may close its listener slightly later than its other
/// sockets.
const PROBES_MAX: u32 = 3;
const PROBE_PAUSE: Duration = Duration::from_millis(20);

/// Held by an append stream, to wake [`watch`] when the stream closes for any reason.
pub(super) struct NotifyOnDrop(pub(super) Arc<Notify>);

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

pub(super) async fn watch(core: &Core, stream_closed: &Notify) {
    loop {
        stream_closed.notified().await;

        let status = core.consensus.status();
        let Some((leader, address)) =
            status.voters.iter().find(|(voter, _)| Some(*voter) == status.leader && *voter != core.node)
        else {
            continue;
        };

        for _ in 0..PROBES_MAX {
            match core.transport.probe(*leader, address).await {
                Probe::Responded => break,
                Probe::Unclear => core.clock.sleep(PROBE_PAUSE).await,
                Probe::ConnectionRefused => {
                    tracing::warn!(
                        %leader,
                        term = status.term,
                        "the leader refuses connections; asking the other voters for an election"
                    );
                    core.consensus.replace_leader(*leader, status.term).await;
                    break;
                }
            }
        }
    }
}
