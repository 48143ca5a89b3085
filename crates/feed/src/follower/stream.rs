//! One stream of a follower: say hello, hand waiting messages to the core, acknowledge. Each turn waits for one event
//! and handles it.

use std::{convert::Infallible, mem, time::Duration};

use futures::{FutureExt, future::select_all};
use seams::{Link, LinkClosed, timeout};
use types::{NodeId, Position, to_millis};
use wire::internal::{
    Hello, RefusedKind, SubscribeDown, SubscribeUp, subscribe_down::Message, subscribe_up::Message as Up,
};

use super::{
    Follower, StreamHook, SyncState,
    core::SET_OVERHEAD,
    failover::{Failover, FailoverContext},
    pace::{Offset, Pace, Progress},
    probe::ProbeResponse,
    run::StreamEnd,
    upstreams::StreamRecord,
};
use crate::FeedError;

/// A follower whose disk has failed waits at most this long until its report has arrived.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Messages that wait are handled together, up to this many bytes.
const MERGE_BYTES_MAX: usize = 4 << 20;
/// Each message counts for at least this much there, so that empty ones count too.
const MESSAGE_BYTES_MIN: usize = 256;
/// One turn sends at most this many messages with acknowledgements and reports.
const REPORT_MESSAGES_MAX: usize = 8;

type UpstreamLink = Link<SubscribeUp, SubscribeDown>;

enum Event {
    Message(Result<SubscribeDown, LinkClosed>),
    Outgoing(Box<Up>),
    /// Reports of the nodes below this relay wait to be passed on.
    Reports,
    Response(ProbeResponse),
    Snapshot(Result<Position, FeedError>),
    Alarm,
}

impl Event {
    /// Tells whether this is a message that counts by its content, rather than by its bytes.
    fn is_verifiable(&self) -> bool {
        match self {
            Self::Message(Ok(SubscribeDown { message: Some(Message::Batch(batch)) })) => !batch.seal_encoded.is_empty(),
            Self::Message(_) => true,
            _ => false,
        }
    }
}

impl Follower {
    /// Follows the upstream with the number `peer` until its stream ends.
    pub(super) async fn follow_link(&mut self, mut link: UpstreamLink, peer: usize) -> (StreamEnd, StreamRecord) {
        let began = self.parts.clock.monotonic();
        let lenience = self.upstreams.lenience();
        let options = &self.options;
        let patience = if self.upstreams.has_others() {
            (options.quiet_max * lenience).min(options.silence_max)
        } else {
            options.silence_max
        };
        let mut failover = Failover::new(peer, Pace::new(self.read_progress(), patience, lenience, began), patience);
        self.core.begin_stream(self.upstreams.is_relay(peer));
        let Err(mut end) = self.handle_events(&mut link, &mut failover).await;
        if self.upward.reporter.is_displaced()
            && matches!(&end, StreamEnd::Failed(FeedError::Closed { .. } | FeedError::Rejected { .. }))
        {
            end = StreamEnd::Displaced;
        }
        self.hooks.iter_mut().for_each(|hook| hook.end());
        if matches!(&end, StreamEnd::Failed(error) if error.is_of_disk()) {
            self.report_failed_disk(link).await;
        }
        self.upward.reporter.end();
        let lasted = self.parts.clock.monotonic().saturating_sub(began);
        (end, StreamRecord { lasted, was_fresh: failover.pace.was_fresh, was_current: failover.pace.was_current })
    }

