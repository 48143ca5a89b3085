//! One stream of a follower: send the hello, pass received messages to the core, acknowledge. Each iteration waits for
//! one event and handles it.

use std::{convert::Infallible, mem, time::Duration};

use futures::{FutureExt, future::select_all};
use seams::{Link, LinkClosed, timeout};
use types::{NodeId, Position, to_millis};
use wire::internal::{
    Hello, NodeCondition, RefusedKind, SubscribeDown, SubscribeUp, subscribe_down::Message, subscribe_up::Message as Up,
};

use super::{
    Follower, SnapshotProgress, StreamHook, SyncState,
    core::SET_OVERHEAD,
    failover::{Failover, FailoverContext},
    pace::{Offset, Pace, Progress},
    probe::ProbeResponse,
    run::StreamEnd,
    spare::SpareEvent,
    upstreams::StreamRecord,
};
use crate::FeedError;

/// How long a follower that cannot store changes waits for its report to be delivered.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Buffered messages are handled together, up to this many bytes.
const MERGE_BYTES_MAX: usize = 4 << 20;
/// The minimum that each message counts towards `MERGE_BYTES_MAX`, so that empty ones count too.
const MESSAGE_BYTES_MIN: usize = 256;
/// The maximum number of acknowledgement and report messages sent per iteration.
const REPORT_MESSAGES_MAX: usize = 8;

pub(super) type UpstreamLink = Link<SubscribeUp, SubscribeDown>;

enum Event {
    Message(Result<SubscribeDown, LinkClosed>),
    Outgoing(Box<Up>),
    /// Reports from the nodes below this relay are ready to be forwarded.
    Reports,
    Response(ProbeResponse),
    Snapshot(Result<Position, FeedError>),
    Spare(SpareEvent),
    Timer,
}

impl Event {
    /// Whether this event is a message that can be verified on arrival, such as a signed batch. For other events, the
    /// stream's progress is measured in bytes received.
    fn is_verifiable(&self) -> bool {
        match self {
            Self::Message(Ok(SubscribeDown { message: Some(Message::Batch(batch)) })) => !batch.seal_encoded.is_empty(),
            Self::Message(_) => true,
            _ => false,
        }
    }
}

impl Follower {
    /// Follows the upstream at index `peer` until its stream closes.
    pub(super) async fn follow_link(&mut self, mut link: UpstreamLink, peer: usize) -> (StreamEnd, StreamRecord) {
        self.core.catch_up_standby();
        let began = self.parts.clock.monotonic();
        let lenience = self.upstreams.lenience();
        let options = &self.options;
        let lag_timeout = if self.upstreams.has_others() {
            (options.quiet_max * lenience).min(options.silence_max)
        } else {
            options.silence_max
        };
        let mut failover =
            Failover::new(peer, Pace::new(self.read_progress(), lag_timeout, lenience, began), lag_timeout);

        self.core.begin_stream(self.upstreams.is_relay(peer));
        let Err(mut end) = self.handle_events(&mut link, &mut failover).await;
        if self.upward.reporter.is_displaced()
            && matches!(&end, StreamEnd::Failed(FeedError::Closed { .. } | FeedError::Rejected { .. }))
        {
            end = StreamEnd::Displaced;
        }

        for hook in &mut self.hooks {
            hook.end();
        }
        if matches!(&end, StreamEnd::Failed(error) if error.is_disk_failure()) {
            self.send_last_report(link, |condition| condition.cannot_store = true).await;
        }
        // A relay collects its reports for the newer stream now.
        if !self.upward.reporter.is_displaced() {
            self.upward.reporter.end();
        }

        let lasted = self.parts.clock.monotonic().saturating_sub(began);
        (end, StreamRecord { lasted, was_fresh: failover.pace.was_fresh, was_current: failover.pace.was_current })
    }

