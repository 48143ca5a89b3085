//! Keeps a follower running, and opens it again after its disk has failed.
//!
//! The follower itself reconnects when a stream ends. But if its log or disk fails, nobody knows what is durable, so
//! the follower ends. This module opens it again after a pause, which grows with each failure. So an edge with a full
//! disk tries again until there is room. Readers keep the last published state meanwhile. While the disk fails or
//! hangs, a standby follows in memory, so that revocations still take effect.

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use feed::{
    CoreOptions, CoreParts, FeedError, Follower, FollowerCore, FollowerOptions, FollowerParts, FollowerStatus, Handoff,
    KeyReceiver, NoKeys, SyncState,
};
use seams::{Clock, Dial, Disk, Entropy, sleep_to_beat};
use tokio::{runtime::Handle, sync::watch};
use tokio_util::sync::CancellationToken;
use types::Backoff;
use wire::internal::{KeeperReport, NodeCondition, SubscribeDown, SubscribeUp};

use crate::{publish::StatePublisher, table::SledTables};

/// The first pause after the disk has failed. It doubles with each failure.
const REOPEN_MIN: Duration = Duration::from_secs(1);
/// The longest pause. An edge follows again at most a minute after its disk has room.
const REOPEN_MAX: Duration = Duration::from_secs(60);

pub(crate) const DISK_STALLED_AFTER: Duration = Duration::from_secs(3);
const CONDITION_INTERVAL: Duration = Duration::from_secs(5);
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Everything that is needed to open a follower, again and again.
pub(crate) struct FollowerTask {
    pub(crate) core: CoreOptions,
    pub(crate) options: FollowerOptions,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dial: Arc<dyn Dial<SubscribeUp, SubscribeDown>>,
    /// Gets everything that the follower has verified, if this node relays.
    pub(crate) relay: Option<Arc<feed::Relay>>,
    pub(crate) publisher: Arc<StatePublisher>,
    /// The directory that contains the table.
    pub(crate) data: std::path::PathBuf,
    pub(crate) table_cache_bytes: u64,
    pub(crate) keepers: watch::Receiver<KeeperReport>,
    pub(crate) condition: watch::Receiver<NodeCondition>,
    /// Signs this node's reports while it follows a relay.
    pub(crate) sign: feed::SignReport,
    pub(crate) health: watch::Sender<FollowerHealth>,
    pub(crate) handoff: Arc<Handoff>,
}

impl FollowerTask {
    /// Recovers from disk. The state that the disk can prove is published before this returns.
    ///
    /// # Errors
    /// [`FeedError`] if the disk fails, or if a newer Cinnabar wrote the directory.
    pub(crate) async fn open(&self) -> Result<Follower, FeedError> {
        let options = self.core.clone();
        let parts = self.build_core_parts(Arc::clone(&self.publisher.keys) as _);
        let opened = tokio::task::spawn_blocking(move || FollowerCore::open(options, parts)).await;
        let mut core = opened.map_err(|_| FeedError::Lost)??;
        if let Some(relay) = &self.relay {
            core.feed_relay(Arc::clone(relay));
        }
        core.attach_handoff(Arc::clone(&self.handoff));

        let mut follower = self.build_follower(core, Arc::clone(&self.publisher.keys) as _, self.condition.clone());
        if let Some(relay) = &self.relay {
            follower = follower.with_hook(relay.hook()).passing(relay.acks());
        }
        self.health.send_replace(FollowerHealth::Running(follower.status()));
        Ok(follower)
    }

    fn build_core_parts(&self, keys: Arc<dyn KeyReceiver>) -> CoreParts {
        CoreParts {
            clock: Arc::clone(&self.clock),
            disk: Arc::clone(&self.disk),
            tables: Box::new(SledTables::new(Arc::clone(&self.disk), &self.data, self.table_cache_bytes)),
            publish: Arc::clone(&self.publisher) as _,
            keys,
        }
    }

    fn build_follower(
        &self,
        core: FollowerCore,
        keys: Arc<dyn KeyReceiver>,
        condition: watch::Receiver<NodeCondition>,
    ) -> Follower {
        let parts = FollowerParts {
            dial: Arc::clone(&self.dial),
            clock: Arc::clone(&self.clock),
            entropy: Arc::clone(&self.entropy),
            offload: Arc::new(Handle::current()),
            keys,
        };
        Follower::new(core, self.options.clone(), parts)
            .reporting(self.keepers.clone(), condition)
            .signing(Arc::clone(&self.sign))
    }

    /// Follows until `stop` is cancelled. If an upstream proves that this node was revoked, the edge stops serving.
    pub(crate) async fn run(self, first: Follower, stop: CancellationToken) {
        let mut follower = first;
        // Only a durable write resets these pauses. Opening the follower only reads, which does not prove that the disk
        // can be written.
        let mut pauses = Backoff::new(REOPEN_MIN, REOPEN_MAX);
        while let Err(error) = Box::pin(self.run_follower(follower, &mut pauses, &stop)).await {
            let reopened = tokio::select! {
                biased;
                reopened = self.reopen(error, &mut pauses, &stop) => reopened,
                never = self.run_standby(|condition| NodeCondition { cannot_store: true, ..condition }) => match never {},
            };
            let Some(reopened) = reopened else { return };
            follower = reopened;
        }
    }