    async fn handle_events(
        &mut self,
        link: &mut UpstreamLink,
        failover: &mut Failover,
    ) -> Result<Infallible, StreamEnd> {
        let mut hello = Hello { queues: true, ..self.upward.begin(&self.core) };
        self.hooks.iter_mut().for_each(|hook| hook.begin(&mut hello));
        self.send(link, Up::Hello(hello), failover.patience).await?;
        self.status.send_modify(|status| status.peer = Some(link.peer.clone()));
        let mut alarm = self.parts.clock.sleep(Duration::ZERO);
        let mut alarm_at = Duration::MAX;
        let mut counted_bytes = 0;
        loop {
            if self.upward.reporter.is_displaced() {
                return Err(StreamEnd::Displaced);
            }
            let now = self.parts.clock.monotonic();
            let due = failover
                .look(&mut self.failover_context(), now)
                .map_err(|why| StreamEnd::Left(link.peer.clone(), why))?;
            // Each change moves the deadline away. An alarm that rings too early costs less than a new one for each
            // change.
            let due = due.min(now + self.options.silence_max);
            if due < alarm_at {
                (alarm, alarm_at) = (self.parts.clock.sleep(due.saturating_sub(now)), due);
            }
            let snapshot = async {
                match &mut self.snapshot {
                    Some(running) => running.await.unwrap_or(Err(FeedError::Lost)),
                    None => std::future::pending().await,
                }
            };
            // No message is lost if another event wins, because all of these are safe to cancel.
            let event = tokio::select! {
                biased;
                written = snapshot => Event::Snapshot(written),
                response = failover.next_response() => Event::Response(response),
                message = next_outgoing(&mut self.hooks) => Event::Outgoing(Box::new(message)),
                message = link.receiver.recv() => Event::Message(message),
                () = &mut alarm => Event::Alarm,
                () = self.upward.reporter.until_due() => Event::Reports,
            };

            let received = link.receiver.count_received_bytes();
            let new_bytes = received - mem::replace(&mut counted_bytes, received);
            if !event.is_verifiable() {
                failover.pace.record_partial(new_bytes, self.parts.clock.monotonic());
            }

            match event {
                Event::Message(first) => self.handle_waiting(link, first, failover).await?,
                Event::Outgoing(message) => self.send(link, *message, failover.patience).await?,
                Event::Reports => self.send_reports(link, failover.patience).await?,
                Event::Response(mut response) => {
                    response.welcome.take_if(|welcome| !self.hooks.iter().all(|hook| hook.accepts(welcome)));
                    let now = self.parts.clock.monotonic();
                    failover
                        .judge(&mut self.failover_context(), response, now)
                        .map_err(|why| StreamEnd::Left(link.peer.clone(), why))?;
                }
                Event::Snapshot(written) => self.finish_snapshot(written)?,
                Event::Alarm => alarm_at = Duration::MAX,
            }
            self.core.write_mark_if_due()?;
        }
    }

    /// Handles `first` and all messages that wait behind it, so that they cost one append and one swap.
    async fn handle_waiting(
        &mut self,
        link: &mut UpstreamLink,
        first: Result<SubscribeDown, LinkClosed>,
        failover: &mut Failover,
    ) -> Result<(), FeedError> {
        let mut messages = Vec::new();
        let ended = self.collect_waiting(link, first, &mut messages);
        if messages.is_empty() {
            return ended;
        }
        let began = self.parts.clock.monotonic();
        let bytes = messages.iter().map(record_bytes).sum();
        let time_base = self.core.time_base;
        let handled = self.core.handle(messages).map_err(|error| name_peer(error, &link.peer, self.options.node))?;
        let now = self.parts.clock.monotonic();
        if self.core.time_base != time_base {
            self.offset = Offset::new(now, self.parts.clock.wall());
        }
        for fault in &handled.passed_over {
            tracing::debug!(fault = fault.name(), "skipped: {fault}");
        }
        if handled.queued {
            failover.pace.record_queued(now);
        }
        if handled.fresh {
            let progress = self.read_progress();
            failover.pace.record_news(&mut self.offset, progress, bytes, now.saturating_sub(began), now);
        }
        self.upward.after_work(&handled);
        self.send_reports(link, failover.patience).await?;
        self.status.send_modify(|status| status.record_progress(&self.core, SyncState::Following));
        self.start_snapshot_if_due();
        ended
    }

    /// Collects messages until none waits. If it meets the end of the stream, the messages before it are still good.
    fn collect_waiting(
        &mut self,
        link: &mut UpstreamLink,
        first: Result<SubscribeDown, LinkClosed>,
        messages: &mut Vec<SubscribeDown>,
    ) -> Result<(), FeedError> {
        let mut next = Some(first);
        let mut bytes = 0;
        while let Some(received) = next {
            let message =
                received.map_err(|closed| FeedError::Closed { peer: link.peer.clone(), reason: closed.reason })?;
            let observed = self.hooks.iter_mut().try_for_each(|hook| hook.observe(&message));
            observed.map_err(|error| name_peer(error, &link.peer, self.options.node))?;
            self.upward.reporter.observe(&message);
            bytes += record_bytes(&message).max(MESSAGE_BYTES_MIN);
            messages.push(message);
            next = if bytes < MERGE_BYTES_MAX { link.receiver.recv().now_or_never() } else { None };
        }
        Ok(())
    }

