//! Triggers snapshot files: when one is due, on request, and at shutdown.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::{Either, select};
use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _};

use crate::{
    Runtime,
    error::{ReadError, StopReason},
    voter::Voter,
};

/// How often to check whether a requested snapshot file exists, and to request it again. openraft ignores a request
/// while it is writing an earlier snapshot.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl<R: Runtime> Voter<R> {
    /// Writes a snapshot file whenever one is due, until the voter stops.
    pub(crate) async fn write_snapshots_when_due(self: Arc<Self>) {
        loop {
            if matches!(
                select(pin!(self.core.stopped.wait()), pin!(self.core.snapshot_due.notified())).await,
                Either::Left(_)
            ) {
                return;
            }

            let state_bytes = self.core.visible.lock().stored_bytes();
            let is_still_due = self.core.replay.lock().is_snapshot_due(state_bytes);
            if is_still_due && let Err(fatal) = self.raft.trigger().snapshot().await {
                return self.record_fatal(&fatal);
            }

            // Request the log purge without waiting for the snapshot. This is safe, because openraft never purges
            // beyond its newest snapshot.
            let purgeable = self.core.retention.lock().purgeable.take();
            if let Some(index) = purgeable
                && let Err(fatal) = self.raft.trigger().purge_log(index).await
            {
                return self.record_fatal(&fatal);
            }

            R::sleep(POLL_INTERVAL).await;
        }
    }

    /// Writes a snapshot file that covers everything applied so far. Returns when it is durable.
    pub(crate) async fn write_snapshot_now(&self) -> Result<(), ReadError> {
        self.check_running().map_err(ReadError::Stopped)?;

        let applied = self.raft.metrics().borrow_watched().last_applied;
        *self.core.snapshot_error.lock() = None;
        self.core.snapshot_requested.store(true, Ordering::Relaxed);

        let deadline = R::Instant::now() + self.timing.deadline;
        while self.raft.metrics().borrow_watched().snapshot < applied {
            self.check_running().map_err(ReadError::Stopped)?;
            if let Some(reason) = self.core.snapshot_error.lock().clone() {
                return Err(ReadError::Unavailable { reason });
            }
            if R::Instant::now() >= deadline {
                return Err(ReadError::Unavailable {
                    reason: format!("no snapshot file was written within {:?}", self.timing.deadline),
                });
            }

            if self.core.snapshot_requested.load(Ordering::Relaxed) {
                self.raft
                    .trigger()
                    .snapshot()
                    .await
                    .map_err(|fatal| ReadError::Stopped(StopReason(fatal.to_string())))?;
            }
            R::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Writes a snapshot file if the next startup would otherwise have to replay a long or corrupt log.
    pub(crate) async fn write_snapshot_before_stop(&self) {
        let state_bytes = self.core.visible.lock().stored_bytes();
        let is_due = self.core.replay.lock().is_snapshot_due_at_stop(state_bytes)
            || self.core.scrub.has_corrupt_log.load(Ordering::Relaxed);
        if is_due && let Err(ReadError::Unavailable { reason }) = self.write_snapshot_now().await {
            tracing::warn!(
                reason,
                "stopping without a new snapshot file. No data is lost, but the next start takes longer"
            );
        }
    }
}
