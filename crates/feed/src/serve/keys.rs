//! Key envelopes on a stream: those of the subscriber, and if it is a relay, those of the nodes below it.
//!
//! An envelope is sealed to one node, and the chain has the commitment of its key. So a relay can pass it on, but
//! neither open nor forge it. Keys go down before the change sets that need them. A stream looks them up only when the
//! fanout says that they may have changed, and at each tick for a node that still lacks one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use prost::Message as _;
use state::{
    Propagated, RecordError,
    record::{KekEpochRecord, KekState, NodeRecord, NodeRole},
};
use tokio::sync::Notify;
use types::NodeId;
use wire::internal::{self as proto, RefusedKind, subscribe_down::Message};

use super::{
    admit::Greeting,
    sender::Sender,
    session::{ServeEnd, reject},
    source::Source,
};
use crate::{
    fanout::Round,
    messages::{epoch_to_proto, read_epochs},
    relay::NODES_BELOW_MAX,
};

/// A relay may ask for this many nodes that are not in the registry here. Honest ones have just joined, or were revoked
/// long ago.
const STRANGERS_MAX: usize = 1024;
/// A relay passes these requests on, so it allows fewer. Otherwise one subscriber could use up the places of all.
const STRANGERS_AT_RELAY_MAX: usize = 64;
/// A relay may name one node in this time on average, and as many at once as fit into a second.
const TIME_PER_NODE: Duration = Duration::from_micros(100);
/// A relay waits this long for the keys of a new subscriber before it sends changes that may need them.
const KEYS_TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes whose keys one stream needs. A relay asks its own upstream for them.
pub(super) struct Wanted<'a> {
    source: &'a Source,
    subscriber: NodeId,
    below: Mutex<Below>,
    grown: Notify,
}

#[derive(Default)]
struct Below {
    /// Each node with the checksum of the keys that were last sent for it.
    nodes: BTreeMap<NodeId, Option<u32>>,
    /// The nodes that were not looked up yet.
    added: BTreeSet<NodeId>,
    strangers: BTreeSet<NodeId>,
    /// The monotonic time until which the requests so far have used up the relay's rate.
    busy_until: Duration,
}

impl<'a> Wanted<'a> {
    pub(super) fn new(source: &'a Source, subscriber: NodeId) -> Self {
        if let Source::Relay(relay) = source {
            relay.want_keys([subscriber]);
        }
        Self { source, subscriber, below: Mutex::default(), grown: Notify::new() }
    }

    /// Takes the request of a relay. Nodes beyond the limits are left out.
    pub(super) fn update(&self, request: &proto::KeysWanted) {
        let state = self.source.fanout().state();
        let below = &mut *self.below.lock();
        let strangers_max =
            if matches!(self.source, Source::Relay(_)) { STRANGERS_AT_RELAY_MAX } else { STRANGERS_MAX };
        let mut added = Vec::new();
        let mut dropped = Vec::new();
        for node in request.dropped.iter().copied().map(NodeId::new) {
            below.added.remove(&node);
            below.strangers.remove(&node);
            dropped.extend(below.nodes.remove(&node).map(|_| node));
        }
        for node in request.added.iter().take(NODES_BELOW_MAX).copied().map(NodeId::new) {
            if let Some(sent) = below.nodes.get_mut(&node) {
                // The relay has dropped the node and its keys in between.
                *sent = None;
            } else {
                let is_stranger = !matches!(state.node(node), Ok(Some(_)));
                if below.nodes.len() >= NODES_BELOW_MAX || is_stranger && below.strangers.len() >= strangers_max {
                    continue;
                }
                below.strangers.extend(is_stranger.then_some(node));
                below.nodes.insert(node, None);
                added.push(node);
            }
            below.added.insert(node);
        }
        if let Source::Relay(relay) = self.source {
            relay.want_keys(added);
            relay.release_keys(dropped);
        }
        self.grown.notify_one();
    }

    /// Takes a request, and then waits if the relay asks too quickly. Each answer costs a lookup, and may cost a
    /// signature.
    pub(super) async fn update_slowly(&self, request: &proto::KeysWanted) {
        self.update(request);
        let clock = &self.source.fanout().clock;
        let nodes = u32::try_from(request.added.len() + request.dropped.len() + 1).unwrap_or(u32::MAX);
        let now = clock.monotonic();
        let cost = TIME_PER_NODE.saturating_mul(nodes);
        let busy_until = self.below.lock().busy_until.max(now) + cost;
        self.below.lock().busy_until = busy_until;
        if let Some(wait) = busy_until.checked_sub(now + Duration::from_secs(1)) {
            clock.sleep(wait).await;
        }
    }