    /// Sends a few messages at most, so that a flood of reports from below cannot keep a relay from following.
    async fn send_reports(&mut self, link: &mut UpstreamLink, within: Duration) -> Result<(), FeedError> {
        for _ in 0..REPORT_MESSAGES_MAX {
            let Some(message) = self.upward.reporter.take_message() else { break };
            self.send(link, message, within).await?;
        }
        Ok(())
    }

    /// Tells the upstream that the disk has failed. Without a standby, this is the last chance.
    async fn report_failed_disk(&mut self, mut link: UpstreamLink) {
        let Some(report) = self.upward.reporter.report_failed_disk() else { return };
        if self.send(&mut link, report, LAST_REPORT_TIMEOUT).await.is_ok() {
            // Dropping both halves at once could discard the report. The other side ends the stream when it has read
            // everything.
            let Link { sender, mut receiver, .. } = link;
            drop(sender);
            timeout(&*self.parts.clock, LAST_REPORT_TIMEOUT, async move { while receiver.recv().await.is_ok() {} })
                .await;
        }
    }

    async fn send(&mut self, link: &mut UpstreamLink, message: Up, within: Duration) -> Result<(), FeedError> {
        let mut sending = link.sender.send(SubscribeUp { message: Some(message) });
        // Nearly every send is done at once, and needs no timer.
        let sent = match (&mut sending).now_or_never() {
            Some(sent) => Some(sent),
            None => timeout(&*self.parts.clock, within, sending).await,
        };
        let sent = sent.ok_or_else(|| FeedError::Silent { peer: link.peer.clone(), silent_ms: to_millis(within) })?;
        sent.map_err(|closed| FeedError::Closed { peer: link.peer.clone(), reason: closed.reason })
    }

    fn read_progress(&self) -> Progress {
        Progress {
            signed: self.core.signed_time(),
            checkpoint: self.core.checkpoint_time(),
            position: self.core.synced().map(|synced| synced.position),
            chunks: self.core.resume().map_or(0, |resume| resume.next_chunk),
        }
    }

    fn failover_context(&mut self) -> FailoverContext<'_> {
        let Self { options, parts, core, upward, upstreams, offset, .. } = self;
        FailoverContext { options, parts, core, upward, upstreams, offset }
    }
}

async fn next_outgoing(hooks: &mut [Box<dyn StreamHook>]) -> Up {
    if hooks.is_empty() {
        return std::future::pending().await;
    }
    select_all(hooks.iter_mut().map(|hook| hook.next_message())).await.0
}

/// Returns the size of the change sets or records in a message.
fn record_bytes(message: &SubscribeDown) -> usize {
    match &message.message {
        Some(Message::Batch(batch)) => batch.change_sets_encoded.iter().map(|set| set.len() + SET_OVERHEAD).sum(),
        Some(Message::SnapshotChunk(chunk)) => chunk.records.len(),
        _ => 0,
    }
}

/// Adds the peer's name to an error. A proof that another node than `own` was revoked counts as an ordinary rejection,
/// because a faulty server may show any proof that it has.
fn name_peer(error: FeedError, name: &str, own: NodeId) -> FeedError {
    match error {
        FeedError::Revoked { node, retry_after_ms, .. } if node == own => {
            FeedError::Revoked { peer: name.into(), node, retry_after_ms }
        }
        FeedError::Revoked { node, retry_after_ms, .. } => {
            let message = format!("it sent a revocation for node {node}, which is not this node");
            FeedError::Rejected { peer: name.into(), kind: RefusedKind::Revoked.as_str_name(), message, retry_after_ms }
        }
        FeedError::Rejected { kind, message, retry_after_ms, .. } => {
            FeedError::Rejected { peer: name.into(), kind, message, retry_after_ms }
        }
        other => other,
    }
}
