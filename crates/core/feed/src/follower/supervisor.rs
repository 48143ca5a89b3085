//! Keeps a follower running, and reopens it after a disk failure.
//!
//! The follower reconnects by itself when a stream closes. But if its log or disk fails, it cannot know what is
//! durable, so it exits. This module reopens it with exponential backoff, so an edge with a full disk retries until
//! there is space. Meanwhile, readers keep the last published state. While the disk fails or hangs, a standby follows
//! in memory, so that revocations still take effect, here and behind a relay.

use std::{convert::Infallible, future::pending, io, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use seams::{Clock, Dial, Disk, Entropy, sleep_aligned};
use storage::SnapshotDir;
use table::TableDir;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use types::Backoff;
use wire::internal::{KeeperReport, NodeCondition, SubscribeDown, SubscribeUp};

use super::{
    CoreOptions, CoreParts, Follower, FollowerCore, FollowerOptions, FollowerParts, FollowerStatus, Handoff,
    KeyReceiver, NoKeys, Publish, snapshots::SNAPSHOTS_DIR,
};
use crate::{
    FeedError, Offload, Relay, SignReport,
    blocking::{run_blocking, run_bulk},
};

/// The initial delay before the follower is reopened after a disk failure. The delay doubles with each failure.
const REOPEN_MIN: Duration = Duration::from_secs(1);
/// The longest delay before the follower is reopened. Replication therefore resumes within a minute after the disk
/// recovers.
const REOPEN_MAX: Duration = Duration::from_secs(60);
const PROBE_BYTES: usize = 64 << 10;

pub const DISK_STALLED_AFTER: Duration = Duration::from_secs(3);
const CONDITION_INTERVAL: Duration = Duration::from_secs(5);
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What a real edge and a simulated one do differently.
pub trait FollowerHost: Send + Sync + 'static {
    /// Calls [`Follower::run`] where it may block. Dropping the future drops the follower.
    fn run_follower(&self, follower: Follower, stop: CancellationToken) -> BoxFuture<'static, Result<(), FeedError>>;

    /// Stops serving, because an upstream has proved this node's revocation. It may block. Returns false if the
    /// revocation is not on disk yet.
    fn record_revocation(&self) -> bool;
}

/// The condition of the follower, for status and readiness.
#[derive(Clone, Default)]
pub enum FollowerHealth {
    #[default]
    Opening,
    Running(watch::Receiver<FollowerStatus>),
    /// The follower exited with this error and has not been reopened yet.
    Failed(String),
}

/// Everything needed to open and reopen a follower.
pub struct Supervisor {
    pub core: CoreOptions,
    pub options: FollowerOptions,
    pub host: Arc<dyn FollowerHost>,
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    pub disk: Arc<dyn Disk>,
    pub tables: Arc<TableDir>,
    pub offload: Arc<dyn Offload>,
    pub dial: Arc<dyn Dial<SubscribeUp, SubscribeDown>>,
    /// Gets everything that the follower has verified, if this node relays.
    pub relay: Option<Arc<Relay>>,
    pub publish: Arc<dyn Publish>,
    pub keys: Arc<dyn KeyReceiver>,
    pub keepers: watch::Receiver<KeeperReport>,
    pub condition: watch::Receiver<NodeCondition>,
    /// Signs this node's reports while it follows a relay.
    pub sign: SignReport,
    pub health: watch::Sender<FollowerHealth>,
    pub handoff: Arc<Handoff>,
}

/// The first follower, or the reason why there is none yet.
pub struct Started(Result<Follower, FeedError>);

fn is_read_only(error: &FeedError) -> bool {
    matches!(error, FeedError::Disk { source, .. } if source.kind() == io::ErrorKind::ReadOnlyFilesystem)
}

