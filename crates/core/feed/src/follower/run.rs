//! The async loop around the [`FollowerCore`]: choose an upstream, follow its stream (`stream.rs`), and start over when
//! the stream closes.
//!
//! If a stream fails, the follower immediately dials the next upstream. It backs off only after every upstream has
//! failed ([`UpstreamSelector`]).
//!
//! **Concurrency**: one task, which also does the core's blocking work. So a change is read, verified, synced and
//! published without a hop between threads, and the task needs a dedicated thread. Snapshot files and tables are
//! written elsewhere, through [`Offload`]. A cancellation token stops the follower, which then closes all files.

use std::{sync::Arc, time::Duration};

use seams::{Clock, Dial, DialError, Entropy, timeout};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;
use types::{Backoff, ClusterId, FeatureLevel, NodeId, Position, jitter_between, to_millis};
use wire::internal::{self as proto, SubscribeDown, SubscribeUp};

use super::{
    FollowerCore, FollowerStatus, KeyReceiver, StreamHook, SyncState,
    failover::Leave,
    pace::Offset,
    spare::Spare,
    upstreams::{StreamRecord, UpstreamSelector},
    upward::Upward,
};
use crate::{Acks, FeedError, Offload, SignReport, blocking::run_bulk};

/// How often a disconnected follower looks after its files.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);
/// How often the files that only a start reads are checked for corruption.
const SCRUB_INTERVAL: Duration = Duration::from_hours(6);

#[derive(Clone, Debug)]
pub struct FollowerOptions {
    pub cluster: ClusterId,
    /// The id of this node in the registry.
    pub node: NodeId,
    /// The highest feature level that this node supports.
    pub level: FeatureLevel,
    /// How long a stream can deliver nothing new before the follower closes it. The stream stays open if probes show
    /// that other upstreams have no new data either.
    pub silence_max: Duration,
    /// The follower leaves an upstream within this time if another one has newer data. The time doubles whenever all
    /// upstreams were too slow, up to [`FollowerOptions::silence_max`].
    pub quiet_max: Duration,
    /// The approximate maximum of the random delay before the first reconnect. The maximum doubles with each failure.
    pub backoff_min: Duration,
    /// The longest backoff, unless a peer requests a longer one.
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

/// The dependencies of a [`Follower`].
pub struct FollowerParts {
    /// Opens streams to relays and control nodes.
    pub dial: Arc<dyn Dial<SubscribeUp, SubscribeDown>>,
    pub clock: Arc<dyn Clock>,
    /// The source of jitter.
    pub entropy: Arc<dyn Entropy>,
    /// Writes snapshot files and tables in the background.
    pub offload: Arc<dyn Offload>,
    /// Reports which key epochs the node already has.
    pub keys: Arc<dyn KeyReceiver>,
}

/// Replicates from an upstream, and fails over between upstreams, until it is cancelled.
pub struct Follower {
    pub(super) options: FollowerOptions,
    pub(super) parts: FollowerParts,
    pub(super) core: FollowerCore,
    pub(super) status: watch::Sender<FollowerStatus>,
    pub(super) snapshot: Option<oneshot::Receiver<Result<Position, FeedError>>>,
    /// The result of a running check of the files.
    scrub: Option<oneshot::Receiver<bool>>,
    /// On the monotonic clock.
    scrub_due_at: Duration,
    pub(super) upward: Upward,
    pub(super) hooks: Vec<Box<dyn StreamHook>>,
    pub(super) upstreams: UpstreamSelector,
    pub(super) offset: Offset,
    pub(super) spare: Spare,
    revocation: CancellationToken,
}

/// Why a stream closed.
pub(super) enum StreamEnd {
    Failed(FeedError),
    /// The follower has left the upstream with this name.
    Left(String, Leave),
    /// This process has opened a newer stream: the in-memory standby has taken over from the regular follower, or the
    /// reverse (`standby.rs`).
    Displaced,
}

impl From<FeedError> for StreamEnd {
    fn from(error: FeedError) -> Self {
        Self::Failed(error)
    }
}

impl Follower {
    /// Creates a follower around a recovered core.
    pub fn new(core: FollowerCore, options: FollowerOptions, parts: FollowerParts) -> Self {
        let mut status = FollowerStatus::default();
        status.record_progress(&core, SyncState::Alone);

        let mut upward = Upward::new(&options, &parts);
        if let Some(handoff) = &core.handoff {
            upward.reporter.streams = handoff.streams.clone();
        }

        Self {
            core,
            status: watch::Sender::new(status),
            snapshot: None,
            scrub: None,
            scrub_due_at: parts.clock.monotonic() + SCRUB_INTERVAL,
            upward,
            hooks: Vec::new(),
            upstreams: UpstreamSelector::new(parts.dial.peers(), parts.dial.relays(), parts.entropy.number()),
            offset: Offset::new(parts.clock.monotonic(), parts.clock.wall()),
            spare: Spare::default(),
            revocation: CancellationToken::new(),
            options,
            parts,
        }
    }