    /// Completes when there are more nodes to look up. Safe to cancel.
    pub(super) async fn grown(&self) {
        self.grown.notified().await;
    }

    /// Gives a relay a moment to fetch the keys that the subscriber is about to need. If they do not come, a subscriber
    /// that has a copy is rejected: a new epoch wraps old data keys too, so it could no longer open what it serves now.
    pub(super) async fn wait_for_keys(&self, greeting: &Greeting) -> Result<(), ServeEnd> {
        let Source::Relay(relay) = self.source else { return Ok(()) };
        let state = relay.fanout.state();
        let domains = if greeting.is_relay {
            state.domains()
        } else {
            state.domains_of_node(self.subscriber).unwrap_or_default()
        };
        let is_needed = |epoch: &KekEpochRecord| {
            matches!(epoch.state, KekState::Active | KekState::Retired) && domains.contains(&epoch.domain)
        };
        let lacks_epoch = read_epochs(&state)
            .iter()
            .any(|epoch| is_needed(epoch) && !greeting.holds.contains(&epoch_to_proto(epoch)));
        if !lacks_epoch && !relay.fanout.have_epochs_changed_after(greeting.position().unwrap_or_default()) {
            return Ok(());
        }
        let holds_keys = |record: NodeRecord| record.role == NodeRole::Edge && record.revoked.is_none();
        let mut edges: Vec<NodeId> = self.below.lock().nodes.keys().copied().chain([self.subscriber]).collect();
        edges.retain(|node| state.node(*node).ok().flatten().is_some_and(holds_keys));
        drop(state);
        let has_all = || relay.has_keys(edges.iter().copied());
        self.source.wait_until(KEYS_TIMEOUT, || !relay.has_upstream() || has_all()).await;
        if lacks_epoch && greeting.held.is_some() && !has_all() {
            return Err(reject(
                RefusedKind::Unavailable,
                "this relay cannot fetch the node's wrapped KEKs: use another upstream",
            ));
        }
        Ok(())
    }

    /// Returns the nodes to look up: the new ones, and those among `changed`. None stands for all.
    fn take_due(&self, changed: Option<&[NodeId]>) -> BTreeSet<NodeId> {
        let mut below = self.below.lock();
        let mut due = std::mem::take(&mut below.added);
        // A node with a record or with keys is no stranger any more.
        for node in changed.unwrap_or_default() {
            below.strangers.remove(node);
        }
        match changed {
            Some(changed) => due.extend(changed.iter().filter(|node| below.nodes.contains_key(node))),
            None => due.extend(below.nodes.keys()),
        }
        due
    }

    /// Returns true if the relay wants these keys and does not have them yet.
    fn record_sent(&self, keys: &proto::NodeKeys) -> bool {
        let checksum = crc32c::crc32c(&keys.encode_to_vec());
        self.below
            .lock()
            .nodes
            .get_mut(&NodeId::new(keys.node))
            .is_some_and(|sent| sent.replace(checksum) != Some(checksum))
    }
}

impl Drop for Wanted<'_> {
    fn drop(&mut self) {
        if let Source::Relay(relay) = self.source {
            relay.release_keys(self.below.get_mut().nodes.keys().copied().chain([self.subscriber]));
        }
    }
}

/// Remembers which keys one stream has sent.
pub(super) struct KeySender<'a> {
    source: &'a Source,
    node: NodeId,
    wanted: &'a Wanted<'a>,
    is_relay: bool,
    envelopes: Vec<proto::Envelope>,
    /// The epochs that the subscriber has got. For a relay, these are all epochs that it has seen in the chain.
    holds: Vec<proto::KeyEpoch>,
    has_missed_epoch: bool,
    /// The nodes that had no envelope for one of their epochs. An envelope alone changes nothing in the chain, so it
    /// wakes nobody.
    lacking: BTreeSet<NodeId>,
}

impl<'a> KeySender<'a> {
    pub(super) fn new(source: &'a Source, node: NodeId, wanted: &'a Wanted<'a>, greeting: &Greeting) -> Self {
        let is_relay = greeting.is_relay;
        let holds = greeting.holds.clone();
        Self {
            source,
            node,
            wanted,
            is_relay,
            envelopes: Vec::new(),
            holds,
            has_missed_epoch: false,
            lacking: BTreeSet::new(),
        }
    }

    /// Returns true once if an epoch has come and gone without the subscriber. Its envelopes are destroyed, so neither
    /// the subscriber nor the nodes below it could open the states in between. They must skip them.
    pub(super) fn take_missed_epoch(&mut self) -> bool {
        std::mem::take(&mut self.has_missed_epoch)
    }

