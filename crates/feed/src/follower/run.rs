//! The async loop around the [`FollowerCore`]: dial, say which position is held, collect waiting messages, hand them to the core,
//! acknowledge. If the stream ends, begin again.
//!
//! If a stream fails, the follower dials the next peer at once. It pauses only after all peers have failed in turn ([`PeerTurns`]). It also
//! leaves a stream that brings nothing new. A control node that is cut off from its majority still serves what it has, and only the missing
//! checkpoints show that. If a peer asks the follower to stay away for a while, the follower does so and tries the others.
//!
//! **Concurrency**: one task. Each turn waits for one event and then handles it. Blocking work runs where [`Offload`] says: the core moves
//! there and comes back with the result. A token stops the follower, which then closes all files.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use seams::{BoxFuture, Clock, Dial, DialError, Entropy, Link, LinkClosed, timeout};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
use types::{Backoff, ClusterId, FeatureLevel, NodeId, Position, UnixMillis, jitter_between, to_millis};
use wire::internal::{self as proto, RefusedKind, SubscribeDown, SubscribeUp, subscribe_down::Message, subscribe_up::Message as Up};

use super::{DurablePosition, FollowerCore, KeyReceiver, core::SET_OVERHEAD, turns::PeerTurns};
use crate::{
    FeedError, Offload,
    blocking::run_blocking,
    messages::{CHAIN, chain_points_to_proto},
};

/// The follower sleeps for at most this long before it checks the mark.
const PAUSE: Duration = Duration::from_secs(30);
/// A follower whose disk has failed waits at most this long until its report has arrived.
const LAST_REPORT_WITHIN: Duration = Duration::from_secs(3);
/// Messages that wait are handled together, up to this many bytes.
const MERGE_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Debug)]
pub struct FollowerOptions {
    pub cluster: ClusterId,
    /// The id of this node in the registry.
    pub node: NodeId,
    /// The highest feature level that this node knows.
    pub level: FeatureLevel,
    /// A stream that brings nothing new for this long is dropped. A healthy control plane sends a checkpoint each second.
    pub silence_max: Duration,
    /// With several peers, the follower already changes to the next one after this time. The time doubles whenever all of them were silent,
    /// up to [`FollowerOptions::silence_max`].
    pub quiet_max: Duration,
    /// The first wait is random and at most about this long. The limit doubles with each failure.
    pub backoff_min: Duration,
    /// No wait is longer than this, unless a peer asks for it.
    pub backoff_max: Duration,
}

impl FollowerOptions {
    pub fn new(cluster: ClusterId, node: NodeId) -> Self {
        Self {
            cluster,
            node,
            level: state::FEATURE_LEVEL_MAX,
            silence_max: Duration::from_secs(10),
            quiet_max: Duration::from_secs(3),
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(10),
        }
    }
}

/// The connections of a follower to the rest of the edge.
pub struct FollowerParts {
    /// Opens streams to control nodes, to another one after each failure.
    pub dial: Arc<dyn Dial<SubscribeUp, SubscribeDown>>,
    pub clock: Arc<dyn Clock>,
    /// The randomness for the waits.
    pub entropy: Arc<dyn Entropy>,
    pub offload: Arc<dyn Offload>,
    /// Tells which key epochs the node already has.
    pub keys: Arc<dyn KeyReceiver>,
}

/// The state of a follower towards the control plane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncState {
    /// The follower has published nothing yet.
    #[default]
    NotSynced,
    /// Readers see a state, but no stream is open.
    Alone,
    /// A stream is open, and its changes are applied.
    Following,
}

