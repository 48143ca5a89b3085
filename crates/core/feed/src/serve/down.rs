//! The loop that sends data to one subscriber: buffered change sets, checkpoints, and a snapshot if the subscriber is
//! too far behind.

use std::{convert::Infallible, sync::Arc, time::Duration};

use seams::{
    mutation::{self, Mutation},
    timeout,
};
use types::{NodeId, Position};
use wire::internal::{self as proto, RefusedKind, subscribe_down::Message};

use super::{
    admit::{Greeting, announce_generations, check_membership, reject_loop},
    keys::{KeySender, WantedKeys},
    sender::{STALLED_AFTER, Sender},
    session::{ServeEnd, reject, reject_fork},
    source::Source,
    up::Upward,
};
use crate::{
    Cut,
    blocking::run_blocking,
    fanout::{EventCounters, Next, Ticket},
    messages::{ChainPoint, chain_points_to_proto},
    window::{After, Tail},
};

/// How often a queued subscriber is sent its position in the queue.
const QUEUE_UPDATE_INTERVAL: Duration = Duration::from_millis(800);
/// How long one snapshot transfer can occupy a slot in the snapshot queue. A slower transfer continues, but its slot
/// goes to the next waiting stream.
const TURN_MAX: Duration = Duration::from_secs(30);

pub(super) struct Downward<'a> {
    sender: &'a mut Sender,
    source: &'a Source,
    node: NodeId,
    wanted: &'a WantedKeys<'a>,
    upward: &'a Upward,
    greeting: Greeting,
    keys: KeySender<'a>,
    /// The position and chain hash up to which the subscriber has been sent everything.
    held: Option<ChainPoint>,
    last_checkpoint: u64,
    /// The event counters that this stream has handled.
    counters: Option<EventCounters>,
    /// The nodes from the control plane down to this one, as last sent to the subscriber.
    path: Vec<u64>,
}

impl<'a> Downward<'a> {
    pub(super) fn new(
        sender: &'a mut Sender,
        source: &'a Source,
        node: NodeId,
        wanted: &'a WantedKeys<'a>,
        upward: &'a Upward,
        greeting: Greeting,
    ) -> Self {
        let keys = KeySender::new(source, node, wanted, &greeting);
        let held = greeting.held;

        Self {
            sender,
            source,
            node,
            wanted,
            upward,
            greeting,
            keys,
            held,
            last_checkpoint: 0,
            counters: None,
            path: Vec::new(),
        }
    }

    /// Sends everything after the subscriber's position, until the stream closes.
    pub(super) async fn run(mut self) -> Result<Infallible, ServeEnd> {
        let source = self.source;
        let wanted = self.wanted;
        let fanout = source.fanout();
        let mut wake = fanout.wake.changes();
        let mut hold = Some(fanout.hold_window());

        self.send_welcome().await?;
        wanted.wait_for_keys(&self.greeting).await?;

        let mut presented = false;
        loop {
            // Find the next step. Keys must be sent before the change sets that need them.
            wake.read_latest();
            let Next { after, counters, head } = fanout.find_next(self.held)?;
            self.send_keys_and_path(counters).await?;

            // Once the subscriber's history is known to match this node's, its position counts for receipts.
            if !presented && matches!(after, After::Tail(_) | After::Current | After::Behind) {
                presented = true;
                self.upward.record_presented(self.greeting.position(), self.greeting.is_published);
            }

            // Send a snapshot instead of change sets that the subscriber could not use, because it has missed a key
            // epoch or has no room for them.
            let needs_snapshot = self.keys.take_missed_epoch() || self.greeting.needs_snapshot;
            let skip_tail = needs_snapshot && matches!(after, After::Tail(_));
            let is_caught_up = match &after {
                After::Current => true,
                After::Tail(tail) => !skip_tail && tail.end.position == head,
                _ => false,
            };

            // Keep old change sets in the window while the subscriber is catching up.
            if is_caught_up {
                hold = None;
            } else if hold.is_none() {
                hold = Some(fanout.hold_window());
            }

            // Send change sets or a snapshot.
            match after {
                After::Tail(tail) if !skip_tail => self.send_tail(tail).await?,
                After::Current => {}
                After::Tail(_) | After::Behind => Box::pin(self.send_snapshot()).await?,
                After::OtherGeneration => {
                    announce_generations(self.sender, fanout, self.position()).await?;
                    Box::pin(self.send_snapshot()).await?;
                }
                After::Ahead => {
                    let kind = if matches!(source, Source::Relay(_)) { "relay" } else { "control node" };
                    let message = format!("this {kind} is still at {head}, behind the edge at {}", self.position());
                    return Err(reject(RefusedKind::Behind, message));
                }
                After::Fork => return Err(reject_fork(self.position())),
            }

            // Send checkpoints even under continuous writes, because an edge learns its replica's age only from them.
            self.send_checkpoint().await?;
            self.send_due_message().await?;

            // Sleep until there is more to send.
            if is_caught_up {
                tokio::select! {
                    biased;
                    () = wake.changed() => {}
                    () = wanted.grown(), if self.greeting.is_relay => {}
                    () = self.upward.until_due() => {}
                }
            }
        }
    }

