//! Key envelopes on a stream: those of the subscriber, and if it is a relay, those of the nodes below it.
//!
//! An envelope is encrypted to one node, and the signed state has a commitment to the KEK inside. So a relay can
//! forward an envelope, but neither open nor forge it. Keys are sent before the change sets that need them. A stream
//! looks them up only when the fanout signals that they may have changed, and at each tick for a node that still lacks
//! one.
//!
//! A relay may ask for only a limited number of unregistered nodes. If it cannot obtain the envelopes of a new epoch,
//! it rejects subscribers that already have a replica, and they continue serving it.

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
    fanout::EventCounters,
    messages::{epoch_to_proto, read_epochs},
    relay::NODES_BELOW_MAX,
};

/// The maximum number of unregistered nodes for which a relay can request keys. Some must be allowed, because a node
/// may have just joined, or may have been removed after its revocation.
const UNKNOWN_NODES_MAX: usize = 1024;
/// The maximum number of unregistered nodes for which one subscriber can request keys from a relay. The relay forwards
/// these requests upstream, so this limit is lower than `UNKNOWN_NODES_MAX` to keep one subscriber from using up the
/// relay's own quota.
const UNKNOWN_NODES_AT_RELAY_MAX: usize = 64;
/// The rate limit for key requests: one node per this time on average, with a burst of one second's worth.
const TIME_PER_NODE: Duration = Duration::from_micros(100);
/// A relay waits this long for the keys of a new subscriber before it sends changes that may need them.
const KEYS_TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes whose keys one stream needs. A relay requests them from its own upstream.
pub(super) struct WantedKeys<'a> {
    source: &'a Source,
    subscriber: NodeId,
    below: Mutex<Below>,
    grown: Notify,
}

#[derive(Default)]
struct Below {
    /// Each node with the checksum of the keys that were last sent for it.
    nodes: BTreeMap<NodeId, Option<u32>>,
    /// The newly requested nodes whose keys have not been looked up yet.
    added: BTreeSet<NodeId>,
    unknown: BTreeSet<NodeId>,
    /// The monotonic time until which past requests have used up the rate limit.
    busy_until: Duration,
}

impl<'a> WantedKeys<'a> {
    pub(super) fn new(source: &'a Source, subscriber: NodeId) -> Self {
        if let Source::Relay(relay) = source {
            relay.want_keys([subscriber]);
        }
        Self { source, subscriber, below: Mutex::default(), grown: Notify::new() }
    }