    /// Reports the node's keepers and condition to each upstream, initially and on every change.
    #[must_use]
    pub fn reporting(
        mut self,
        keepers: watch::Receiver<proto::KeeperReport>,
        condition: watch::Receiver<proto::NodeCondition>,
    ) -> Self {
        self.upward.reporter = self.upward.reporter.reporting(keepers, condition);
        self
    }

    /// Lets the node sign its reports, so that it can send them through relays.
    #[must_use]
    pub fn signing(mut self, sign: SignReport) -> Self {
        self.upward.reporter = self.upward.reporter.signing(sign);
        self
    }

    /// Forwards the reports of the nodes that replicate from this relay. `acks` is the relay's acknowledgement table.
    #[must_use]
    pub fn passing(mut self, acks: &Acks) -> Self {
        self.upward.reporter = self.upward.reporter.passing(acks);
        self
    }

    #[must_use]
    pub fn with_hook(mut self, hook: Box<dyn StreamHook>) -> Self {
        self.hooks.push(hook);
        self
    }

    /// Whether this follower replicates only in memory.
    pub fn is_standby(&self) -> bool {
        self.core.is_standby()
    }

    pub fn status(&self) -> watch::Receiver<FollowerStatus> {
        self.status.subscribe()
    }

    /// Returns a token that is cancelled when an upstream proves that this node was revoked.
    pub fn revocation(&self) -> CancellationToken {
        self.revocation.clone()
    }

    /// Follows until `stop` is cancelled, then closes all files. It blocks its thread whenever it writes to the disk.
    ///
    /// # Errors
    /// [`FeedError::Log`], [`FeedError::Disk`], [`FeedError::Snapshot`] or [`FeedError::Table`]: the core cannot
    /// continue, and its owner must open a new [`FollowerCore`]. Everything that was published stays valid.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), FeedError> {
        let Some(error) = stop.run_until_cancelled(Box::pin(self.run_streams())).await else {
            for hook in &mut self.hooks {
                hook.end();
            }
            return self.core.close();
        };

        self.report_loss(&error);
        self.core.record_served_layers();
        if let Some(running) = self.snapshot.take() {
            // Wait for the background snapshot writer, because the caller will reopen the directory after this error.
            let _ = running.await;
        }
        Err(error)
    }

    /// Opens one stream after another, until the `FollowerCore` fails. Safe to cancel, because the core's work is
    /// synchronous.
    async fn run_streams(&mut self) -> FeedError {
        let mut chosen: Option<usize> = None;
        loop {
            if let Err(error) = self.maintain_files() {
                return error;
            }

            // Use the upstream that failover picked, if any. Otherwise choose the best one.
            let peers = self.parts.dial.peers();
            self.upstreams.resize(peers);
            let peer = match chosen.take() {
                // Check the index, because the list of upstreams may have shrunk since failover picked this one.
                Some(peer) if peer < peers => peer,
                _ => self.upstreams.choose(self.parts.clock.monotonic()),
            };

            let (end, record) = self.run_stream(peer).await;
            self.core.forget_stream();
            let error = match end {
                StreamEnd::Failed(error) if !error.retryable() => return error,
                StreamEnd::Failed(error) => error,
                // The disk works again, so the standby is normally stopped during this pause.
                StreamEnd::Displaced if self.core.is_standby() => {
                    self.parts.clock.sleep(super::DISK_STALLED_AFTER).await;
                    continue;
                }
                StreamEnd::Displaced => {
                    // The spare stream was not read while the disk hung.
                    self.spare = Spare::default();
                    continue;
                }
                StreamEnd::Left(name, Leave::Silent(silent)) => {
                    FeedError::Silent { peer: name, silent_ms: to_millis(silent) }
                }
                StreamEnd::Left(name, Leave::Overtaken(better)) => {
                    metrics::counter!("cinnabar_feed_upstream_changes_total", "reason" => "behind").increment(1);
                    chosen = self.spare.find_peer_ahead().or(Some(better));
                    FeedError::Behind { peer: name }
                }
                StreamEnd::Left(name, Leave::Return(preferred)) => {
                    metrics::counter!("cinnabar_feed_upstream_changes_total", "reason" => "return").increment(1);
                    tracing::info!(from = name, "switching back to a preferred relay, which has caught up");
                    self.upstreams.record_success(peer, record);
                    chosen = Some(preferred);
                    continue;
                }
            };

            // Record the failure, and back off unless a better upstream is known.
            self.report_loss(&error);
            let now = self.parts.clock.monotonic();
            let failures = self.upstreams.record_end(peer, &error, record, now, self.parts.entropy.number());
            if matches!(error, FeedError::Closed { .. }) {
                chosen = self.spare.find_open_peer();
            }
            if chosen.is_none() {
                self.spare = Spare::default();
                let delay = self.backoff(failures).max(self.upstreams.requested_wait(now));
                if let Err(error) = self.pause(now + delay).await {
                    return error;
                }
            }
        }
    }

