//! The messages that a follower sends to its upstream: the hello, and acknowledgements with the node's reports.

use std::sync::Arc;

use bytes::Bytes;
use seams::{BoxFuture, Clock};
use tokio::sync::watch;
use wire::internal::{self as proto, SubscribeDown, subscribe_up::Message as Up};

use super::{DurablePosition, FollowerCore, FollowerOptions, FollowerParts, HandleOutcome, KeyReceiver};
use crate::{
    FeedError,
    messages::{CHAIN, chain_points_to_proto},
};

/// Shares the follower's stream, to send and receive messages of its own. It runs on the follower's thread, and must not block.
pub trait Rider: Send + 'static {
    /// Adds to the hello of a new stream.
    fn begin(&mut self, _hello: &mut proto::Hello) {}

    /// Sees each message before the core does. Nothing in it is verified yet. An error ends the stream.
    fn observe(&mut self, _message: &SubscribeDown) -> Result<(), FeedError> {
        Ok(())
    }

    /// Tells if the follower may change to the upstream that has answered a probe with `welcome`.
    fn accepts(&self, _welcome: &proto::Welcome) -> bool {
        true
    }

    /// Waits for a message to send upstream. Cancelling this must lose nothing.
    fn next_message(&mut self) -> BoxFuture<'_, Up>;

    /// Learns that the stream has ended.
    fn end(&mut self) {}
}

/// Decides what the follower says about itself, and when.
pub(super) struct Upward {
    options: FollowerOptions,
    clock: Arc<dyn Clock>,
    keys: Arc<dyn KeyReceiver>,
    /// The node's report about its keepers, if it makes one. It counts as seen once it was sent.
    pub(super) keepers: Option<watch::Receiver<proto::KeeperReport>>,
    /// The same for the condition of its machine.
    pub(super) condition: Option<watch::Receiver<proto::NodeCondition>>,
    /// Receipts must not count an edge that cannot open its values. So a position waits here until their keys have come too.
    unacknowledged: Option<DurablePosition>,
    /// The last position that counts at the other side of this stream.
    acknowledged: Option<DurablePosition>,
}

impl Upward {
    pub(super) fn new(options: &FollowerOptions, parts: &FollowerParts) -> Self {
        let (options, clock, keys) = (options.clone(), parts.clock.clone(), parts.keys.clone());
        Self { options, clock, keys, keepers: None, condition: None, unacknowledged: None, acknowledged: None }
    }

    /// Returns the hello of a new stream.
    pub(super) fn begin(&mut self, core: &FollowerCore) -> proto::Hello {
        let shown = core.synced().filter(|_| core.published().is_some());
        self.unacknowledged = shown.filter(|_| self.keys.lacks_epochs());
        self.acknowledged = shown.filter(|_| self.unacknowledged.is_none());
        proto::Hello {
            resume: core.resume(),
            held_back: core.synced().is_some() && self.acknowledged.is_none(),
            keepers: self.keepers.as_mut().map(|keepers| keepers.borrow_and_update().clone()),
            condition: self.condition.as_mut().map(|condition| stamp_condition(condition, &*self.clock)),
            ..self.make_hello(core)
        }
    }

    /// Returns the hello of a probe. An older control node takes it for a subscription, so it must not count for receipts.
    pub(super) fn make_probe(&self, core: &FollowerCore) -> proto::Hello {
        proto::Hello { probe: true, held_back: true, ..self.make_hello(core) }
    }

    fn make_hello(&self, core: &FollowerCore) -> proto::Hello {
        let synced = core.synced();
        proto::Hello {
            cluster: Bytes::copy_from_slice(self.options.cluster.as_bytes()),
            node: self.options.node.get(),
            position: synced.map(|synced| synced.position.into()),
            chain_hash: synced.map(|synced| Bytes::copy_from_slice(synced.chain_hash.as_bytes())).unwrap_or_default(),
            chain: CHAIN.get(),
            feature_level: self.options.level.get(),
            software: env!("CARGO_PKG_VERSION").into(),
            holds: self.keys.held_epochs(),
            marks: chain_points_to_proto(core.chain_points()),
            ..Default::default()
        }
    }

    /// Returns the message that is due after the core has handled some messages.
    pub(super) fn after_work(&mut self, core: &FollowerCore, handled: &HandleOutcome) -> Option<Up> {
        self.unacknowledged =
            handled.acknowledge.or(self.unacknowledged).or_else(|| self.repeat_for_reports(core).filter(|_| handled.fresh));
        let synced = self.unacknowledged.take_if(|_| !self.keys.lacks_epochs())?;
        self.acknowledged = Some(synced);
        Some(Up::Ack(self.make_ack(synced)))
    }

    /// Returns the message which says that the disk has failed. It travels with a position that the stream has acknowledged before.
    pub(super) fn report_failed_disk(&mut self) -> Option<Up> {
        let acknowledged = self.acknowledged?;
        let condition = proto::NodeCondition { cannot_store: true, ..stamp_condition(self.condition.as_mut()?, &*self.clock) };
        Some(Up::Ack(proto::Ack { condition: Some(condition), ..self.make_ack(acknowledged) }))
    }

    /// Returns the position to acknowledge once more, if a new report waits. Readers must see that position, because an
    /// acknowledgement counts for receipts.
    fn repeat_for_reports(&self, core: &FollowerCore) -> Option<DurablePosition> {
        let waits = self.keepers.as_ref().is_some_and(has_changed) || self.condition.as_ref().is_some_and(has_changed);
        core.synced().filter(|synced| waits && core.published() == Some(synced.position))
    }

    fn make_ack(&mut self, synced: DurablePosition) -> proto::Ack {
        proto::Ack {
            position: Some(synced.position.into()),
            chain_hash: Bytes::copy_from_slice(synced.chain_hash.as_bytes()),
            keepers: self.keepers.as_mut().filter(|keepers| has_changed(keepers)).map(|keepers| keepers.borrow_and_update().clone()),
            feature_level: self.options.level.get(),
            condition: self
                .condition
                .as_mut()
                .filter(|condition| has_changed(condition))
                .map(|condition| stamp_condition(condition, &*self.clock)),
        }
    }
}

fn has_changed<T>(report: &watch::Receiver<T>) -> bool {
    report.has_changed().unwrap_or(false)
}

fn stamp_condition(condition: &mut watch::Receiver<proto::NodeCondition>, clock: &dyn Clock) -> proto::NodeCondition {
    proto::NodeCondition { wall_ms: clock.wall().get(), ..condition.borrow_and_update().clone() }
}