    fn position(&self) -> Position {
        self.held.map(|(position, _)| position).unwrap_or_default()
    }

    async fn send_welcome(&mut self) -> Result<(), ServeEnd> {
        let mut welcome = self.source.make_welcome();
        self.upward.complete_welcome(&mut welcome);
        self.path.clone_from(&welcome.path);
        self.sender.send(Message::Welcome(welcome)).await
    }

    /// Sends the key envelopes and the relay path if they have changed. Checks for a revocation first, so that a
    /// revoked node receives no data from its revocation onwards.
    async fn send_keys_and_path(&mut self, counters: EventCounters) -> Result<(), ServeEnd> {
        let before = self.counters.replace(counters);
        if before.is_none_or(|before| before.keys != counters.keys) {
            check_membership(self.source, self.node)?;
        }

        if self.greeting.is_relay && before.is_none_or(|before| before.path != counters.path) {
            if self.source.is_above(self.node) {
                return Err(reject_loop(self.node));
            }
            let nodes: Vec<u64> = self.source.path().iter().map(|node| node.get()).collect();
            if nodes != self.path {
                self.path.clone_from(&nodes);
                self.sender.send(Message::Path(proto::RelayPath { nodes })).await?;
            }
        }

        self.keys.send_changes(self.sender, before, counters).await
    }

    async fn send_tail(&mut self, tail: Tail) -> Result<(), ServeEnd> {
        let end = tail.end;
        let frames = self.source.fanout().batch_frames(self.position(), tail);
        for frame in frames.iter() {
            self.sender.send(frame.clone()).await?;
        }

        if mutation::is_on(Mutation::ReceiptEarly) {
            self.upward.claim.acknowledge(end.position, self.greeting.level);
        }
        self.held = Some((end.position, end.chain_hash));
        Ok(())
    }

    /// Sends the newest checkpoint that the subscriber lacks, and that does not go beyond its position.
    async fn send_checkpoint(&mut self) -> Result<(), ServeEnd> {
        let Some((number, checkpoint)) = self.source.fanout().find_checkpoint(self.position(), self.last_checkpoint)
        else {
            return Ok(());
        };
        self.last_checkpoint = number;
        self.sender.send(checkpoint).await
    }

    async fn send_due_message(&mut self) -> Result<(), ServeEnd> {
        match self.upward.due_message() {
            Some(frame) => self.sender.send(frame).await,
            None => Ok(()),
        }
    }