impl Supervisor {
    /// Recovers from disk, and publishes the newest verifiable state before returning. A read-only disk is served as
    /// it is.
    ///
    /// # Errors
    /// [`FeedError`] if the disk fails, or if a newer Cinnabar wrote the directory.
    pub async fn start(&self) -> Result<Started, FeedError> {
        match self.open().await {
            Err(error) if is_read_only(&error) => {
                let options = self.core.clone();
                let handoff = Arc::clone(&self.handoff);
                let parts = self.build_core_parts(Arc::clone(&self.keys));
                let publish = move || FollowerCore::publish_read_only(options, parts, handoff);
                run_bulk(&*self.offload, publish).await.map_err(|_| FeedError::Lost)??;
                Ok(Started(Err(error)))
            }
            opened => Ok(Started(Ok(opened?))),
        }
    }

    async fn open(&self) -> Result<Follower, FeedError> {
        let options = self.core.clone();
        let parts = self.build_core_parts(Arc::clone(&self.keys));
        let handoff = Arc::clone(&self.handoff);
        let open = move || {
            let mut core = FollowerCore::open(options, parts)?;
            core.attach_handoff(handoff);
            Ok::<_, FeedError>(core)
        };
        let core = run_bulk(&*self.offload, open).await.map_err(|_| FeedError::Lost)??;

        let follower = self.build_follower(core, Arc::clone(&self.keys), self.condition.clone());
        self.health.send_replace(FollowerHealth::Running(follower.status()));
        Ok(follower)
    }

    fn build_core_parts(&self, keys: Arc<dyn KeyReceiver>) -> CoreParts {
        CoreParts {
            clock: Arc::clone(&self.clock),
            disk: Arc::clone(&self.disk),
            tables: Arc::clone(&self.tables),
            publish: Arc::clone(&self.publish),
            keys,
        }
    }

    fn build_follower(
        &self,
        mut core: FollowerCore,
        keys: Arc<dyn KeyReceiver>,
        condition: watch::Receiver<NodeCondition>,
    ) -> Follower {
        let parts = FollowerParts {
            dial: Arc::clone(&self.dial),
            clock: Arc::clone(&self.clock),
            entropy: Arc::clone(&self.entropy),
            offload: Arc::clone(&self.offload),
            keys,
        };
        if let Some(relay) = &self.relay {
            core.feed_relay(Arc::clone(relay));
        }

        let follower = Follower::new(core, self.options.clone(), parts)
            .reporting(self.keepers.clone(), condition)
            .signing(Arc::clone(&self.sign));
        match &self.relay {
            Some(relay) => follower.with_hook(relay.hook()).passing(relay.acks()),
            None => follower,
        }
    }

    /// Replicates until `stop` is cancelled. If an upstream proves that this node was revoked, the edge stops serving.
    pub async fn run(self, Started(mut opened): Started, stop: CancellationToken) {
        // Only a durable write resets the backoff. Opening the follower only reads, so it does not prove that the disk
        // is writable.
        let mut backoff = Backoff::new(REOPEN_MIN, REOPEN_MAX);
        let add_reason = |condition: NodeCondition| NodeCondition { cannot_store: true, ..condition };

        loop {
            let outcome = match opened {
                Ok(follower) => Box::pin(self.run_follower(follower, &mut backoff, &stop)).await,
                Err(error) => Err(error),
            };
            let Err(error) = outcome else { return };
            if matches!(error, FeedError::Table { .. }) {
                metrics::counter!("cinnabar_feed_table_rebuilds_total").increment(1);
            }
            let reopened = tokio::select! {
                biased;
                reopened = self.reopen(error, &mut backoff, &stop) => reopened,
                never = self.run_standby(add_reason) => match never {},
            };
            let Some(reopened) = reopened else { return };
            opened = Ok(reopened);
        }
    }

    /// Reopens the follower after a disk failure, retrying with backoff. Returns `None` if `stop` is cancelled first.
    async fn reopen(&self, mut error: FeedError, backoff: &mut Backoff, stop: &CancellationToken) -> Option<Follower> {
        loop {
            let chain = types::with_causes(&error);
            let pause = backoff.next_pause();
            metrics::counter!("cinnabar_edge_follower_failures_total", "node" => self.options.node.to_string())
                .increment(1);
            tracing::error!(
                error = chain,
                retry_in_ms = pause.as_millis() as u64,
                "replication failed; serving the last verified state and retrying"
            );
            self.health.send_replace(FollowerHealth::Failed(chain));

            stop.run_until_cancelled(self.clock.sleep(pause)).await?;
            if let Err(next) = self.probe_disk(&error).await {
                error = next;
                continue;
            }
            match self.open().await {
                Ok(follower) => return Some(follower),
                Err(next) => error = next,
            }
        }
    }

