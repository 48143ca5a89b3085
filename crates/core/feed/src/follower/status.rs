//! The status that a follower reports to the rest of the edge.

use types::{Position, UnixMillis};

use super::{FollowerCore, SnapshotProgress};
use crate::FeedError;

/// A follower's replication state.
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
    /// The current upstream.
    pub peer: Option<String>,
    /// The progress of the current stream's snapshot.
    pub progress: Option<SnapshotProgress>,
    /// Why the last stream closed, with all causes.
    pub last_error: Option<String>,
    /// The name of the last verification error that closed a stream.
    pub last_fault: Option<&'static str>,
    /// The number of streams closed by a verification error.
    pub faults: u64,
    /// Whether the last attempt to write the table has failed.
    pub has_failed_fold: bool,
}

impl FollowerStatus {
    /// Copies the positions from `core`, and sets the replication state to `sync`. The state is `NotSynced` while
    /// nothing has been published.
    pub(super) fn record_progress(&mut self, core: &FollowerCore, sync: SyncState) {
        self.durable = core.synced().map(|synced| synced.position);
        self.published = core.published();
        self.checkpoint = core.checkpoint_time();
        self.progress = core.progress();
        self.has_failed_fold = core.has_failed_fold();
        self.sync = if self.published.is_some() { sync } else { SyncState::NotSynced };
    }

    /// Records and logs why a stream closed.
    pub(super) fn record_loss(&mut self, core: &FollowerCore, error: &FeedError) {
        // The error may quote an upstream, and a relay must not be able to inject log lines.
        let chain = types::escape_invisible(&types::with_causes(error)).into_owned();

        if let FeedError::VerifyError(fault) = error {
            fault.count_rejection();
            if fault.needs_alert() {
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