    /// Sends a snapshot, or the rest of one, when it is this stream's turn.
    async fn send_snapshot(&mut self) -> Result<(), ServeEnd> {
        let source = self.source;
        let fanout = source.fanout();
        let mut turn = self.wait_for_turn().await?;

        // Get a snapshot from the cache, or plan a new one.
        self.greeting.needs_snapshot = false;
        let resume = self.greeting.resume.take();
        let turn_deadline = fanout.clock.monotonic() + TURN_MAX;
        let mut planning = std::pin::pin!(fanout.plan_snapshot(resume, self.held, self.greeting.has_disk));
        let cut = loop {
            match timeout(&*fanout.clock, QUEUE_UPDATE_INTERVAL, &mut planning).await {
                Some(cut) => break cut,
                // Sorting a large replica takes a relay longer than a subscriber tolerates silence.
                None => {
                    self.sender.send_holding(Message::Queued(proto::Queued { place: 1 }).into(), &mut turn).await?;
                }
            }
        };
        let cut = cut.ok_or_else(|| reject(RefusedKind::Unavailable, "cannot prepare the snapshot"))??;

        // Keys may have changed while this stream was waiting for its snapshot. Send them first, because the snapshot
        // may need them.
        if self.counters.is_none_or(|counters| counters.keys != fanout.counters().keys) {
            let mut sending = std::pin::pin!(self.send_keys_and_path(fanout.counters()));
            let sent = timeout(&*fanout.clock, STALLED_AFTER, &mut sending).await;
            match sent {
                Some(sent) => sent?,
                None => {
                    // The subscriber is not reading, so release its slot in the snapshot queue.
                    turn = None;
                    sending.await?;
                }
            }
        }

        // Send the header.
        let first_chunk = resume.filter(|begun| cut.continues(begun)).map_or(0, |begun| begun.next_chunk);
        // Attach old chain hashes for fork detection. They are not signed, so an edge accepts them only from a control
        // node.
        let marks = match source {
            Source::Control(_) => chain_points_to_proto(&fanout.chain_points_until(cut.position())),
            Source::Relay(_) => Vec::new(),
        };
        let begin = Message::SnapshotBegin(proto::SnapshotBegin { marks, ..cut.begin(first_chunk) });
        self.sender.send_holding(begin.into(), &mut turn).await?;

        // Send the chunks.
        for index in first_chunk..cut.chunks() {
            let Some(chunk) = make_chunk(source, &cut, index).await else {
                fanout.drop_cuts();
                return Err(reject(RefusedKind::Unavailable, "cannot build a snapshot chunk"));
            };
            metrics::counter!("cinnabar_feed_snapshot_sent_bytes_total").increment(chunk.records.len() as u64);
            self.sender.send_holding(Message::SnapshotChunk(chunk).into(), &mut turn).await?;

            if let Some(frame) = self.upward.due_message() {
                self.sender.send_holding(frame, &mut turn).await?;
            }
            if turn.is_some() && fanout.clock.monotonic() >= turn_deadline {
                turn = None;
            }
        }
        drop(turn);

        self.sender.send(Message::SnapshotEnd(proto::SnapshotEnd {})).await?;
        self.held = Some((cut.position(), cut.chain_hash()));
        if !fanout.have_epochs_changed_after(cut.position()) {
            self.keys.take_missed_epoch();
        }
        Ok(())
    }

    /// Waits in the snapshot queue, and periodically sends the subscriber its position in the queue.
    async fn wait_for_turn(&mut self) -> Result<Option<Ticket<'a>>, ServeEnd> {
        let source = self.source;
        let fanout = source.fanout();
        let mut ticket = None;
        loop {
            let position = ticket.get_or_insert_with(|| fanout.queue.join()).position();
            if position == 0 {
                break;
            }

            let queued = Message::Queued(proto::Queued { place: u32::try_from(position).unwrap_or(u32::MAX) });
            self.sender.send_holding(queued.into(), &mut ticket).await?;
            if let Some(frame) = self.upward.due_message() {
                self.sender.send_holding(frame, &mut ticket).await?;
            }

            if let Some(ticket) = &ticket {
                timeout(&*fanout.clock, QUEUE_UPDATE_INTERVAL, ticket.called()).await;
            }
        }
        Ok(ticket)
    }
}

async fn make_chunk(source: &Source, cut: &Arc<Cut>, index: u32) -> Option<proto::SnapshotChunk> {
    match source {
        Source::Control(_) => cut.make_chunk(index),
        // A relay reads its disk, so build the chunk on a blocking thread.
        Source::Relay(relay) => {
            let cut = cut.clone();
            run_blocking(&*relay.fanout.offload, move || cut.make_chunk(index)).await.ok().flatten()
        }
    }
}
