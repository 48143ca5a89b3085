//! Runs the followers that the product's supervisor starts.
//!
//! On a real edge, a hung disk blocks the follower's thread. There is only one thread here, so that follower is not
//! polled instead, and a disk operation counts as running meanwhile.

use std::{
    future::poll_fn,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::Duration,
};

use feed::{FeedError, Follower, FollowerHost, FollowerStatus, Handoff};
use futures::future::BoxFuture;
use openraft::AsyncRuntime;
use seams::Disk;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use types::NodeId;

use crate::{
    disk::NodeDisk,
    runtime::{NodeRuntime, lock},
    voter::Shared,
};

const HANG_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct SimHost {
    pub(super) node: NodeId,
    pub(super) disk: NodeDisk,
    pub(super) handoff: Arc<Handoff>,
    pub(super) shared: Shared,
    /// One for each follower that this process has run.
    pub(super) statuses: Mutex<Vec<watch::Receiver<FollowerStatus>>>,
    /// Set when an upstream has proved that this node was revoked.
    pub(super) knows_revocation: AtomicBool,
}

impl SimHost {
    pub(super) fn count_rejected_messages(&self) -> u64 {
        lock(&self.statuses).iter().map(|status| status.borrow().faults).sum()
    }
}

impl FollowerHost for SimHost {
    fn run_follower(&self, follower: Follower, stop: CancellationToken) -> BoxFuture<'static, Result<(), FeedError>> {
        lock(&self.statuses).push(follower.status());
        if follower.is_standby() {
            self.shared.history.event(format_args!("edge {} follows in memory", self.node));
            self.shared.history.count("standbys started");
            return Box::pin(follower.run(stop));
        }

        let running = pause_while_hung(Box::pin(follower.run(stop)), self.disk.clone(), self.handoff.clone());
        let node = self.node;
        let shared = self.shared.clone();
        Box::pin(async move {
            running.await.inspect_err(|error| {
                shared.history.event(format_args!("edge {node} has lost its disk: {}", types::with_causes(error)));
                shared.history.count("followers opened again");
                shared.oracle.on_edge_reopen(node);
            })
        })
    }

    fn record_revocation(&self) -> bool {
        self.knows_revocation.store(true, Ordering::Relaxed);
        true
    }
}

async fn pause_while_hung<T>(mut work: BoxFuture<'static, T>, disk: NodeDisk, handoff: Arc<Handoff>) -> T {
    loop {
        let until_hung =
            poll_fn(|context| if disk.is_hung() { Poll::Ready(None) } else { work.as_mut().poll(context).map(Some) });
        if let Some(result) = until_hung.await {
            return result;
        }

        let _operation = handoff.disk.start();
        while disk.is_hung() {
            NodeRuntime::sleep(HANG_POLL_INTERVAL).await;
        }
    }
}
