//! Gives the follower its thread, and describes its health.

use feed::{FeedError, Follower, FollowerHealth, FollowerHost, SyncState};
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::publish::StatePublisher;

impl FollowerHost for StatePublisher {
    fn run_follower(&self, follower: Follower, stop: CancellationToken) -> BoxFuture<'static, Result<(), FeedError>> {
        Box::pin(run_on_own_thread(follower, stop))
    }

    fn record_revocation(&self) -> bool {
        self.revoke_node("a control node sent the signed revocation")
    }
}

/// Runs the follower on a dedicated thread with its own event loop. An incoming change set therefore wakes only this
/// thread, and the follower's fsyncs never delay lookups or relaying. Dropping this future drops the follower.
async fn run_on_own_thread(follower: Follower, stop: CancellationToken) -> Result<(), FeedError> {
    let dropped = CancellationToken::new();
    let _guard = dropped.clone().drop_guard();

    let thread = tokio::task::spawn_blocking(move || {
        let event_loop = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let event_loop =
            event_loop.map_err(|source| FeedError::Disk { operation: "opening the follower's event loop", source })?;

        let result = event_loop.block_on(dropped.run_until_cancelled(Box::pin(follower.run(stop))));
        // Do not wait for a DNS lookup that may be hanging.
        event_loop.shutdown_background();
        result.unwrap_or(Err(FeedError::Lost))
    });
    thread.await.unwrap_or(Err(FeedError::Lost))
}

/// Describes the progress of the snapshot download, if one is pending.
pub(crate) fn describe_progress(health: &FollowerHealth) -> Option<String> {
    let FollowerHealth::Running(status) = health else { return None };
    status.borrow().progress.as_ref().map(ToString::to_string)
}

/// Describes why replication is not running, if it is not.
pub(crate) fn describe_problem(health: &FollowerHealth) -> Option<String> {
    match health {
        FollowerHealth::Opening => None,
        FollowerHealth::Running(status) => {
            let status = status.borrow();
            let why = status.last_error.as_deref().unwrap_or("connecting");
            (status.sync != SyncState::Following).then(|| format!("not connected to the control plane: {why}"))
        }
        FollowerHealth::Failed(error) => Some(format!("not replicating: {error}")),
    }
}
