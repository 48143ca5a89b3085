//! The messages that come up a stream: the subscriber says what it holds and how it is, and a relay passes that on for
//! the nodes below it.

use parking_lot::Mutex;
use seams::mutation::{self, Mutation};
use types::{FeatureLevel, NodeId, Position, Revision};
use wire::internal::{self as proto, RefusedKind, ReportMode, subscribe_down::Message, subscribe_up::Message as Up};

use super::{
    session::{ServeEnd, reject, reject_fork},
    source::Source,
};
use crate::{
    Frame,
    acks::{StreamClaim, raise_went_back_alarm},
    messages::hash_from_bytes,
    reports::{Inbox, Known},
    sign::level_in_force,
};

/// From this level on, all control nodes tell each other which receipts they wait for.
const ON_DEMAND_LEVEL: FeatureLevel = FeatureLevel::new(8);
/// A subscriber is asked to acknowledge this many revisions beyond the demand.
/// So a writer who waits for each change seldom costs a question.
const ASKED_AHEAD: u64 = 16;

/// Records what one subscriber reports.
pub(super) struct Upward {
    source: Source,
    pub(super) claim: StreamClaim,
    inbox: Inbox,
    /// The subscriber acknowledges each change up to this position. None if it acknowledges all changes unasked, or
    /// follows a relay.
    asked: Option<Mutex<Position>>,
}

impl Upward {
    /// Makes this the stream that speaks for `node`.
    pub(super) fn begin(source: &Source, node: NodeId, hello: &proto::Hello) -> Self {
        let acks = &source.fanout().acks;
        let (claim, duplicate) =
            acks.claim_with_ids(node, FeatureLevel::new(hello.feature_level), hello.streams.as_ref());
        if let Some(keepers) = &hello.keepers {
            claim.report_keepers(keepers.clone());
        }
        // An older edge tells only its version.
        let version_only = || proto::NodeCondition { version: hello.software.clone(), ..Default::default() };
        claim.report_condition(hello.condition.clone().unwrap_or_else(version_only));
        if duplicate {
            metrics::counter!("cinnabar_feed_duplicate_streams_total").increment(1);
            tracing::error!(
                %node,
                "one node id opened a second stream; closed the first. If this repeats, two machines share an identity"
            );
        }
        let inbox = Inbox::open(acks, node, hello);
        let is_on_demand = hello.acks_on_demand
            && inbox.mode() == ReportMode::Direct
            && level_in_force(&source.fanout().state()) >= ON_DEMAND_LEVEL;
        Self { source: source.clone(), claim, inbox, asked: is_on_demand.then(Mutex::default) }
    }

    pub(super) fn complete_welcome(&self, welcome: &mut proto::Welcome) {
        welcome.set_report_mode(self.inbox.mode());
        welcome.acks_on_demand = self.asked.is_some();
    }

    /// Completes when the node has opened a newer stream.
    pub(super) async fn superseded(&self) -> ServeEnd {
        self.claim.superseded().await;
        reject_duplicate()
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

    /// Returns the question for signed reports or for acknowledgements that should go down now.
    pub(super) fn due_message(&self) -> Option<Frame> {
        let question = self.inbox.take_question(|| self.source.fanout().head()).or_else(|| self.take_own_question());
        question.map(|question| Message::AckWanted(question).into())
    }

    fn take_own_question(&self) -> Option<proto::AckWanted> {
        let wanted = self.find_unasked_demand()?;
        let ahead = Position::new(wanted.generation, Revision::new(wanted.revision.get().saturating_add(ASKED_AHEAD)));
        *self.asked.as_ref()?.lock() = ahead;
        Some(proto::AckWanted { position: Some(ahead.into()), ..Default::default() })
    }

    fn find_unasked_demand(&self) -> Option<Position> {
        let asked = *self.asked.as_ref()?.lock();
        Some(self.source.fanout().acks.wanted()).filter(|wanted| *wanted > asked)
    }

    /// Completes when [`Upward::due_message`] has something. Safe to cancel.
    pub(super) async fn until_due(&self) {
        if self.asked.is_none() {
            return self.inbox.until_question().await;
        }
        let mut demand = self.source.fanout().acks.subscribe_demand();
        while self.find_unasked_demand().is_none() {
            tokio::select! {
                biased;
                () = demand.changed() => {}
                () = self.inbox.until_question() => return,
            }
        }
    }

    pub(super) async fn receive(&self, message: Up) -> Result<(), ServeEnd> {
        match message {
            Up::Ack(ack) => self.receive_ack(ack),
            Up::Reports(reports) => Box::pin(self.receive_reports(reports)).await,
            _ => Err(reject(RefusedKind::Protocol, "only acknowledgements are allowed after the hello")),
        }
    }

    async fn receive_reports(&self, reports: proto::Reports) -> Result<(), ServeEnd> {
        let fanout = self.source.fanout();
        let state = fanout.state();
        let contradicts = |position, hash| fanout.contradicts(position, hash);
        let known = Known { cluster: fanout.options.cluster, state: &state, contradicts: &contradicts };
        self.inbox.receive(reports, &known).await.map_err(|bad| {
            metrics::counter!("cinnabar_feed_reports_refused_total").increment(1);
            tracing::error!(
                node = %self.claim.node,
                reason = %bad,
                "closed the stream of a subscriber that sent invalid reports. If this repeats, revoke it with \
                 `cinnabar node revoke`"
            );
            reject(RefusedKind::Protocol, bad.to_string())
        })
    }

    fn receive_ack(&self, ack: proto::Ack) -> Result<(), ServeEnd> {
        let fanout = self.source.fanout();
        let position: Position =
            ack.position.ok_or_else(|| reject(RefusedKind::Protocol, "an acknowledgement without a position"))?.into();
        let hash = hash_from_bytes(&ack.chain_hash)
            .map_err(|_| reject(RefusedKind::Protocol, "an acknowledgement's hash is not 32 bytes long"))?;
        if position > fanout.head() {
            return Err(reject(RefusedKind::Protocol, format!("{position} is acknowledged, but was never sent")));
        }
        if fanout.contradicts(position, hash) {
            return Err(reject_fork(position));
        }
        if let Some(keepers) = ack.keepers {
            self.claim.report_keepers(keepers);
        }
        if let Some(condition) = ack.condition {
            self.claim.report_condition(condition);
        }
        metrics::counter!("cinnabar_feed_acks_total").increment(1);
        if !self.claim.acknowledge(position, FeatureLevel::new(ack.feature_level)) {
            return Err(reject_duplicate());
        }
        Ok(())
    }
}

fn reject_duplicate() -> ServeEnd {
    reject(RefusedKind::Duplicate, "the node opened another stream, so this one is closed")
}