    /// Runs one stream, from dialling to its end.
    async fn run_stream(&mut self, peer: usize) -> (StreamEnd, StreamRecord) {
        let dialled = match self.spare.take_link(peer, self.core.held.state.position()) {
            Some(link) => Some(Ok(link)),
            None => timeout(&*self.parts.clock, self.options.silence_max, self.parts.dial.dial(peer)).await,
        };
        let timed_out = || Err(DialError { peer: format!("upstream {}", peer + 1), source: "no response".into() });
        match dialled.unwrap_or_else(timed_out) {
            Ok(link) => {
                let span = tracing::error_span!("stream", upstream = link.peer);
                self.follow_link(link, peer).instrument(span).await
            }
            Err(error) => (FeedError::Dial(error).into(), StreamRecord::default()),
        }
    }

    /// Sleeps until the monotonic time `until`, before the follower reconnects to an upstream. An outage can last for
    /// days, so the latest known time is still saved to the high-water mark file periodically while waiting.
    async fn pause(&mut self, until: Duration) -> Result<(), FeedError> {
        loop {
            let remaining = until.saturating_sub(self.parts.clock.monotonic());
            if remaining.is_zero() {
                return Ok(());
            }

            self.parts.clock.sleep(remaining.min(MAINTENANCE_INTERVAL)).await;
            self.maintain_files()?;
        }
    }

    pub(super) fn maintain_files(&mut self) -> Result<(), FeedError> {
        self.core.write_mark_if_due()?;
        self.core.maintain_table(&*self.parts.offload);
        self.scrub_if_due();
        Ok(())
    }

    fn scrub_if_due(&mut self) {
        if let Some(scrub) = &mut self.scrub {
            match scrub.try_recv() {
                Err(oneshot::error::TryRecvError::Empty) => return,
                Ok(false) => self.core.request_snapshot(),
                Ok(true) | Err(oneshot::error::TryRecvError::Closed) => {}
            }
            self.scrub = None;
        }

        let now = self.parts.clock.monotonic();
        if now >= self.scrub_due_at && !self.is_standby() {
            self.scrub_due_at = now + SCRUB_INTERVAL;
            self.scrub = Some(run_bulk(&*self.parts.offload, self.core.scrub_job()));
        }
    }

    /// Starts to write a snapshot file in the background, if the log has grown enough.
    pub(super) fn start_snapshot_if_due(&mut self) {
        if self.snapshot.is_none()
            && self.core.is_snapshot_next()
            && let Some(job) = self.core.begin_snapshot()
        {
            self.snapshot = Some(run_bulk(&*self.parts.offload, move || job.run()));
        }
    }

    pub(super) fn finish_snapshot(&mut self, written: Result<Position, FeedError>) -> Result<(), FeedError> {
        self.snapshot = None;
        match written {
            Ok(position) => {
                tracing::info!(%position, "snapshot file written");
                self.core.truncate_log()
            }
            Err(error) => {
                // Without a new snapshot file, the log cannot be truncated. Retry once it has grown by another
                // `snapshot_every_bytes`.
                metrics::counter!("cinnabar_feed_snapshot_failures_total").increment(1);
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "cannot write a snapshot file; skipping log truncation"
                );
                Ok(())
            }
        }
    }

    fn report_loss(&self, error: &FeedError) {
        self.status.send_modify(|status| status.record_loss(&self.core, error));
        if error.disputes_history() || matches!(error, FeedError::Dial(_)) {
            self.core.mark_stranded(error.disputes_history());
        }
        if matches!(error, FeedError::Revoked { .. }) {
            self.revocation.cancel();
        }
    }

    /// Returns a random reconnect delay, so that many edges do not reconnect simultaneously. The maximum delay doubles
    /// with each failure.
    fn backoff(&self, failures: u32) -> Duration {
        let bound = Backoff::new(self.options.backoff_min, self.options.backoff_max).pause_after(failures);
        jitter_between(Duration::ZERO, bound, self.parts.entropy.number())
    }
}
