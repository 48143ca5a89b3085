//! A follower reports its status to the rest of the edge.

use types::{Position, UnixMillis};

use super::{FollowerCore, SnapshotProgress};
use crate::FeedError;

/// The state of a follower towards the control plane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncState {
    /// The follower has published nothing yet.
    #[default]
    NotSynced,
    /// Readers see a state, but no stream is open.
    Alone,
    /// A stream is open, and its changes are applied.
    Following,
}

#[derive(Clone, Debug, Default)]
pub struct FollowerStatus {
    pub sync: SyncState,
    pub durable: Option<Position>,
    /// The position that readers see.
    pub published: Option<Position>,
    /// The time of the last verified checkpoint.
    pub checkpoint: Option<UnixMillis>,
    /// The upstream that sends the stream now.
    pub peer: Option<String>,
    /// The progress of the snapshot that this stream brings.
    pub progress: Option<SnapshotProgress>,
    /// The reason why the last stream ended, with all causes.
    pub last_error: Option<String>,
    /// The name of the last fault that ended a stream.
    pub last_fault: Option<&'static str>,
    /// The number of streams that a fault has ended.
    pub faults: u64,
}

impl FollowerStatus {
    /// Copies the positions from `core`. `sync` counts only if readers see a state.
    pub(super) fn record_progress(&mut self, core: &FollowerCore, sync: SyncState) {
        self.durable = core.synced().map(|synced| synced.position);
        self.published = core.published();
        self.checkpoint = core.checkpoint_time();
        self.progress = core.progress();
        self.sync = if self.published.is_some() { sync } else { SyncState::NotSynced };
    }

    /// Records and logs why a stream has ended.
    pub(super) fn record_loss(&mut self, core: &FollowerCore, error: &FeedError) {
        // The error may quote an upstream, and a relay must not be able to write lines of its own into the log.
        let chain = types::escape_invisible(&types::with_causes(error)).into_owned();
        if let FeedError::Fault(fault) = error {
            fault.count_rejection();
            if fault.alarms() {
                tracing::error!(
                    fault = fault.name(),
                    "refused upstream data, keeping the last verified state: {chain}"
                );
            } else {
                tracing::warn!(fault = fault.name(), "refused upstream data, resyncing: {chain}");
            }
            self.last_fault = Some(fault.name());
            self.faults += 1;
        } else {
            tracing::warn!("the stream was lost: {chain}");
        }
        self.record_progress(core, SyncState::Alone);
        self.peer = None;
        self.last_error = Some(chain);
    }
}
