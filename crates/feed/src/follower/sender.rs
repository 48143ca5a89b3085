//! The core's view of the node at the other end of its stream: how far it is trusted, and how a snapshot from it
//! advances.
//!
//! Signatures keep a relay from forging data or freshness. The rules here keep it from doing harm with what nobody
//! signs.

use std::{fmt, sync::Arc, time::Duration};

use super::{FollowerCore, HandleOutcome};
use crate::{Fault, Relay, SnapshotBuilder};

/// The progress of a snapshot is logged this often.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The progress of an edge that needs a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotProgress {
    /// The upstream serves others first. Place 1 is the next.
    Queued {
        place: u32,
    },
    Receiving {
        chunks: u32,
        of: u32,
    },
}

impl fmt::Display for SnapshotProgress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Queued { place } => write!(formatter, "waiting for a snapshot, number {place} in the queue"),
            Self::Receiving { chunks, of } => write!(formatter, "receiving a snapshot, {chunks} of {of} chunks so far"),
        }
    }
}

#[derive(Default)]
pub(super) struct Sender {
    pub(super) is_relay: bool,
    /// The place in its queue, until it sends something else of the chain.
    pub(super) place: Option<u32>,
    /// This is true between the beginning of a snapshot on this stream and its end.
    pub(super) sends_snapshot: bool,
    withholds_keys: bool,
    /// The monotonic time at which progress was last logged.
    logged: Option<Duration>,
}

impl Sender {
    /// Notes the beginning of a snapshot. A relay that began again and again could look alive for ever.
    pub(super) fn begin_snapshot(&mut self) -> Result<(), Fault> {
        self.place = None;
        if std::mem::replace(&mut self.sends_snapshot, true) && self.is_relay {
            return Err(Fault::Protocol("a snapshot started before the previous one finished"));
        }
        Ok(())
    }
}

impl FollowerCore {
    /// Prepares for a new stream. The edge's configuration must say if it comes from a relay, because a relay could
    /// deny it.
    pub fn begin_stream(&mut self, is_relay: bool) {
        self.sender = Sender { is_relay, ..Sender::default() };
    }

    /// Hands the held state to `relay`, and from now on everything that this core verifies.
    pub fn feed_relay(&mut self, relay: Arc<Relay>) {
        relay.fanout.drop_cuts();
        if let Some(signed) = &self.held.signed {
            relay.replace(&self.held.state, signed.encode());
            relay.fanout.restore_chain_points(self.chain_points().iter().copied());
        }
        if let Some(checkpoint) = &self.checkpoint {
            relay.fanout.add_checkpoint(checkpoint);
        }
        self.relay = Some(relay);
    }

    /// Returns the progress of the snapshot that the current stream brings, if it brings one.
    pub fn progress(&self) -> Option<SnapshotProgress> {
        let receiving = self.builder.as_ref().filter(|_| self.sender.sends_snapshot).map(SnapshotBuilder::resume);
        let receiving =
            receiving.map(|resume| SnapshotProgress::Receiving { chunks: resume.next_chunk, of: resume.chunks });
        self.sender.place.map(|place| SnapshotProgress::Queued { place }).or(receiving)
    }

    pub(super) fn log_progress(&mut self) {
        let Some(progress) = self.progress() else { return };
        let now = self.parts.clock.monotonic();
        if self.sender.logged.is_none_or(|logged| now.saturating_sub(logged) >= LOG_INTERVAL) {
            self.sender.logged = Some(now);
            tracing::info!("{progress}");
        }
    }

    /// Takes away all signs of life from a relay that has sent changes or checkpoints without the keys for them, until
    /// the keys come. Such a stream is of no use, and neither a queue nor a snapshot may excuse it.
    pub(super) fn discount_if_keys_withheld(&mut self, has_moved: bool, handled: &mut HandleOutcome) {
        let is_suspect = self.sender.is_relay && (has_moved || self.sender.withholds_keys);
        self.sender.withholds_keys = is_suspect && self.parts.keys.lacks_epochs();
        if self.sender.withholds_keys {
            (handled.fresh, handled.queued) = (false, false);
        }
    }
}