/// A follower's status, for the rest of the edge.
#[derive(Clone, Debug, Default)]
pub struct FollowerStatus {
    pub sync: SyncState,
    pub durable: Option<Position>,
    /// The position that readers see.
    pub published: Option<Position>,
    /// The time of the last verified checkpoint.
    pub checkpoint: Option<UnixMillis>,
    /// The control node that sends the stream now.
    pub peer: Option<String>,
    /// The reason why the last stream ended, with all causes.
    pub last_error: Option<String>,
    /// This is true if the last stream ended with a proof that this node was revoked.
    pub revoked: bool,
    /// The name of the last fault that ended a stream.
    pub last_fault: Option<&'static str>,
    /// The number of streams that a fault has ended.
    pub faults: u64,
}

type ControlLink = Link<SubscribeUp, SubscribeDown>;

/// Follows the chain until it is told to stop.
pub struct Follower {
    options: FollowerOptions,
    parts: FollowerParts,
    /// None while blocking work has the core.
    core: Option<FollowerCore>,
    status: watch::Sender<FollowerStatus>,
    snapshot: Option<oneshot::Receiver<Result<Position, FeedError>>>,
    /// The peer that was dialled last.
    peer: Option<String>,
    /// The node's report about its keepers, if it makes one. It counts as seen once it was sent.
    keepers: Option<watch::Receiver<proto::KeeperReport>>,
    /// The same for the condition of its machine.
    condition: Option<watch::Receiver<proto::NodeCondition>>,
}

enum Event {
    Stop,
    Message(Result<SubscribeDown, LinkClosed>),
    Silence,
    Snapshot(Result<Position, FeedError>),
}

impl Follower {
    /// Makes a follower around a core that has recovered.
    pub fn new(core: FollowerCore, options: FollowerOptions, parts: FollowerParts) -> Self {
        let follower = Self {
            options,
            parts,
            core: Some(core),
            status: watch::Sender::default(),
            snapshot: None,
            peer: None,
            keepers: None,
            condition: None,
        };
        follower.update_status(|_| {});
        follower
    }

    /// Makes the follower tell each control node about the node's keepers and condition, and about every change of them.
    #[must_use]
    pub fn reporting(self, keepers: watch::Receiver<proto::KeeperReport>, condition: watch::Receiver<proto::NodeCondition>) -> Self {
        Self { keepers: Some(keepers), condition: Some(condition), ..self }
    }

    pub fn status(&self) -> watch::Receiver<FollowerStatus> {
        self.status.subscribe()
    }