    /// Returns `None` if `stop` is cancelled first.
    async fn reopen(&self, mut error: FeedError, pauses: &mut Backoff, stop: &CancellationToken) -> Option<Follower> {
        loop {
            let chain = types::with_causes(&error);
            let pause = pauses.next_pause();
            metrics::counter!("cinnabar_edge_follower_failures_total", "node" => self.options.node.to_string())
                .increment(1);
            tracing::error!(
                error = chain,
                retry_in_ms = pause.as_millis() as u64,
                "replication failed; serving the last verified state and retrying"
            );
            self.health.send_replace(FollowerHealth::Failed(chain));

            stop.run_until_cancelled(self.clock.sleep(pause)).await?;
            match self.open().await {
                Ok(follower) => return Some(follower),
                Err(next) => error = next,
            }
        }
    }

    async fn run_standby_during_stalls(&self) -> Infallible {
        let wait_until_stalled = async |is_stalled: bool| {
            while (self.handoff.disk.blocked_for() >= DISK_STALLED_AFTER) != is_stalled {
                sleep_to_beat(&*self.clock, DISK_CHECK_INTERVAL).await;
            }
        };

        loop {
            wait_until_stalled(true).await;
            tokio::select! {
                biased;
                () = wait_until_stalled(false) => {}
                never = self.run_standby(|condition| NodeCondition { disk_stalled: true, ..condition }) => match never {},
            }
        }
    }

    /// Follows in memory until this future is dropped. `add_fault` adds the reason to each report of the node's
    /// condition.
    async fn run_standby(&self, add_fault: fn(NodeCondition) -> NodeCondition) -> Infallible {
        let read_condition = || add_fault(self.condition.borrow().clone());
        let (reports, condition) = watch::channel(read_condition());
        let report_changes = async {
            loop {
                self.clock.sleep(CONDITION_INTERVAL).await;
                reports.send_replace(read_condition());
            }
        };

        let core = FollowerCore::open_standby(
            self.core.clone(),
            self.build_core_parts(Arc::new(NoKeys)),
            Arc::clone(&self.handoff),
        );
        let Some(standby) = core.map(|core| self.build_follower(core, Arc::new(NoKeys), condition)) else {
            return pending().await;
        };

        let revoked = self.until_revoked(standby.revocation());
        tokio::select! {
            biased;
            () = revoked => {}
            () = report_changes => {}
            Err(error) = run_on_own_thread(standby, CancellationToken::new()) => {
                tracing::error!(
                    error = types::with_causes(&error),
                    "cannot follow in memory; revocations are delayed until the disk works"
                );
            }
        }
        pending().await
    }

    async fn run_follower(
        &self,
        follower: Follower,
        pauses: &mut Backoff,
        stop: &CancellationToken,
    ) -> Result<(), FeedError> {
        let status = follower.status();
        let durable = status.borrow().durable;
        let revoked = self.until_revoked(follower.revocation());
        let mut running = std::pin::pin!(run_on_own_thread(follower, stop.clone()));
        let ended = tokio::select! {
            biased;
            () = revoked => running.await,
            ended = &mut running => ended,
            never = self.run_standby_during_stalls() => match never {},
        };
        if status.borrow().durable > durable {
            pauses.reset();
        }
        ended
    }

    /// Completes when an upstream has proved that this node was revoked, and the edge has recorded that on its disk.
    /// The chain says it too, but a revoked node is cut off before it can read that (P7).
    async fn until_revoked(&self, proved: CancellationToken) {
        proved.cancelled().await;
        loop {
            let publisher = Arc::clone(&self.publisher);
            let recorded =
                tokio::task::spawn_blocking(move || publisher.revoke_node("a control node sent the signed revocation"));
            if recorded.await.is_ok_and(|is_recorded| is_recorded) {
                return;
            }
            self.clock.sleep(REOPEN_MAX).await;
        }
    }
}

/// Gives the follower a thread with an event loop of its own, which also watches its sockets. So a change wakes one
/// thread, once, and no lookup or stream of a relay waits for its sync. Dropping this future drops the follower, as it
/// would drop a task.
async fn run_on_own_thread(follower: Follower, stop: CancellationToken) -> Result<(), FeedError> {
    let dropped = CancellationToken::new();
    let _guard = dropped.clone().drop_guard();
    let thread = tokio::task::spawn_blocking(move || {
        let events = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let events =
            events.map_err(|source| FeedError::Disk { operation: "opening the follower's event loop", source })?;
        let ended = events.block_on(dropped.run_until_cancelled(Box::pin(follower.run(stop))));
        // A lookup of a host's name may still hang.
        events.shutdown_background();
        ended.unwrap_or(Err(FeedError::Lost))
    });
    thread.await.unwrap_or(Err(FeedError::Lost))
}

/// The condition of the follower, for status and readiness.
#[derive(Default)]
pub(crate) enum FollowerHealth {
    #[default]
    Opening,
    Running(watch::Receiver<FollowerStatus>),
    /// The follower ended with this error, and was not opened again yet.
    Failed(String),
}

impl FollowerHealth {
    /// Describes how far the snapshot has come for which the edge waits, if it waits for one.
    pub(crate) fn progress(&self) -> Option<String> {
        let Self::Running(status) = self else { return None };
        status.borrow().progress.as_ref().map(ToString::to_string)
    }

    /// Describes why no changes arrive, if that is so.
    pub(crate) fn problem(&self) -> Option<String> {
        match self {
            Self::Opening => None,
            Self::Running(status) => {
                let status = status.borrow();
                let why = status.last_error.as_deref().unwrap_or("connecting");
                (status.sync != SyncState::Following).then(|| format!("not connected to the control plane: {why}"))
            }
            Self::Failed(error) => Some(format!("not replicating: {error}")),
        }
    }
}
