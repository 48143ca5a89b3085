//! Handles the messages from a subscriber: its position and condition and, from a relay, the reports of the nodes below
//! it.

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
    acks::{StreamClaim, raise_went_back_alert},
    messages::hash_from_bytes,
    reports::{Inbox, VerifyContext},
};

/// When a receipt needs revision N, subscribers are requested to acknowledge every change up to N plus this number. A
/// series of writes with receipts then needs few requests.
const REQUEST_AHEAD_REVISIONS: u64 = 16;

/// Records what one subscriber reports.
pub(super) struct Upward {
    source: Source,
    pub(super) claim: StreamClaim,
    inbox: Inbox,
    /// The subscriber acknowledges each change up to this position. `None` if it acknowledges all changes without a
    /// request, or follows a relay.
    requested: Option<Mutex<Position>>,
}

impl Upward {
    /// Registers this stream as the current one of `node`.
    pub(super) fn begin(source: &Source, node: NodeId, hello: &proto::Hello) -> Self {
        let acks = &source.fanout().acks;
        let (claim, duplicate) =
            acks.claim_with_ids(node, FeatureLevel::new(hello.feature_level), hello.streams.as_ref());
        if let Some(keepers) = &hello.keepers {
            claim.report_keepers(keepers.clone());
        }
        // An older edge reports only its version.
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
        let is_on_demand = hello.acks_on_demand && inbox.mode() == ReportMode::Direct;
        Self { source: source.clone(), claim, inbox, requested: is_on_demand.then(Mutex::default) }
    }

    pub(super) fn complete_welcome(&self, welcome: &mut proto::Welcome) {
        welcome.set_report_mode(self.inbox.mode());
        welcome.acks_on_demand = self.requested.is_some();
    }

    /// Completes when the node has opened a newer stream.
    pub(super) async fn superseded(&self) -> ServeEnd {
        self.claim.superseded().await;
        reject_duplicate()
    }

    /// Records the position in the subscriber's hello, and raises an alert if it previously acknowledged a higher one.
    pub(super) fn record_presented(&self, held: Option<Position>, is_published: bool) {
        if mutation::is_on(Mutation::BackupUnnoticed) {
            return;
        }
        if let Some(from) = self.claim.present(held, is_published) {
            raise_went_back_alert(self.claim.node, from, held);
        }
    }

    /// Returns the request for signed reports or acknowledgements that is due, if any.
    pub(super) fn due_message(&self) -> Option<Frame> {
        let request = self.inbox.take_request(|| self.source.fanout().head()).or_else(|| self.take_ack_request());
        request.map(|request| Message::AckWanted(request).into())
    }

    fn take_ack_request(&self) -> Option<proto::AckWanted> {
        let wanted = self.find_unrequested_demand()?;
        let ahead = Position::new(
            wanted.generation,
            Revision::new(wanted.revision.get().saturating_add(REQUEST_AHEAD_REVISIONS)),
        );
        *self.requested.as_ref()?.lock() = ahead;
        Some(proto::AckWanted { position: Some(ahead.into()), ..Default::default() })
    }

    fn find_unrequested_demand(&self) -> Option<Position> {
        let requested = *self.requested.as_ref()?.lock();
        Some(self.source.fanout().acks.wanted()).filter(|wanted| *wanted > requested)
    }

    /// Completes when [`Upward::due_message`] has a request to return. Safe to cancel.
    pub(super) async fn until_due(&self) {
        if self.requested.is_none() {
            return self.inbox.until_request().await;
        }

        let mut demand = self.source.fanout().acks.subscribe_demand();
        while self.find_unrequested_demand().is_none() {
            tokio::select! {
                biased;
                () = demand.changed() => {}
                () = self.inbox.until_request() => return,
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
        let context = VerifyContext { cluster: fanout.options.cluster, state: &state, contradicts: &contradicts };

        self.inbox.receive(reports, &context).await.map_err(|error| {
            metrics::counter!("cinnabar_feed_reports_refused_total").increment(1);
            tracing::error!(
                node = %self.claim.node,
                reason = %error,
                "closed the stream of a subscriber that sent invalid reports. If this repeats, revoke it with \
                 `cinnabar node revoke`"
            );
            reject(RefusedKind::Protocol, error.to_string())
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