    /// Follows until `stop` is cancelled, then closes all files.
    ///
    /// # Errors
    /// [`FeedError::Log`], [`FeedError::Disk`], [`FeedError::Snapshot`], [`FeedError::Table`] or [`FeedError::Lost`]: the core cannot go
    /// on, and its owner must open a new [`FollowerCore`]. Everything that was published stays valid.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), FeedError> {
        let ended = self.run_streams(stop).await;
        if ended.is_err()
            && let Some(running) = self.snapshot.take()
        {
            // The owner opens the folder again now, and nobody else may write there then. The file is good, but it is too late to cut the
            // log. After a stop, the process ends anyway, and should not wait for this.
            let _ = running.await;
        }
        ended
    }

    /// Opens one stream after another, until it is told to stop or the core cannot go on.
    async fn run_streams(&mut self, stop: CancellationToken) -> Result<(), FeedError> {
        let mut turns = PeerTurns::new(self.parts.dial.peers());
        loop {
            self.write_mark_if_due().await.inspect_err(|error| self.report_lost_stream(error))?;
            let mut fresh = false;
            let error = self.run_stream(&stop, &turns, &mut fresh).await.err().unwrap_or(FeedError::Stopping);
            if let Some(core) = &mut self.core {
                core.forget_stream();
            }
            if stop.is_cancelled() {
                let core = self.core.take().ok_or(FeedError::Lost)?;
                return run_blocking(&*self.parts.offload, move || core.close()).await.map_err(|_| FeedError::Lost)?;
            }
            self.report_lost_stream(&error);
            if !error.retryable() {
                return Err(error);
            }
            let peer = self.peer.take();
            turns.record_end(&error, peer, fresh, self.parts.clock.monotonic());
            let wait = self.backoff(turns.failures()).max(turns.requested_wait(self.parts.clock.monotonic()));
            self.pause(wait, &stop).await?;
        }
    }

    /// Waits between two streams. The control plane may be away for days, so this also keeps the mark up to date.
    async fn pause(&mut self, wait: Duration, stop: &CancellationToken) -> Result<(), FeedError> {
        let until = self.parts.clock.monotonic().saturating_add(wait);
        loop {
            let rest = until.saturating_sub(self.parts.clock.monotonic());
            if rest.is_zero() || stop.is_cancelled() {
                return Ok(());
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = self.parts.clock.sleep(rest.min(PAUSE)) => {}
            }
            self.write_mark_if_due().await.inspect_err(|error| self.report_lost_stream(error))?;
        }
    }

    /// Writes the mark if it is due. With the default deadlines, the loops call this about every 30 seconds.
    async fn write_mark_if_due(&mut self) -> Result<(), FeedError> {
        if self.core.as_ref().is_some_and(FollowerCore::mark_due) {
            self.run_on_core(FollowerCore::write_mark_if_due).await
        } else {
            Ok(())
        }
    }

    /// Runs one stream, from dialling to its end.
    async fn run_stream(&mut self, stop: &CancellationToken, turns: &PeerTurns, fresh: &mut bool) -> Result<(), FeedError> {
        let silence_max = turns.silence_limit(self.options.quiet_max, self.options.silence_max);
        let dialled = tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            dialled = dial_next_peer(&self.parts, turns) => dialled,
            () = self.parts.clock.sleep(self.options.silence_max) => {
                return Err(FeedError::Silent { peer: "the control node that was called".into(), silent_ms: to_millis(self.options.silence_max) });
            }
        };
        let mut link = dialled.map_err(FeedError::Dial)?;
        self.peer = Some(link.peer.clone());
        let mut acknowledged = None;
        let ended = self.follow_link(&mut link, stop, silence_max, fresh, &mut acknowledged).await;
        if let (Err(error), Some(acknowledged)) = (&ended, acknowledged)
            && error.is_of_disk()
        {
            stop.run_until_cancelled(self.report_failed_disk(link, acknowledged)).await;
        }
        ended
    }

    /// Tells the control node that the disk has failed. This is the last chance, because a follower that cannot open its files opens no
    /// further stream. The report travels with a position that the stream has acknowledged before.
    async fn report_failed_disk(&mut self, mut link: ControlLink, acknowledged: DurablePosition) {
        let Some(condition) = &mut self.condition else { return };
        let condition = proto::NodeCondition { cannot_store: true, ..stamp_condition(condition, &*self.parts.clock) };
        let ack = proto::Ack { condition: Some(condition), ..self.make_ack(acknowledged) };
        if self.send(&mut link, Up::Ack(ack)).await.is_ok() {
            // Dropping both halves at once could discard the report. The other side ends the stream when it has read everything.
            let Link { sender, mut receiver, .. } = link;
            drop(sender);
            timeout(&*self.parts.clock, LAST_REPORT_WITHIN, async move { while receiver.recv().await.is_ok() {} }).await;
        }
    }

    /// Says hello, and follows until the stream ends. `acknowledged` gets the last position that counts at the other side.
    async fn follow_link(
        &mut self,
        link: &mut ControlLink,
        stop: &CancellationToken,
        silence_max: Duration,
        fresh: &mut bool,
        acknowledged: &mut Option<DurablePosition>,
    ) -> Result<(), FeedError> {
        // Receipts must not count an edge that cannot open its values. So a position is acknowledged only when their keys are here too.
        let shown = self.core.as_ref().filter(|core| core.published().is_some()).and_then(FollowerCore::synced);
        let mut unacknowledged = shown.filter(|_| self.parts.keys.lacks_epochs());
        let hello = self.make_hello(unacknowledged.is_some())?;
        self.send(link, Up::Hello(hello)).await?;
        *acknowledged = shown.filter(|_| unacknowledged.is_none());
        self.update_status(|status| status.peer = Some(link.peer.clone()));
        let mut last_fresh = self.parts.clock.monotonic();
        let mut silence = self.parts.clock.sleep(silence_max);
        loop {
            match self.next_event(link, stop, &mut silence).await {
                Event::Stop => return Ok(()),
                Event::Message(first) => {
                    let first = first.map_err(|closed| FeedError::Closed { peer: link.peer.clone(), reason: closed.reason })?;
                    let (messages, closed) = self.collect_waiting(link, first);
                    let handled = self.run_on_core(|core| core.handle(messages)).await;
                    let handled = handled.map_err(|error| name_peer(error, &link.peer, self.options.node))?;
                    for fault in &handled.passed_over {
                        tracing::debug!(fault = fault.name(), "skipped: {fault}");
                    }
                    if handled.fresh {
                        *fresh = true;
                        last_fresh = self.parts.clock.monotonic();
                    }
                    unacknowledged = handled.acknowledge.or(unacknowledged).or_else(|| self.repeat_for_reports().filter(|_| handled.fresh));
                    if let Some(synced) = unacknowledged.take_if(|_| !self.parts.keys.lacks_epochs()) {
                        let ack = self.make_ack(synced);
                        self.send(link, Up::Ack(ack)).await?;
                        *acknowledged = Some(synced);
                    }
                    self.update_status(|status| {
                        status.sync = if status.published.is_some() { SyncState::Following } else { SyncState::NotSynced }
                    });
                    if let Some(closed) = closed {
                        return Err(FeedError::Closed { peer: link.peer.clone(), reason: closed.reason });
                    }
                    self.start_snapshot_if_due();
                }
                Event::Silence => {
                    let silent = self.parts.clock.monotonic().saturating_sub(last_fresh);
                    let Some(rest) = silence_max.checked_sub(silent).filter(|rest| !rest.is_zero()) else {
                        return Err(FeedError::Silent { peer: link.peer.clone(), silent_ms: to_millis(silent) });
                    };
                    silence = self.parts.clock.sleep(rest);
                }
                Event::Snapshot(written) => self.finish_snapshot(written).await?,
            }
            self.write_mark_if_due().await?;
        }
    }

    /// Waits for the next event. No message is lost if another event wins, because receiving is safe to cancel, and the timer is kept
    /// outside.
    async fn next_event(&mut self, link: &mut ControlLink, stop: &CancellationToken, silence: &mut BoxFuture<'static, ()>) -> Event {
        let snapshot = async {
            match &mut self.snapshot {
                Some(running) => running.await.unwrap_or(Err(FeedError::Lost)),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => Event::Stop,
            written = snapshot => Event::Snapshot(written),
            message = link.receiver.recv() => Event::Message(message),
            () = silence => Event::Silence,
        }
    }

    /// Collects all messages that wait already, so that they cost one append and one swap. Also returns the end of the stream, if that
    /// waits too.
    fn collect_waiting(&self, link: &mut ControlLink, first: SubscribeDown) -> (Vec<SubscribeDown>, Option<LinkClosed>) {
        let mut bytes = message_bytes(&first);
        let mut messages = vec![first];
        while bytes < MERGE_BYTES_MAX {
            match link.receiver.recv().now_or_never() {
                Some(Ok(message)) => {
                    bytes += message_bytes(&message);
                    messages.push(message);
                }
                Some(Err(closed)) => return (messages, Some(closed)),
                None => break,
            }
        }
        (messages, None)
    }

    /// Moves the core to a thread that may block, runs `work` there, and takes the core back.
    async fn run_on_core<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut FollowerCore) -> Result<T, FeedError> + Send + 'static,
    ) -> Result<T, FeedError> {
        let mut core = self.core.take().ok_or(FeedError::Lost)?;
        let (result, core) = run_blocking(&*self.parts.offload, move || (work(&mut core), core)).await.map_err(|_| FeedError::Lost)?;
        self.core = Some(core);
        result
    }

    fn make_hello(&mut self, lacks_epochs: bool) -> Result<proto::Hello, FeedError> {
        let core = self.core.as_ref().ok_or(FeedError::Lost)?;
        let synced = core.synced();
        Ok(proto::Hello {
            cluster: Bytes::copy_from_slice(self.options.cluster.as_bytes()),
            node: self.options.node.get(),
            position: synced.map(|synced| synced.position.into()),
            chain_hash: synced.map(|synced| Bytes::copy_from_slice(synced.chain_hash.as_bytes())).unwrap_or_default(),
            chain: CHAIN.get(),
            feature_level: self.options.level.get(),
            resume: core.resume(),
            software: env!("CARGO_PKG_VERSION").into(),
            holds: self.parts.keys.held_epochs(),
            held_back: lacks_epochs || synced.is_some() && core.published().is_none(),
            marks: chain_points_to_proto(core.chain_points()),
            streams: None,
            keepers: self.keepers.as_mut().map(|keepers| keepers.borrow_and_update().clone()),
            condition: self.condition.as_mut().map(|condition| stamp_condition(condition, &*self.parts.clock)),
        })
    }

    /// Returns the position to acknowledge once more, if a new report waits. Readers must see that position, because an
    /// acknowledgement counts for receipts.
    fn repeat_for_reports(&self) -> Option<DurablePosition> {
        let core = self
            .core
            .as_ref()
            .filter(|_| self.keepers.as_ref().is_some_and(has_changed) || self.condition.as_ref().is_some_and(has_changed))?;
        core.synced().filter(|synced| core.published() == Some(synced.position))
    }

    fn make_ack(&mut self, synced: DurablePosition) -> proto::Ack {
        proto::Ack {
            position: Some(synced.position.into()),
            chain_hash: Bytes::copy_from_slice(synced.chain_hash.as_bytes()),
            keepers: self.keepers.as_mut().filter(|keepers| has_changed(keepers)).map(|keepers| keepers.borrow_and_update().clone()),
            feature_level: self.options.level.get(),
            condition: self
                .condition
                .as_mut()
                .filter(|condition| has_changed(condition))
                .map(|condition| stamp_condition(condition, &*self.parts.clock)),
        }
    }

    async fn send(&self, link: &mut ControlLink, message: Up) -> Result<(), FeedError> {
        let peer = link.peer.clone();
        tokio::select! {
            biased;
            sent = link.sender.send(SubscribeUp { message: Some(message) }) => {
                sent.map_err(|closed| FeedError::Closed { peer, reason: closed.reason })
            }
            () = self.parts.clock.sleep(self.options.silence_max) => {
                Err(FeedError::Silent { peer, silent_ms: to_millis(self.options.silence_max) })
            }
        }
    }

    /// Starts to write a snapshot file in the background, if the log has grown enough.
    fn start_snapshot_if_due(&mut self) {
        let due = self.core.as_mut().filter(|core| self.snapshot.is_none() && core.snapshot_due());
        let Some(job) = due.and_then(FollowerCore::begin_snapshot) else { return };
        self.snapshot = Some(run_blocking(&*self.parts.offload, move || job.run()));
    }

    async fn finish_snapshot(&mut self, written: Result<Position, FeedError>) -> Result<(), FeedError> {
        self.snapshot = None;
        let position = match written {
            Ok(position) => position,
            Err(error) => {
                // The log is not cut. The next snapshot is tried after as much new log again.
                metrics::counter!("cinnabar_feed_snapshot_failures_total").increment(1);
                tracing::error!(error = &error as &dyn std::error::Error, "a snapshot file could not be written; the log is not truncated");
                return Ok(());
            }
        };
        tracing::info!(%position, "snapshot file written");
        self.run_on_core(FollowerCore::cut_log).await
    }

    fn report_lost_stream(&self, error: &FeedError) {
        let chain = types::with_causes(error);
        let fault = if let FeedError::Fault(fault) = error { Some(fault) } else { None };
        if let Some(fault) = fault {
            fault.count_refusal();
        }
        match fault {
            Some(fault) if fault.alarms() => tracing::error!(fault = fault.name(), "refused, keeping the last verified state: {chain}"),
            Some(fault) => tracing::warn!(fault = fault.name(), "refused, syncing again: {chain}"),
            None => tracing::warn!("the stream was lost: {chain}"),
        }
        self.update_status(|status| {
            status.peer = None;
            status.sync = if status.published.is_some() { SyncState::Alone } else { SyncState::NotSynced };
            status.last_error = Some(chain);
            status.revoked = matches!(error, FeedError::Revoked { .. });
            if let Some(fault) = fault {
                status.last_fault = Some(fault.name());
                status.faults += 1;
            }
        });
    }

    fn update_status(&self, change: impl FnOnce(&mut FollowerStatus)) {
        self.status.send_modify(|status| {
            if let Some(core) = &self.core {
                status.durable = core.synced().map(|synced| synced.position);
                status.published = core.published();
                status.checkpoint = core.checkpoint_time();
                if status.sync == SyncState::NotSynced && status.published.is_some() {
                    status.sync = SyncState::Alone;
                }
            }
            change(status);
        });
    }

    /// Returns a random wait, so that a thousand edges do not come back at once. Its limit doubles with each failure.
    fn backoff(&self, failures: u32) -> Duration {
        let bound = Backoff::new(self.options.backoff_min, self.options.backoff_max).pause_after(failures);
        jitter_between(Duration::ZERO, bound, self.parts.entropy.number())
    }
}