    /// Applies a relay's request. Nodes beyond the limits are ignored.
    pub(super) fn update(&self, request: &proto::KeysWanted) {
        let state = self.source.fanout().state();
        let below = &mut *self.below.lock();
        let unknown_max =
            if matches!(self.source, Source::Relay(_)) { UNKNOWN_NODES_AT_RELAY_MAX } else { UNKNOWN_NODES_MAX };

        let mut added = Vec::new();
        let mut dropped = Vec::new();
        for node in request.dropped.iter().copied().map(NodeId::new) {
            below.added.remove(&node);
            below.unknown.remove(&node);
            if below.nodes.remove(&node).is_some() {
                dropped.push(node);
            }
        }

        for node in request.added.iter().take(NODES_BELOW_MAX).copied().map(NodeId::new) {
            if let Some(sent) = below.nodes.get_mut(&node) {
                // The relay requests this node again, so it has dropped the node's keys meanwhile. Resend them.
                *sent = None;
            } else {
                let is_unknown = !matches!(state.node(node), Ok(Some(_)));
                if below.nodes.len() >= NODES_BELOW_MAX || is_unknown && below.unknown.len() >= unknown_max {
                    continue;
                }
                if is_unknown {
                    below.unknown.insert(node);
                }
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

    /// Applies a request, then waits if the relay exceeds the rate limit. Each response costs a lookup, and may cost a
    /// signature.
    pub(super) async fn update_rate_limited(&self, request: &proto::KeysWanted) {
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

    /// On a relay, waits briefly for the key envelopes that the subscriber is about to need. If they do not arrive, a
    /// subscriber that has a replica is rejected. Existing data keys are rewrapped with each new KEK, so replicating
    /// without that KEK would make the subscriber's current values unreadable.
    pub(super) async fn wait_for_keys(&self, greeting: &Greeting) -> Result<(), ServeEnd> {
        let Source::Relay(relay) = self.source else { return Ok(()) };

        // Check whether the subscriber needs new keys.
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

        // Wait for the keys of all edges that this stream serves.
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

    /// Returns the nodes to look up: the new ones, and those among `changed`. `None` means that all may have changed.
    fn take_due(&self, changed: Option<&[NodeId]>) -> BTreeSet<NodeId> {
        let mut below = self.below.lock();
        let mut due = std::mem::take(&mut below.added);
        // These nodes now have a registry record or keys, so they no longer count towards the limit on unknown nodes.
        for node in changed.unwrap_or_default() {
            below.unknown.remove(node);
        }

        match changed {
            Some(changed) => due.extend(changed.iter().filter(|node| below.nodes.contains_key(node))),
            None => due.extend(below.nodes.keys()),
        }
        due
    }

    /// Records `keys` as sent. Returns true if the relay has requested them and does not have them yet.
    fn record_sent(&self, keys: &proto::NodeKeys) -> bool {
        let checksum = crc32c::crc32c(&keys.encode_to_vec());
        self.below
            .lock()
            .nodes
            .get_mut(&NodeId::new(keys.node))
            .is_some_and(|sent| sent.replace(checksum) != Some(checksum))
    }
}

impl Drop for WantedKeys<'_> {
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
    wanted: &'a WantedKeys<'a>,
    is_relay: bool,
    envelopes: Vec<proto::Envelope>,
    /// The epochs that the subscriber has received. For a relay, these are all epochs that it has seen in the chain.
    holds: Vec<proto::KeyEpoch>,
    has_missed_epoch: bool,
    /// The nodes for which a key envelope did not exist yet. Their envelopes are looked up again at each tick, because
    /// streams are not notified when an envelope is created.
    lacking: BTreeSet<NodeId>,
}

impl<'a> KeySender<'a> {
    pub(super) fn new(source: &'a Source, node: NodeId, wanted: &'a WantedKeys<'a>, greeting: &Greeting) -> Self {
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

    /// Returns whether a key epoch was created and destroyed while the subscriber was behind, and clears that flag. The
    /// subscriber can never get that epoch's KEK, so it needs a snapshot instead of the change sets from that time.
    pub(super) fn take_missed_epoch(&mut self) -> bool {
        std::mem::take(&mut self.has_missed_epoch)
    }

    /// Sends the keys that have changed since `before`, and those that a relay has newly requested.
    pub(super) async fn send_changes(
        &mut self,
        sender: &mut Sender,
        before: Option<EventCounters>,
        counters: EventCounters,
    ) -> Result<(), ServeEnd> {
        // Find the nodes whose keys may have changed. `None` means all.
        let fanout = self.source.fanout();
        let mut changed = match before {
            Some(before) if before.keys == counters.keys => Some(Vec::new()),
            Some(before) => fanout.nodes_changed_since(before),
            None => None,
        };
        let has_ticked = before.is_some_and(|before| before.ticks != counters.ticks);
        if has_ticked && let Some(changed) = &mut changed {
            changed.extend(std::mem::take(&mut self.lacking));
        }

        // Send the subscriber's own envelopes.
        if changed.as_ref().is_none_or(|changed| changed.contains(&self.node))
            && let Some(envelopes) = self.find_new_envelopes().map_err(|error| self.reject_unreadable(&error))?
        {
            sender.send(Message::Envelopes(proto::Envelopes { envelopes })).await?;
        }

        // Send a relay the keys of the nodes below it.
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

    /// Returns the subscriber's envelopes if they differ from those last sent.
    fn find_new_envelopes(&mut self) -> Result<Option<Vec<proto::Envelope>>, RecordError> {
        let state = self.source.fanout().state();
        let epochs = read_epochs(&state);
        let found = self.source.find_envelopes(self.node)?;
        self.record_if_lacking(&state, &epochs, self.node, found.as_deref().unwrap_or_default())?;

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
                self.record_if_lacking(&state, &epochs, node, &keys.envelopes)?;
            }
            if self.wanted.record_sent(&keys) {
                bytes += keys.encoded_len();
                nodes.push(keys);
            }
        }
        Ok(nodes)
    }

    fn record_if_lacking(
        &mut self,
        state: &Propagated,
        epochs: &[KekEpochRecord],
        node: NodeId,
        envelopes: &[proto::Envelope],
    ) -> Result<(), RecordError> {
        let domains = state.domains_of_node(node)?;
        let has_envelope = |epoch: &KekEpochRecord| {
            envelopes.iter().any(|envelope| envelope.domain == epoch.domain.as_str() && envelope.epoch == epoch.n.get())
        };
        if epochs
            .iter()
            .any(|epoch| epoch.state != KekState::Destroyed && domains.contains(&epoch.domain) && !has_envelope(epoch))
        {
            self.lacking.insert(node);
        }
        Ok(())
    }

    /// Logs that the subscriber's envelopes are unreadable, and returns the rejection that closes the stream. Otherwise
    /// the subscriber would stay locked without an explanation.
    fn reject_unreadable(&self, error: &RecordError) -> ServeEnd {
        tracing::error!(
            node = %self.node,
            error = types::with_causes(error),
            "cannot read a subscriber's wrapped KEKs"
        );
        reject(RefusedKind::Unavailable, "this node cannot read its wrapped KEKs: use another upstream")
    }
}