    /// Sends the keys that have changed between two rounds, and those that a relay has newly asked for.
    pub(super) async fn send_changes(
        &mut self,
        sender: &mut Sender,
        before: Option<Round>,
        round: Round,
    ) -> Result<(), ServeEnd> {
        let fanout = self.source.fanout();
        let mut changed = match before {
            Some(before) if before.keys == round.keys => Some(Vec::new()),
            Some(before) => fanout.nodes_changed_since(before),
            None => None,
        };
        if let Some(changed) = changed.as_mut().filter(|_| before.is_some_and(|before| before.ticks != round.ticks)) {
            changed.extend(std::mem::take(&mut self.lacking));
        }
        if changed.as_ref().is_none_or(|changed| changed.contains(&self.node))
            && let Some(envelopes) = self.find_new_envelopes().map_err(|error| self.reject_unreadable(&error))?
        {
            sender.send(Message::Envelopes(proto::Envelopes { envelopes })).await?;
        }
        if self.is_relay {
            let mut due = self.wanted.take_due(changed.as_deref());
            while !due.is_empty() {
                let nodes = self.find_new_keys(&mut due).map_err(|error| self.reject_unreadable(&error))?;
                if !nodes.is_empty() {
                    sender.send(Message::KeysBelow(proto::KeysBelow { nodes })).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the subscriber's envelopes if they are not those that were sent last.
    fn find_new_envelopes(&mut self) -> Result<Option<Vec<proto::Envelope>>, RecordError> {
        let state = self.source.fanout().state();
        let epochs = read_epochs(&state);
        let found = self.source.find_envelopes(self.node)?;
        self.note_if_lacking(&state, &epochs, self.node, found.as_deref().unwrap_or_default())?;
        let new = found.filter(|found| *found != self.envelopes);
        if new.is_some() || self.is_relay {
            let domains = if self.is_relay { state.domains() } else { state.domains_of_node(self.node)? };
            let is_held = |epoch: &KekEpochRecord| {
                self.holds.iter().any(|held| held.domain == epoch.domain.as_str() && held.epoch >= epoch.n.get())
            };
            self.has_missed_epoch |= epochs
                .iter()
                .any(|epoch| epoch.state == KekState::Destroyed && domains.contains(&epoch.domain) && !is_held(epoch));
        }
        if let Some(new) = &new {
            self.envelopes.clone_from(new);
            self.holds =
                new.iter().map(|sent| proto::KeyEpoch { domain: sent.domain.clone(), epoch: sent.epoch }).collect();
        }
        if self.is_relay {
            self.holds = epochs.iter().map(epoch_to_proto).collect();
        }
        Ok(new)
    }

    /// Takes nodes from `due` until their new keys fill one message.
    fn find_new_keys(&mut self, due: &mut BTreeSet<NodeId>) -> Result<Vec<proto::NodeKeys>, RecordError> {
        let fanout = self.source.fanout();
        let mut nodes = Vec::new();
        let mut bytes = 0;
        let state = fanout.state();
        let epochs = read_epochs(&state);
        while bytes < fanout.options.batch_bytes_max
            && let Some(node) = due.pop_first()
        {
            let Some(keys) = self.source.find_keys(node)? else { continue };
            if keys.revocation.is_none() {
                self.note_if_lacking(&state, &epochs, node, &keys.envelopes)?;
            }
            if self.wanted.record_sent(&keys) {
                bytes += keys.encoded_len();
                nodes.push(keys);
            }
        }
        Ok(nodes)
    }

    fn note_if_lacking(
        &mut self,
        state: &Propagated,
        epochs: &[KekEpochRecord],
        node: NodeId,
        envelopes: &[proto::Envelope],
    ) -> Result<(), RecordError> {
        let domains = state.domains_of_node(node)?;
        let has = |epoch: &KekEpochRecord| {
            envelopes.iter().any(|one| one.domain == epoch.domain.as_str() && one.epoch == epoch.n.get())
        };
        if epochs
            .iter()
            .any(|epoch| epoch.state != KekState::Destroyed && domains.contains(&epoch.domain) && !has(epoch))
        {
            self.lacking.insert(node);
        }
        Ok(())
    }

    /// Ends the stream, because the subscriber would stay locked and not know why.
    fn reject_unreadable(&self, error: &RecordError) -> ServeEnd {
        tracing::error!(
            node = %self.node,
            error = types::with_causes(error),
            "cannot read a subscriber's wrapped KEKs"
        );
        reject(RefusedKind::Unavailable, "this node cannot read its wrapped KEKs: use another upstream")
    }
}