fn has_changed<T>(report: &watch::Receiver<T>) -> bool {
    report.has_changed().unwrap_or(false)
}

fn stamp_condition(condition: &mut watch::Receiver<proto::NodeCondition>, clock: &dyn Clock) -> proto::NodeCondition {
    proto::NodeCondition { wall_ms: clock.wall().get(), ..condition.borrow_and_update().clone() }
}

/// Opens a stream to the next peer that has not asked the follower to stay away. If all have asked, it takes the next one anyway.
async fn dial_next_peer(parts: &FollowerParts, turns: &PeerTurns) -> Result<ControlLink, DialError> {
    let mut dialled = parts.dial.dial().await;
    for _ in 1..parts.dial.peers() {
        let away = dialled.as_ref().is_ok_and(|link| turns.is_away(&link.peer, parts.clock.monotonic()));
        if !away {
            break;
        }
        dialled = parts.dial.dial().await;
    }
    dialled
}

/// Returns the size of a message, for the limit on messages that are handled together.
fn message_bytes(message: &SubscribeDown) -> usize {
    match &message.message {
        Some(Message::Batch(batch)) => batch.change_sets_encoded.iter().map(|set| set.len() + SET_OVERHEAD).sum(),
        Some(Message::SnapshotChunk(chunk)) => chunk.records.len(),
        _ => 256,
    }
}

/// Adds the peer's name to an error. A proof that another node than `own` was revoked counts as an ordinary refusal, because a faulty
/// server may show any proof that it has.
fn name_peer(error: FeedError, name: &str, own: NodeId) -> FeedError {
    match error {
        FeedError::Revoked { node, retry_after_ms, .. } if node == own => FeedError::Revoked { peer: name.into(), node, retry_after_ms },
        FeedError::Revoked { node, retry_after_ms, .. } => {
            let message = format!("it proved that node {node} was revoked, but this is another node");
            FeedError::Refused { peer: name.into(), kind: RefusedKind::Revoked.as_str_name(), message, retry_after_ms }
        }
        FeedError::Refused { kind, message, retry_after_ms, .. } => FeedError::Refused { peer: name.into(), kind, message, retry_after_ms },
        other => other,
    }
}
