//! The core's view of its upstream: how far it is trusted, and the progress of a snapshot from it.
//!
//! Signatures keep a relay from forging data or freshness. The rules here keep it from abusing unsigned messages.

use std::{fmt, sync::Arc, time::Duration};

use super::{FollowerCore, HandleOutcome};
use crate::{Relay, SnapshotBuilder, VerifyError};

/// The progress of a snapshot is logged this often.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The progress of an edge that needs a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotProgress {
    /// The upstream serves other edges first. `place` is 1 for the next in line.
    Queued {
        place: u32,
    },
    Receiving {
        chunks: u32,
        of: u32,
    },
    Installing,
}

impl fmt::Display for SnapshotProgress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Queued { place } => write!(formatter, "waiting for a snapshot, number {place} in the queue"),
            Self::Receiving { chunks, of } => write!(formatter, "receiving a snapshot, {chunks} of {of} chunks so far"),
            Self::Installing => write!(formatter, "installing a snapshot"),
        }
    }
}

#[derive(Default)]
pub(super) struct Sender {
    pub(super) is_relay: bool,
    /// This edge's position in the upstream's snapshot queue, until chain data arrives.
    pub(super) queue_position: Option<u32>,
    /// Whether a snapshot is in progress on this stream.
    pub(super) sends_snapshot: bool,
    withholds_keys: bool,
    /// The monotonic time at which progress was last logged.
    logged_at: Option<Duration>,
}

impl Sender {
    /// Records the start of a snapshot. Fails if a relay has not finished its previous snapshot, because a relay could
    /// otherwise stall the edge forever by restarting snapshots.
    pub(super) fn begin_snapshot(&mut self) -> Result<(), VerifyError> {
        self.queue_position = None;
        if std::mem::replace(&mut self.sends_snapshot, true) && self.is_relay {
            return Err(VerifyError::Protocol("a snapshot started before the previous one finished"));
        }
        Ok(())
    }
}

impl FollowerCore {
    /// Prepares for a new stream. `is_relay` must come from the edge's configuration, because a relay could lie about
    /// it.
    pub fn begin_stream(&mut self, is_relay: bool) {
        self.sender = Sender { is_relay, ..Sender::default() };
        self.lend_scratch_to_relay();
    }

    /// The follower with the newest stream knows whether the disk works.
    fn lend_scratch_to_relay(&self) {
        if let Some(relay) = &self.relay {
            relay.fanout.sort_snapshots_in(self.make_scratch());
        }
    }

    /// Passes the current replica to `relay`, and from now on everything that this follower verifies.
    pub fn feed_relay(&mut self, relay: Arc<Relay>) {
        if let Some(signed) = &self.held.signed {
            relay.replace(&self.held.state, signed.encode());
            relay.fanout.restore_chain_points(self.chain_points().iter().copied());
        }
        if let Some(checkpoint) = &self.checkpoint {
            relay.fanout.add_checkpoint(checkpoint);
        }

        self.relay = Some(relay);
        self.lend_scratch_to_relay();
    }

    /// Returns the progress of the current stream's snapshot, if there is one.
    pub fn progress(&self) -> Option<SnapshotProgress> {
        if let Some(place) = self.sender.queue_position {
            return Some(SnapshotProgress::Queued { place });
        }
        if !self.sender.sends_snapshot {
            return None;
        }

        let resume = self.builder.as_ref().map(SnapshotBuilder::resume)?;
        Some(SnapshotProgress::Receiving { chunks: resume.next_chunk, of: resume.chunks })
    }

    pub(super) fn log_progress(&mut self) {
        let Some(progress) = self.progress() else { return };
        let now = self.parts.clock.monotonic();
        if self.sender.logged_at.is_none_or(|logged_at| now.saturating_sub(logged_at) >= LOG_INTERVAL) {
            self.sender.logged_at = Some(now);
            tracing::info!("{progress}");
        }
    }

    /// Clears the signs of progress in `outcome` while a relay sends data without the KEKs needed to decrypt it. The
    /// stream then appears silent, so the follower fails over.
    pub(super) fn discount_if_keys_withheld(&mut self, has_advanced: bool, outcome: &mut HandleOutcome) {
        let is_suspect = self.sender.is_relay && (has_advanced || self.sender.withholds_keys);
        self.sender.withholds_keys = is_suspect && self.parts.keys.lacks_epochs();
        if self.sender.withholds_keys {
            outcome.fresh = false;
            outcome.queued = false;
        }
    }
}
