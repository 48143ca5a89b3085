//! A relay's spare stream, from a second control node.
//!
//! Dialling takes three round trips, in which a whole region would receive nothing. So a relay also receives each batch
//! from another control node, and buffers those that its own stream has not delivered yet. When that stream closes,
//! the spare takes its place without a pause.
//!
//! **Invariants**
//! 1. The core reads one stream at a time, and verifies buffered batches like any others.
//! 2. A failure of the spare stream never affects the one in use.

use std::{collections::VecDeque, future::pending, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use seams::{Link, LinkClosed, RecvHalf, timeout};
use state::{BatchStatement, ChangeSet, Signed};
use types::{Backoff, Position};
use wire::internal::{Batch, Hello, SubscribeDown, SubscribeUp, subscribe_down::Message, subscribe_up::Message as Up};

use super::{Follower, stream::UpstreamLink};

/// The spare stream is closed if it is this far ahead. Failover then deals with the slow upstream.
const BUFFERED_BYTES_MAX: usize = 16 << 20;
const REDIAL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(4));

#[derive(Default)]
pub(super) struct Spare {
    state: SpareState,
    /// The upstream that was dialled last.
    peer: usize,
    failures: u32,
    dial_at: Duration,
}

#[derive(Default)]
enum SpareState {
    #[default]
    Closed,
    Dialling(BoxFuture<'static, Option<UpstreamLink>>),
    Open(OpenSpare),
}

struct OpenSpare {
    link: UpstreamLink,
    buffered: VecDeque<Batch>,
    buffered_bytes: usize,
    heard_at: Duration,
}

pub(super) enum SpareEvent {
    Connected(UpstreamLink),
    Batch(Batch),
    Checkpoint,
    Failed,
}

impl Spare {
    /// Safe to cancel.
    pub(super) async fn next_event(&mut self) -> SpareEvent {
        match &mut self.state {
            SpareState::Closed => pending().await,
            SpareState::Dialling(dialling) => {
                let link = dialling.await;
                self.state = SpareState::Closed;
                link.map_or(SpareEvent::Failed, SpareEvent::Connected)
            }
            SpareState::Open(open) => match open.link.receiver.recv().await.map(|received| received.message) {
                Ok(Some(Message::Batch(batch))) => SpareEvent::Batch(batch),
                Ok(Some(Message::Checkpoint(_))) => SpareEvent::Checkpoint,
                _ => SpareEvent::Failed,
            },
        }
    }

    pub(super) fn handle_event(&mut self, event: SpareEvent, now: Duration) {
        match (event, &mut self.state) {
            (SpareEvent::Connected(link), state) => {
                *state =
                    SpareState::Open(OpenSpare { link, buffered: VecDeque::new(), buffered_bytes: 0, heard_at: now });
            }
            (SpareEvent::Batch(batch), SpareState::Open(open)) if open.buffered_bytes < BUFFERED_BYTES_MAX => {
                open.buffered_bytes += measure_batch(&batch);
                open.buffered.push_back(batch);
            }
            (SpareEvent::Checkpoint, SpareState::Open(open)) => {
                open.heard_at = now;
                self.failures = 0;
            }
            (_, state) => {
                *state = SpareState::Closed;
                self.dial_at = now + REDIAL_BACKOFF.pause_after(self.failures);
                self.failures = self.failures.saturating_add(1);
            }
        }
    }

    /// Returns the upstream from which a spare stream is open.
    pub(super) fn find_open_peer(&self) -> Option<usize> {
        matches!(self.state, SpareState::Open(_)).then_some(self.peer)
    }

    /// Like [`Spare::find_open_peer`], if that stream has delivered changes which the one in use has not.
    pub(super) fn find_peer_ahead(&self) -> Option<usize> {
        matches!(&self.state, SpareState::Open(open) if !open.buffered.is_empty()).then_some(self.peer)
    }

