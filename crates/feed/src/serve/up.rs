//! The messages that come up a stream: the subscriber says what it holds and how it is, and a relay passes that on for the nodes below it.

use seams::mutation::{self, Mutation};
use types::{FeatureLevel, NodeId, Position};
use wire::internal::{self as proto, RefusedKind, subscribe_down::Message, subscribe_up::Message as Up};

use super::{
    session::{ServeEnd, refuse, refuse_fork},
    source::Source,
};
use crate::{
    Frame,
    acks::{StreamClaim, raise_went_back_alarm},
    messages::hash_from_bytes,
    reports::{Inbox, Known},
};

/// Records what one subscriber reports.
pub(super) struct Upward {
    source: Source,
    pub(super) claim: StreamClaim,
    inbox: Inbox,
}

impl Upward {
    /// Makes this the stream that speaks for `node`.
    pub(super) fn begin(source: &Source, node: NodeId, hello: &proto::Hello) -> Self {
        let acks = &source.outlet().acks;
        let (claim, duplicate) = acks.claim_with_ids(node, FeatureLevel::new(hello.feature_level), hello.streams.as_ref());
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
        Self { source: source.clone(), claim, inbox: Inbox::open(acks, node, hello) }
    }

    pub(super) fn complete_welcome(&self, welcome: &mut proto::Welcome) {
        welcome.set_report_mode(self.inbox.mode());
    }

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
            raise_went_back_alarm(self.claim.node, from, held);
        }
    }

    /// Returns the question for signed reports that should go down now.
    pub(super) fn due_message(&self) -> Option<Frame> {
        self.inbox.take_question(|| self.source.outlet().head()).map(|question| Message::AckWanted(question).into())
    }

    /// Completes when [`Upward::due_message`] has something. Safe to cancel.
    pub(super) async fn until_due(&self) {
        self.inbox.until_question().await;
    }

    pub(super) async fn receive(&self, message: Up) -> Result<(), ServeEnd> {
        match message {
            Up::Ack(ack) => self.receive_ack(ack),
            Up::Reports(reports) => Box::pin(self.receive_reports(reports)).await,
            _ => Err(refuse(RefusedKind::Protocol, "only acknowledgements follow the hello")),
        }
    }

    async fn receive_reports(&self, reports: proto::Reports) -> Result<(), ServeEnd> {
        let outlet = self.source.outlet();
        let (state, contradicts) = (outlet.state(), |position, hash| outlet.contradicts(position, hash));
        let known = Known { cluster: outlet.options.cluster, state: &state, contradicts: &contradicts };
        self.inbox.receive(reports, &known).await.map_err(|bad| {
            metrics::counter!("cinnabar_feed_reports_refused_total").increment(1);
            tracing::error!(node = %self.claim.node, reason = %bad, "a subscriber has sent reports that no honest node would send, so its stream is closed. If this repeats, shut it out with `cinnabar node revoke`");
            refuse(RefusedKind::Protocol, bad.to_string())
        })
    }

    fn receive_ack(&self, ack: proto::Ack) -> Result<(), ServeEnd> {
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