    async fn handle_events(
        &mut self,
        link: &mut UpstreamLink,
        failover: &mut Failover,
    ) -> Result<Infallible, StreamEnd> {
        let mut hello = Hello { queues: true, ..self.upward.begin(&self.core) };
        for hook in &mut self.hooks {
            hook.begin(&mut hello);
        }
        self.send(link, Up::Hello(hello), failover.lag_timeout).await?;
        self.status.send_modify(|status| status.peer = Some(link.peer.clone()));

        let mut timer = self.parts.clock.sleep(Duration::ZERO);
        let mut timer_at = Duration::MAX;
        let mut counted_bytes = link.receiver.count_received_bytes();
        loop {
            if self.upward.reporter.is_displaced() {
                return Err(StreamEnd::Displaced);
            }

            // Check the stream's health, and schedule the next check.
            let now = self.parts.clock.monotonic();
            let due = failover
                .poll(&mut self.failover_context(), now)
                .map_err(|reason| StreamEnd::Left(link.peer.clone(), reason))?;
            // Reset the timer only if the deadline moves earlier. Each change postpones the deadline, and an early
            // wakeup is cheaper than a new timer per change.
            let due = due.min(now + self.options.silence_max);
            if due < timer_at {
                timer = self.parts.clock.sleep(due.saturating_sub(now));
                timer_at = due;
            }

            self.maintain_spare(failover.current_peer, now);

            // Wait for the next event.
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
                () = &mut timer => Event::Timer,
                () = self.upward.reporter.until_due() => Event::Reports,
                event = self.spare.next_event() => Event::Spare(event),
            };

            if self.upward.reporter.is_displaced() && !matches!(event, Event::Snapshot(_)) {
                return Err(StreamEnd::Displaced);
            }

            // Bytes of a change that is still arriving count as progress.
            let received = link.receiver.count_received_bytes();
            let new_bytes = received - mem::replace(&mut counted_bytes, received);
            if !event.is_verifiable() {
                failover.pace.record_partial(new_bytes, self.parts.clock.monotonic());
            }

            match event {
                Event::Message(first) => self.handle_buffered(link, first, failover).await?,
                Event::Outgoing(message) => self.send(link, *message, failover.lag_timeout).await?,
                Event::Reports => self.send_reports(link, failover.lag_timeout).await?,
                Event::Response(mut response) => {
                    response.welcome.take_if(|welcome| !self.hooks.iter().all(|hook| hook.accepts(welcome)));
                    let now = self.parts.clock.monotonic();
                    failover
                        .handle_response(&mut self.failover_context(), response, now)
                        .map_err(|reason| StreamEnd::Left(link.peer.clone(), reason))?;
                }
                Event::Snapshot(written) => self.finish_snapshot(written)?,
                Event::Spare(event) => self.spare.handle_event(event, self.parts.clock.monotonic()),
                Event::Timer => timer_at = Duration::MAX,
            }
            self.maintain_files()?;
            self.core.check_root()?;
            self.start_snapshot_if_due();
        }
    }

    /// Handles `first` and all messages buffered behind it together, so that they need only one log append and one
    /// published state.
    async fn handle_buffered(
        &mut self,
        link: &mut UpstreamLink,
        first: Result<SubscribeDown, LinkClosed>,
        failover: &mut Failover,
    ) -> Result<(), FeedError> {
        let mut messages = Vec::new();
        let receive_result = self.collect_buffered(link, first, &mut messages);
        if messages.is_empty() {
            return receive_result;
        }

        if messages.iter().any(|message| matches!(message.message, Some(Message::SnapshotEnd(_)))) {
            self.status.send_modify(|status| status.progress = Some(SnapshotProgress::Installing));
        }

        // Verify, store and publish.
        let began = self.parts.clock.monotonic();
        let bytes = messages.iter().map(record_bytes).sum();
        let time_base = self.core.time_base;
        let outcome = self.core.handle(messages).map_err(|error| name_peer(error, &link.peer, self.options.node))?;

        // Record the stream's progress for failover.
        let now = self.parts.clock.monotonic();
        if self.core.time_base != time_base {
            self.offset = Offset::new(now, self.parts.clock.wall());
        }
        for fault in &outcome.skipped {
            tracing::debug!(fault = fault.name(), "skipped: {fault}");
        }
        if outcome.queued {
            failover.pace.record_queued(now);
        }
        if outcome.fresh {
            let progress = self.read_progress();
            failover.pace.record_progress(&mut self.offset, progress, bytes, now.saturating_sub(began), now);
        }

        // Acknowledge, and update the status.
        self.upward.record_outcome(&outcome);
        self.send_reports(link, failover.lag_timeout).await?;
        self.status.send_modify(|status| status.record_progress(&self.core, SyncState::Following));
        receive_result
    }

    /// Collects the buffered messages. If it returns an error, the messages collected so far are still valid.
    fn collect_buffered(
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

            for hook in &mut self.hooks {
                hook.observe(&message).map_err(|error| name_peer(error, &link.peer, self.options.node))?;
            }
            self.upward.reporter.observe(&message);

            bytes += record_bytes(&message).max(MESSAGE_BYTES_MIN);
            messages.push(message);
            next = if bytes < MERGE_BYTES_MAX { link.receiver.recv().now_or_never() } else { None };
        }
        Ok(())
    }

    /// Sends pending acknowledgements and reports. Each call sends only a few messages, so that a flood of reports from
    /// downstream nodes cannot stall a relay's own replication.
    async fn send_reports(&mut self, link: &mut UpstreamLink, within: Duration) -> Result<(), FeedError> {
        for _ in 0..REPORT_MESSAGES_MAX {
            let Some(message) = self.upward.reporter.take_message() else { break };
            self.send(link, message, within).await?;
        }
        Ok(())
    }

    /// Tells the upstream why this node cannot follow, before the stream closes. This may be the last chance to do so.
    async fn send_last_report(&mut self, mut link: UpstreamLink, add_reason: fn(&mut NodeCondition)) {
        let Some(report) = self.upward.reporter.make_last_report(add_reason) else { return };
        if self.send(&mut link, report, LAST_REPORT_TIMEOUT).await.is_ok() {
            // Close only the sending half, and wait for the upstream to close the stream. Dropping the whole connection
            // now could discard the report before it is read.
            let Link { sender, mut receiver, .. } = link;
            drop(sender);
            timeout(&*self.parts.clock, LAST_REPORT_TIMEOUT, async move { while receiver.recv().await.is_ok() {} })
                .await;
        }
    }

    async fn send(&mut self, link: &mut UpstreamLink, message: Up, within: Duration) -> Result<(), FeedError> {
        let mut sending = link.sender.send(SubscribeUp { message: Some(message) });
        // Nearly every send completes immediately, and needs no timer.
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

/// Adds the peer's name to an error. Also turns a signed revocation of any node other than `own` into an ordinary
/// rejection, because a faulty server may replay another node's revocation.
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