    /// Returns the spare stream as an ordinary one if it is from `peer`, for a replica at `held`. Otherwise closes it.
    pub(super) fn take_link(&mut self, peer: usize, held: Position) -> Option<UpstreamLink> {
        let SpareState::Open(OpenSpare { link, buffered, .. }) = std::mem::take(&mut self.state) else { return None };
        if self.peer != peer {
            return None;
        }
        metrics::counter!("cinnabar_feed_upstream_changes_total", "reason" => "spare").increment(1);
        let receiver = Promoted { receiver: link.receiver, buffered, delivered: Some(held), is_welcomed: false };
        Some(Link { receiver: Box::new(receiver), ..link })
    }
}

impl OpenSpare {
    fn drop_batches_until(&mut self, held: Position) {
        while let Some(last) = self.buffered.iter().position(|part| !part.seal_encoded.is_empty())
            && let Ok(signed) = Signed::<BatchStatement>::decode(&self.buffered[last].seal_encoded)
            && signed.statement.position <= held
        {
            self.buffered_bytes -= self.buffered.drain(..=last).map(|part| measure_batch(&part)).sum::<usize>();
        }
    }
}

fn measure_batch(batch: &Batch) -> usize {
    prost::Message::encoded_len(batch) + size_of::<Batch>()
}

impl Follower {
    /// Keeps a spare stream open while this relay follows the control node at index `current`.
    pub(super) fn maintain_spare(&mut self, current: usize, now: Duration) {
        match &mut self.spare.state {
            SpareState::Open(open) if now > open.heard_at + self.options.silence_max => {
                self.spare.handle_event(SpareEvent::Failed, now);
            }
            SpareState::Open(open) => open.drop_batches_until(self.core.held.state.position()),
            SpareState::Closed if now >= self.spare.dial_at => self.dial_spare(current),
            SpareState::Closed | SpareState::Dialling(_) => {}
        }
    }

    fn dial_spare(&mut self, current: usize) {
        let Some(relay) = &self.core.relay else { return };
        let [upstream, _] = relay.path()[..] else { return };
        let state = &self.core.held.state;
        let has_other_voters = || state.signer_set().is_ok_and(|set| set.is_some_and(|set| set.keys.len() > 1));
        if self.upstreams.is_relay(current) || !has_other_voters() {
            return;
        }
        let Some(peer) = self.upstreams.find_next_control(self.spare.peer, current) else { return };

        let hello = Hello { probe: false, spare_for: upstream.get(), ..self.upward.make_probe(&self.core) };
        let dial = Arc::clone(&self.parts.dial);
        let connecting = async move {
            let mut link = dial.dial(peer).await.ok()?;
            link.sender.send(SubscribeUp { message: Some(Up::Hello(hello)) }).await.ok()?;
            Some(link)
        };

        let clock = Arc::clone(&self.parts.clock);
        let limit = self.options.silence_max;
        self.spare.peer = peer;
        self.spare.state = SpareState::Dialling(Box::pin(async move { timeout(&*clock, limit, connecting).await? }));
    }
}

/// A spare stream in use. The server continues as before until the new hello arrives, and then starts again from that
/// hello's position. This drops the change sets that either part repeats.
struct Promoted {
    receiver: Box<dyn RecvHalf<SubscribeDown>>,
    buffered: VecDeque<Batch>,
    /// The last change set that the core has received. `None` once no more can be repeated.
    delivered: Option<Position>,
    is_welcomed: bool,
}

impl Promoted {
    /// Removes repeated change sets, and returns false if nothing is left of the message.
    fn keep_new_part(&mut self, message: &mut SubscribeDown) -> bool {
        let Some(delivered) = self.delivered else { return true };
        match &mut message.message {
            Some(Message::Welcome(_)) => self.is_welcomed = true,
            Some(Message::Batch(Batch { change_sets_encoded: sets, .. })) => {
                // The core rejects a change set that does not decode.
                let read_position = |set: &bytes::Bytes| ChangeSet::decode(set.clone()).ok().map(|set| set.position());
                sets.retain(|set| read_position(set).is_none_or(|position| position > delivered));
                let Some(last) = sets.last() else { return false };
                self.delivered = if self.is_welcomed { None } else { read_position(last) };
            }
            _ => {}
        }
        true
    }
}

impl RecvHalf<SubscribeDown> for Promoted {
    fn recv(&mut self) -> BoxFuture<'_, Result<SubscribeDown, LinkClosed>> {
        Box::pin(async move {
            loop {
                let mut message = match self.buffered.pop_front() {
                    Some(batch) => SubscribeDown { message: Some(Message::Batch(batch)) },
                    None => self.receiver.recv().await?,
                };
                if self.keep_new_part(&mut message) {
                    return Ok(message);
                }
            }
        })
    }

    fn count_received_bytes(&self) -> u64 {
        self.receiver.count_received_bytes()
    }
}
