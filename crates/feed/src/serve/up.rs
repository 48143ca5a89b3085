//! The messages that come up a stream: the subscriber says what it holds, and how it is.

use seams::mutation::{self, Mutation};
use types::{FeatureLevel, NodeId, Position};
use wire::internal::{self as proto, RefusedKind, subscribe_up::Message as Up};

use super::{ServeEnd, Source, refuse, refuse_fork};
use crate::{Frame, acks::StreamClaim, messages::hash_from_bytes};

/// Records what one subscriber reports.
pub(super) struct Upward {
    source: Source,
    pub(super) claim: StreamClaim,
}

impl Upward {
    /// Makes this the stream that speaks for `node`.
    pub(super) fn begin(source: &Source, node: NodeId, hello: &proto::Hello) -> Self {
        let (claim, duplicate) = source.outlet().acks.claim(node, FeatureLevel::new(hello.feature_level));
        if let Some(keepers) = &hello.keepers {
            claim.report_keepers(keepers.clone());
        }
        // An older edge tells only its version.
        let version_only = || proto::NodeCondition { version: hello.software.clone(), ..Default::default() };
        claim.report_condition(hello.condition.clone().unwrap_or_else(version_only));
        if duplicate {
            metrics::counter!("cinnabar_feed_duplicate_streams_total").increment(1);
            tracing::error!(%node, "one node id opened a second stream, so this node closed the first one. If this repeats, two machines use the same identity");
        }
        Self { source: source.clone(), claim }
    }

    pub(super) fn complete_welcome(&self, _welcome: &mut proto::Welcome) {}

    /// Completes when the node has opened a newer stream.
    pub(super) async fn superseded(&self) -> ServeEnd {
        self.claim.superseded().await;
        refuse_duplicate()
    }

    /// Records the position that the subscriber presents, and raises an alarm if it once acknowledged more.
    pub(super) fn record_presented(&self, held: Option<Position>, shown: bool) {
        if mutation::is_on(Mutation::BackupUnnoticed) {
            return;
        }
        if let Some(from) = self.claim.present(held, shown) {
            metrics::counter!("cinnabar_feed_went_back_total").increment(1);
            tracing::error!(node = %self.claim.node, acknowledged = %from, presents = ?held.map(|position| position.to_string()),
                "an edge presents less than it once acknowledged, so its disk was lost or restored from an old copy");
        }
    }

    /// Returns a message that should go down now. The subscriber has been sent everything up to `_sent`.
    pub(super) fn due_message(&self, _sent: Position) -> Option<Frame> {
        None
    }

    pub(super) async fn receive(&self, message: Up) -> Result<(), ServeEnd> {
        let Up::Ack(ack) = message else {
            return Err(refuse(RefusedKind::Protocol, "only acknowledgements follow the hello"));
        };
        let outlet = self.source.outlet();
        let position: Position = ack.position.ok_or_else(|| refuse(RefusedKind::Protocol, "an acknowledgement without a position"))?.into();
        let hash = hash_from_bytes(&ack.chain_hash)
            .map_err(|_| refuse(RefusedKind::Protocol, "an acknowledgement's hash is not 32 bytes long"))?;
        if position > outlet.head() {
            return Err(refuse(RefusedKind::Protocol, format!("{position} is acknowledged, but was never sent")));
        }
        if outlet.contradicts(position, hash) {
            return Err(refuse_fork(position));
        }
        if let Some(keepers) = ack.keepers {
            self.claim.report_keepers(keepers);
        }
        if let Some(condition) = ack.condition {
            self.claim.report_condition(condition);
        }
        metrics::counter!("cinnabar_feed_acks_total").increment(1);
        if !self.claim.acknowledge(position, FeatureLevel::new(ack.feature_level)) {
            return Err(refuse_duplicate());
        }
        Ok(())
    }
}

fn refuse_duplicate() -> ServeEnd {
    refuse(RefusedKind::Duplicate, "the node opened another stream, so this one is closed")
}
