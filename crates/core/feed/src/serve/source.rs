//! Hides the differences between a control node and a relay from the code that serves a stream.

use std::{convert::Infallible, sync::Arc, time::Duration};

use seams::{
    mutation::{self, Mutation},
    timeout,
};
use state::RecordError;
use types::NodeId;
use wire::internal as proto;

use crate::{Publisher, Relay, fanout::Fanout, relay::Child, sign::level_in_force};

/// A relay waits this long for its upstream to send the proof of a revocation.
const PROOF_TIMEOUT: Duration = Duration::from_secs(2);

/// The node that serves a stream.
#[derive(Clone)]
pub enum Source {
    Control(Arc<Publisher>),
    Relay(Arc<Relay>),
}

impl From<Arc<Publisher>> for Source {
    fn from(publisher: Arc<Publisher>) -> Self {
        Self::Control(publisher)
    }
}

impl From<Arc<Relay>> for Source {
    fn from(relay: Arc<Relay>) -> Self {
        Self::Relay(relay)
    }
}

impl Source {
    pub(super) fn fanout(&self) -> &Arc<Fanout> {
        match self {
            Self::Control(publisher) => &publisher.fanout,
            Self::Relay(relay) => &relay.fanout,
        }
    }

    /// Returns the nodes from the control plane down to this one.
    pub(super) fn path(&self) -> Vec<NodeId> {
        match self {
            Self::Control(publisher) => vec![publisher.fanout.options.node],
            Self::Relay(relay) => relay.path(),
        }
    }

    pub(super) fn make_welcome(&self) -> proto::Welcome {
        let fanout = self.fanout();
        proto::Welcome {
            cluster: fanout.options.cluster.as_bytes().to_vec().into(),
            node: fanout.options.node.get(),
            head: Some(fanout.head().into()),
            feature_level: level_in_force(&fanout.state()).get(),
            path: self.path().iter().map(|node| node.get()).collect(),
            ..Default::default()
        }
    }

    /// Whether serving `node` would form a loop.
    pub(super) fn is_above(&self, node: NodeId) -> bool {
        matches!(self, Self::Relay(relay) if relay.path().contains(&node)) && !mutation::is_on(Mutation::LoopUnnoticed)
    }

    /// Registers `node` as a subscriber until the returned guard is dropped. A relay never replicates from one of its
    /// own subscribers, because that would form a loop. Returns `None` if `node` is already upstream of the relay.
    pub(super) fn admit_child(&self, node: NodeId) -> Option<Option<Child<'_>>> {
        match self {
            Self::Control(_) => Some(None),
            Self::Relay(relay) => relay.admit_child(node).map(Some),
        }
    }

    /// Runs the publisher's batching timer on this stream's task, since the publisher has no task of its own. A relay
    /// forwards each batch immediately.
    pub(super) async fn pace(&self) -> Infallible {
        match self {
            Self::Control(publisher) => publisher.pace().await,
            Self::Relay(_) => std::future::pending().await,
        }
    }

    /// Waits until `is_met` holds, but no longer than `limit`.
    pub(super) async fn wait_until(&self, limit: Duration, is_met: impl Fn() -> bool + Sync) {
        let mut wake = self.fanout().wake.changes();
        if !is_met() {
            let met = async {
                while !is_met() {
                    wake.changed().await;
                }
            };
            timeout(&*self.fanout().clock, limit, met).await;
        }
    }

    /// Returns a subscriber's envelopes, or `None` if this relay has not received them.
    pub(super) fn find_envelopes(&self, node: NodeId) -> Result<Option<Vec<proto::Envelope>>, RecordError> {
        match self {
            Self::Control(publisher) => publisher.find_envelopes(node).map(Some),
            Self::Relay(relay) => {
                Ok(relay.find_keys(node).filter(|keys| keys.revocation.is_none()).map(|keys| keys.envelopes))
            }
        }
    }

    /// Returns the key envelopes or signed revocation of `node`, for a downstream relay to forward.
    pub(super) fn find_keys(&self, node: NodeId) -> Result<Option<proto::NodeKeys>, RecordError> {
        match self {
            Self::Control(publisher) => publisher.find_keys(node),
            Self::Relay(relay) => Ok(relay.find_keys(node)),
        }
    }

    /// Returns a signed rejection that proves to `node` that it was revoked. A relay cannot sign, so it returns the
    /// rejection that it received from its upstream.
    pub(super) async fn prove_revocation(&self, node: NodeId) -> Option<proto::Refused> {
        match self {
            Self::Control(publisher) => Some(publisher.prove_revocation(node)),
            Self::Relay(relay) => {
                self.wait_until(PROOF_TIMEOUT, || relay.find_proof(node).is_some() || !relay.has_upstream()).await;
                relay.find_proof(node)
            }
        }
    }
}