    /// Fails if the follower would download another snapshot that it cannot store. A corrupt table is rebuilt anyway.
    async fn probe_disk(&self, last_error: &FeedError) -> Result<(), FeedError> {
        if !matches!(last_error, FeedError::Snapshot { .. }) || self.handoff.is_serving_corrupt_layer() {
            return Ok(());
        }

        let disk = Arc::clone(&self.disk);
        let dir = self.core.dir.join(SNAPSHOTS_DIR);
        // An unfinished file is removed when its writer is dropped.
        let probe = move || SnapshotDir::open(disk, dir)?.create(0, &vec![0; PROBE_BYTES]).map(drop);
        run_blocking(&*self.offload, probe).await.map_err(|_| FeedError::Lost)?.map_err(FeedError::snapshot("creating"))
    }

    async fn run_standby_during_stalls(&self) -> Infallible {
        let Handoff { disk, installation, .. } = &*self.handoff;
        let wait_until_stalled = async |is_stalled: bool| {
            while (disk.blocked_for().max(installation.blocked_for()) >= DISK_STALLED_AFTER) != is_stalled {
                sleep_aligned(&*self.clock, DISK_CHECK_INTERVAL).await;
            }
        };

        loop {
            wait_until_stalled(true).await;
            let add_reason = if disk.blocked_for() >= DISK_STALLED_AFTER {
                |condition| NodeCondition { disk_stalled: true, ..condition }
            } else {
                |condition| condition
            };
            tokio::select! {
                biased;
                () = wait_until_stalled(false) => {}
                never = self.run_standby(add_reason) => match never {},
            }
        }
    }

    /// Replicates in memory only, so that revocations still take effect, until this future is dropped. `add_reason`
    /// adds the disk problem to each report of the node's condition.
    async fn run_standby(&self, add_reason: fn(NodeCondition) -> NodeCondition) -> Infallible {
        // A standby sends no acknowledgements, so only a new stream tells a control node about a renewed certificate.
        loop {
            self.run_standby_until_renewal(add_reason).await;
        }
    }

    async fn run_standby_until_renewal(&self, add_reason: fn(NodeCondition) -> NodeCondition) {
        let read_condition = || add_reason(self.condition.borrow().clone());
        let (reports, condition) = watch::channel(read_condition());
        let certificate_ends_ms = read_condition().certificate_ends_ms;
        let report_changes = async {
            while read_condition().certificate_ends_ms == certificate_ends_ms {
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

        let revoked = self.wait_for_revocation(standby.revocation());
        tokio::select! {
            biased;
            () = revoked => {}
            () = report_changes => return,
            Err(error) = self.host.run_follower(standby, CancellationToken::new()) => {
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
        backoff: &mut Backoff,
        stop: &CancellationToken,
    ) -> Result<(), FeedError> {
        let status = follower.status();
        let durable = status.borrow().durable;

        let revoked = self.wait_for_revocation(follower.revocation());
        let mut running = self.host.run_follower(follower, stop.clone());
        let result = tokio::select! {
            biased;
            () = revoked => running.await,
            result = &mut running => result,
            never = self.run_standby_during_stalls() => match never {},
        };

        if status.borrow().durable > durable {
            backoff.reset();
        }
        result
    }

    /// Completes when an upstream has sent this node's signed revocation, and the edge has recorded it on disk. The
    /// edge cannot rely on replication to learn of its revocation, because upstreams stop replicating to a revoked node
    /// (P7).
    async fn wait_for_revocation(&self, proved: CancellationToken) {
        proved.cancelled().await;

        loop {
            let host = Arc::clone(&self.host);
            let recorded = run_blocking(&*self.offload, move || host.record_revocation());
            if recorded.await.is_ok_and(|is_recorded| is_recorded) {
                return;
            }
            self.clock.sleep(REOPEN_MAX).await;
        }
    }
}
