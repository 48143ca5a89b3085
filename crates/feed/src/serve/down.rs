//! The loop that sends the chain to one subscriber: change sets from the window, checkpoints, and a snapshot if the
//! window is too short.

use std::{convert::Infallible, sync::Arc, time::Duration};

use seams::{
    mutation::{self, Mutation},
    timeout,
};
use types::{NodeId, Position};
use wire::internal::{self as proto, RefusedKind, subscribe_down::Message};

use super::{
    admit::{Greeting, announce_generations, check_standing, reject_loop},
    keys::{KeySender, Wanted},
    sender::{STALLED_AFTER, Sender},
    session::{ServeEnd, reject, reject_fork},
    source::Source,
    up::Upward,
};
use crate::{
    Cut,
    blocking::run_blocking,
    fanout::{Next, Round, Ticket},
    messages::{ChainPoint, chain_points_to_proto},
    window::{After, Tail},
};

/// A subscriber in the queue is told its place this often.
const PLACE_INTERVAL: Duration = Duration::from_millis(800);
/// After this time, a stream goes on with its snapshot, but the next one in the queue begins too.
const TURN_MAX: Duration = Duration::from_secs(30);

pub(super) struct Downward<'a> {
    sender: &'a mut Sender,
    source: &'a Source,
    node: NodeId,
    wanted: &'a Wanted<'a>,
    upward: &'a Upward,
    greeting: Greeting,
    keys: KeySender<'a>,
    /// The point up to which the chain was sent.
    held: Option<ChainPoint>,
    last_checkpoint: u64,
    /// The last round that this stream has handled.
    round: Option<Round>,
    /// The path that the subscriber was told.
    path: Vec<u64>,
}

impl<'a> Downward<'a> {
    pub(super) fn new(
        sender: &'a mut Sender,
        source: &'a Source,
        node: NodeId,
        wanted: &'a Wanted<'a>,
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
            round: None,
            path: Vec::new(),
        }
    }

    /// Sends what follows the subscriber's position until the stream ends.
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
            wake.read_latest();
            let Next { after, round, head } = fanout.find_next(self.held)?;
            self.send_news(round).await?;
            if !presented && matches!(after, After::Tail(_) | After::Current | After::Behind) {
                // The subscriber's history agrees with this node's, so the position that it presents counts from now
                // on.
                presented = true;
                self.upward.record_presented(self.greeting.position(), self.greeting.shown);
            }
            let is_last =
                matches!(&after, After::Current) || matches!(&after, After::Tail(tail) if tail.end.position == head);
            let skips = self.keys.take_missed_epoch() && matches!(after, After::Tail(_));
            hold = (skips || !is_last).then(|| hold.unwrap_or_else(|| fanout.hold_window()));
            match after {
                After::Tail(tail) if !skips => self.send_tail(tail).await?,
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
            // Send checkpoints also while writes never pause, because an edge knows the age of its copy only from them.
            self.send_checkpoint().await?;
            self.send_due_message().await?;
            if hold.is_none() {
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

    /// Sends the keys and the path if they have changed. A node that was revoked gets nothing of the state in which
    /// that happened.
    async fn send_news(&mut self, round: Round) -> Result<(), ServeEnd> {
        let before = self.round.replace(round);
        if before.is_none_or(|before| before.keys != round.keys) {
            check_standing(self.source, self.node)?;
        }
        if self.greeting.is_relay && before.is_none_or(|before| before.path != round.path) {
            if self.source.is_above(self.node) {
                return Err(reject_loop(self.node));
            }
            let nodes: Vec<u64> = self.source.path().iter().map(|node| node.get()).collect();
            if nodes != self.path {
                self.path.clone_from(&nodes);
                self.sender.send(Message::Path(proto::RelayPath { nodes })).await?;
            }
        }
        self.keys.send_changes(self.sender, before, round).await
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
        let resume = self.greeting.resume.take();
        let ends = fanout.clock.monotonic() + TURN_MAX;
        let cut = fanout.plan_snapshot(resume, self.held).await;
        let cut = cut.ok_or_else(|| reject(RefusedKind::Unavailable, "cannot prepare the snapshot"))??;
        if self.round.is_none_or(|round| round.keys != fanout.round().keys) {
            // The snapshot is newer than the keys that were sent.
            let mut sending = std::pin::pin!(self.send_news(fanout.round()));
            let sent = timeout(&*fanout.clock, STALLED_AFTER, &mut sending).await;
            turn.take_if(|_| sent.is_none());
            match sent {
                Some(sent) => sent?,
                None => sending.await?,
            }
        }
        let first_chunk = resume.filter(|begun| cut.continues(begun)).map_or(0, |begun| begun.next_chunk);
        // Nobody signs chain points, so an edge takes them only from a control node.
        let marks = match source {
            Source::Control(_) => chain_points_to_proto(&fanout.chain_points_until(cut.position())),
            Source::Relay(_) => Vec::new(),
        };
        let begin = Message::SnapshotBegin(proto::SnapshotBegin { marks, ..cut.begin(first_chunk) });
        self.sender.send_holding(begin.into(), &mut turn).await?;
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
            turn.take_if(|_| fanout.clock.monotonic() >= ends);
        }
        drop(turn);
        self.sender.send(Message::SnapshotEnd(proto::SnapshotEnd {})).await?;
        self.held = Some((cut.position(), cut.chain_hash()));
        if !fanout.have_epochs_changed_after(cut.position()) {
            self.keys.take_missed_epoch();
        }
        Ok(())
    }

    /// Waits in the queue, and tells the subscriber its place. An older edge would take the wait for silence, so it
    /// need not wait.
    async fn wait_for_turn(&mut self) -> Result<Option<Ticket<'a>>, ServeEnd> {
        let source = self.source;
        let fanout = source.fanout();
        let mut ticket = None;
        while self.greeting.queues {
            let place = ticket.get_or_insert_with(|| fanout.queue.join()).place();
            if place == 0 {
                break;
            }
            let queued = Message::Queued(proto::Queued { place: u32::try_from(place).unwrap_or(u32::MAX) });
            self.sender.send_holding(queued.into(), &mut ticket).await?;
            if let Some(frame) = self.upward.due_message() {
                self.sender.send_holding(frame, &mut ticket).await?;
            }
            if let Some(ticket) = &ticket {
                timeout(&*fanout.clock, PLACE_INTERVAL, ticket.called()).await;
            }
        }
        Ok(ticket)
    }
}

async fn make_chunk(source: &Source, cut: &Arc<Cut>, index: u32) -> Option<proto::SnapshotChunk> {
    match source {
        Source::Control(_) => cut.make_chunk(index),
        // A relay reads large values from its disk.
        Source::Relay(relay) => {
            let cut = cut.clone();
            run_blocking(&*relay.fanout.offload, move || cut.make_chunk(index)).await.ok().flatten()
        }
    }
}
