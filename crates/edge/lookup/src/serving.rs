//! A node serves one immutable state, and this module holds it together with its age and the keys.
//!
//! **Invariants**
//! 1. The position that readers see never goes back: [`Serving::publish`] ignores an older state.
//! 2. A reader that has loaded a state can use it until it drops it, whatever is published meanwhile.
//!
//! **Concurrency**: any number of readers work without locks. There is one publisher.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwapOption, Guard};
use parking_lot::Mutex;
use seal::KeyRing;
use seams::{
    Clock,
    mutation::{self, Mutation},
    sleep_aligned,
};
use state::{Propagated, ServedState, Viewpoint, record::DomainSet};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use types::{ConsumerRef, NodeId, Position, UnixMillis};

use crate::{
    Age, Caller, Checkpoint, LookupError,
    access::{Accesses, table::AccessTable},
    journal::Journal,
    old_tags::OldTags,
    pods::PodTokens,
    prepared::{CACHE_BYTES_DEFAULT, PreparedLookups, SWEEP_INTERVAL},
    rollout_health::RolloutHealth,
    tree::BranchCache,
};

/// The maximum replica age while the state has no settings record. A new cluster starts with the same value.
const EDGE_OFFLINE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// The indexes for Vault's API are dropped at this interval, so that consumers that have left take no memory.
const BRANCHES_AGE_MAX: Duration = Duration::from_secs(600);

/// One state and the settings that every lookup needs, which are decoded only once.
#[derive(Clone)]
pub(crate) struct View {
    /// Counts the views of this process.
    pub(crate) edition: u64,
    pub(crate) state: Propagated,
    /// A newer, verified state that the edge could not write to disk. It is used only to deny: a lookup must be allowed
    /// in both states.
    pub(crate) unstored: Option<Propagated>,
    /// The signed state of an edge. It is none on a control node, which has applied the state itself.
    served: Option<Arc<ServedState>>,
    /// Lookups are rejected if the state is older than this. None means no limit.
    pub(crate) edge_offline_max: Option<Duration>,
    /// The key domains that this node does not hold. A control node holds all.
    pub(crate) foreign: Arc<DomainSet>,
    /// This edge's id. `None` on a control node, which takes no part in rollout stages.
    pub(crate) edge: Option<NodeId>,
}

impl View {
    /// The newest verified state, stored or not.
    pub(crate) fn newest(&self) -> &Propagated {
        self.unstored.as_ref().unwrap_or(&self.state)
    }

    /// Returns a view that serves the same values, but denies whatever `newer` has withdrawn.
    pub(crate) fn restricted_by(&self, newer: &Propagated) -> Self {
        Self { unstored: Some(newer.clone()), ..self.clone() }
    }

    pub(crate) fn position(&self) -> Position {
        self.state.position()
    }

    pub(crate) fn viewpoint(&self) -> Viewpoint {
        self.edge.map_or(Viewpoint::OutsideRollouts, Viewpoint::Edge)
    }

    /// Resolves the caller to a consumer. If there is a newer state in `unstored`, it must resolve the caller to the
    /// same consumer.
    pub(crate) fn identify(&self, serving: &Serving, caller: &Caller) -> Result<ConsumerRef, LookupError> {
        let consumer = caller.consumer(serving, &self.state)?;
        match &self.unstored {
            Some(newer) if caller.consumer(serving, newer)? != consumer => Err(LookupError::Revoked {
                what: "this credential now belongs to another consumer".to_owned(),
                position: newer.position(),
            }),
            _ => Ok(consumer),
        }
    }
}

/// The state, keys and caches from which a node serves all lookups.
pub struct Serving {
    clock: Arc<dyn Clock>,
    keys: Arc<KeyRing>,
    /// This edge's id, or `None` on a control node.
    edge: Option<NodeId>,
    /// The node has the role `relay`. It holds a state, but serves no lookups.
    pub(crate) only_relays: bool,
    view: ArcSwapOption<View>,
    /// Held while the view is replaced.
    replacing: Mutex<()>,
    pub(crate) journal: Journal,
    checkpoint: ArcSwapOption<Checkpoint>,
    /// Set if log time may have moved back since the last checkpoint. The next checkpoint is then accepted even if its
    /// time is earlier.
    is_checkpoint_void: AtomicBool,
    prepared: PreparedLookups,
    pub(crate) branches: BranchCache,
    pub(crate) health: RolloutHealth,
    pub(crate) table: AccessTable,
    pub(crate) old_tags: OldTags,
    pub(crate) accesses: Mutex<Accesses>,
    pub(crate) pod_tokens: PodTokens,
    /// Set once this node learns from the replication stream that it is revoked.
    revoked: AtomicBool,
    suspended: AtomicBool,
    /// The position of the state being served, or `None` before the initial sync. Tasks that wait for a position
    /// subscribe to this channel.
    position: watch::Sender<Option<Position>>,
}

impl Serving {
    pub fn new(clock: Arc<dyn Clock>, keys: Arc<KeyRing>) -> Self {
        Self {
            clock,
            keys,
            edge: None,
            only_relays: false,
            view: ArcSwapOption::empty(),
            replacing: Mutex::default(),
            journal: Journal::default(),
            checkpoint: ArcSwapOption::empty(),
            is_checkpoint_void: AtomicBool::new(false),
            prepared: PreparedLookups::new(CACHE_BYTES_DEFAULT),
            branches: BranchCache::default(),
            health: RolloutHealth::default(),
            table: AccessTable::default(),
            old_tags: OldTags::default(),
            accesses: Mutex::default(),
            pod_tokens: PodTokens::default(),
            revoked: AtomicBool::new(false),
            suspended: AtomicBool::new(false),
            position: watch::Sender::new(None),
        }
    }

    /// Rejects lookups in the key domains that this edge does not hold, and serves the candidates of rollouts that have
    /// reached it.
    #[must_use]
    pub fn for_edge(self, edge: NodeId) -> Self {
        Self { edge: Some(edge), ..self }
    }

    /// Rejects all lookups if the node has the role `relay`.
    #[must_use]
    pub fn only_relaying(self, only_relays: bool) -> Self {
        Self { only_relays, ..self }
    }

    /// Sets the size of the cache of lookups.
    #[must_use]
    pub fn with_cache_bytes(self, bytes: u64) -> Self {
        Self { prepared: PreparedLookups::new(bytes), ..self }
    }

    /// Makes `served` visible to readers. An older state is logged and ignored, because positions must never go back.
    pub fn publish(&self, served: Arc<ServedState>) {
        self.publish_view(served.state.clone(), Some(served));
    }

    /// Publishes an unsigned state that this control node has applied itself.
    pub fn publish_own(&self, state: Propagated) {
        self.publish_view(state, None);
    }

    fn publish_view(&self, state: Propagated, served: Option<Arc<ServedState>>) {
        let position = state.position();
        if let Some(current) = self.position()
            && current > position
        {
            tracing::error!(
                served = %current,
                offered = %position,
                "ignored a state that is older than the current one; this is a bug: please report it"
            );
            return;
        }

        // If log time may have moved back, the last checkpoint cannot be compared with the next one.
        let before = self.position().unwrap_or_default();
        if before < state.time_base() {
            self.is_checkpoint_void.store(true, Ordering::Relaxed);
            // A time reset record carries a signed time, so use it as a checkpoint to keep serving until the next one
            // arrives.
            if let Ok(Some(reset)) = state.time_reset()
                && before < reset.position
            {
                self.checkpoint.store(Some(Arc::new(Checkpoint::restored(reset.to, reset.to, reset.to, &*self.clock))));
            }
        }

        let edge_offline_max = read_offline_max(&state);
        // Ignoring a corrupt edge record is safe: lookups in key domains that the edge does not hold still fail for
        // lack of keys.
        let foreign = match &*self.view.load() {
            Some(before) if before.state.key_records() == state.key_records() => before.foreign.clone(),
            _ => Arc::new(self.edge.and_then(|edge| state.foreign_domains(edge).ok()).unwrap_or_default()),
        };
        let view = View { edition: 0, state, unstored: None, served, edge_offline_max, foreign, edge: self.edge };

        // Swap the view. Keep a state that could not be written to disk while it is still newer, so that its denials
        // still apply.
        self.replace_view(|before| {
            let unstored =
                before.and_then(|before| before.unstored.clone()).filter(|newer| newer.position() > position);
            Some(View { unstored, ..view })
        });
        self.position.send_replace(Some(position));
    }

    /// Keeps the view if `make` returns `None`.
    fn replace_view(&self, make: impl FnOnce(Option<&View>) -> Option<View>) {
        let _replacing = self.replacing.lock();
        let before = self.view.load_full();
        let Some(mut view) = make(before.as_deref()) else { return };

        if let Some(before) = &before {
            view.edition = before.edition + 1;
            self.journal.record(before, &view);
        }
        self.view.store(Some(Arc::new(view)));
    }

    /// Denies any access that `newer` has revoked. `newer` is a state that the edge received but could not write to
    /// disk. The restriction ends when the served state catches up with `newer`. The served values, position and age do
    /// not change.
    pub fn restrict(&self, newer: &Propagated) {
        if mutation::is_on(Mutation::UnstoredIgnored) {
            return;
        }

        // The same position comes again after its table was rebuilt.
        let is_behind =
            |view: &&View| newer.position() > view.position() && newer.position() >= view.newest().position();
        self.replace_view(|view| view.filter(is_behind).map(|view| view.restricted_by(newer)));
        // Wake the watches, so that they notice if they have lost access.
        self.position.send_modify(|_| {});
    }

    /// Returns the state that was passed to [`Serving::restrict`], while it is in force.
    pub fn unstored_state(&self) -> Option<Propagated> {
        self.view.load().as_ref()?.unstored.clone()
    }

    /// Measures the replica's age from this checkpoint. A checkpoint that is not newer than the last one is ignored.
    /// This stops a replayed checkpoint from making the replica look fresh, and a copy loaded from disk from replacing
    /// one received live.
    pub fn record_checkpoint(&self, checkpoint: Checkpoint) {
        let is_void = self.is_checkpoint_void.swap(false, Ordering::Relaxed);
        if !is_void && self.checkpoint.load().as_ref().is_some_and(|last| last.time() >= checkpoint.time()) {
            return;
        }

        let stale = !self.fresh_enough();
        self.checkpoint.store(Some(Arc::new(checkpoint)));
        if stale {
            // The state is no longer stale, so wake the waiting watches and lookups.
            self.position.send_modify(|_| {});
        }
    }

    /// Evicts invalid cached lookups and wipes their keys, until `stop` is cancelled. Runs on a timer, because tokens
    /// also expire while the node is disconnected.
    pub async fn sweep_caches(self: Arc<Self>, stop: CancellationToken) {
        let mut branches_cleared = self.clock.monotonic();
        while stop.run_until_cancelled(sleep_aligned(&*self.clock, SWEEP_INTERVAL)).await.is_some() {
            if let Some(view) = &*self.view.load() {
                self.prepared.sweep(&self, view);
                self.journal.sweep(self.clock.monotonic(), view);
            }
            self.pod_tokens.forget_expired(self.now());
            self.table.readers.drop_unused();

            if self.clock.monotonic() >= branches_cleared + BRANCHES_AGE_MAX {
                self.branches.clear();
                branches_cleared = self.clock.monotonic();
            }
        }
    }

    /// Returns the newest verified state, stored or not. It decides which nodes and CAs are trusted.
    pub fn newest_state(&self) -> Option<Propagated> {
        self.view.load().as_ref().map(|view| view.newest().clone())
    }

    /// Rejects all lookups from now on, because this node was revoked. Only a new process with another identity can
    /// serve again.
    pub fn revoke(&self) {
        self.revoked.store(true, Ordering::Release);
        self.prepared.clear();
    }

    /// Returns the issuers for which a client has sent a token with an unknown key since the last call.
    pub fn take_outdated_issuers(&self) -> Vec<types::IssuerName> {
        std::mem::take(&mut *self.pod_tokens.outdated_issuers.lock()).into_iter().collect()
    }

    /// Temporarily rejects all lookups, because this control node is falling behind the cluster and would miss
    /// revocations.
    pub fn set_suspended(&self, is_suspended: bool) {
        if self.suspended.swap(is_suspended, Ordering::Relaxed) != is_suspended {
            self.position.send_modify(|_| {});
        }
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended.load(Ordering::Relaxed)
    }

    pub fn is_revoked(&self) -> bool {
        self.revoked.load(Ordering::Acquire)
    }

    /// Returns the signed state being served. Returns `None` on a control node, and before an edge's initial sync.
    pub fn served_state(&self) -> Option<Arc<ServedState>> {
        self.view.load().as_ref().and_then(|view| view.served.clone())
    }

    /// Returns the position of the state being served, or `None` before the initial sync.
    pub fn position(&self) -> Option<Position> {
        *self.position.borrow()
    }

    /// Returns the minimum interval between a node's routine reports, or `None` before the initial sync.
    pub fn report_interval(&self) -> Option<Duration> {
        self.view.load().as_ref().map(|view| view.state.report_interval())
    }

    /// Returns the age of the state that readers see.
    pub fn age(&self) -> Age {
        self.checkpoint.load().as_ref().map_or(Age::Unknown, |checkpoint| checkpoint.age(&*self.clock))
    }

    /// Whether a checkpoint has arrived since this process started. Until then, the state lacks the writes made while
    /// the node was down.
    pub fn has_caught_up(&self) -> bool {
        self.checkpoint.load().as_ref().is_some_and(|checkpoint| checkpoint.was_received())
    }

    /// Returns how far this node's wall clock is behind the latest time that the node has seen.
    pub fn clock_behind(&self) -> Duration {
        self.checkpoint.load().as_ref().map_or(Duration::ZERO, |checkpoint| checkpoint.clock_behind(&*self.clock))
    }

    /// Whether the node has a state within the cluster's age limit, and so can serve lookups without freshness
    /// requirements.
    pub fn fresh_enough(&self) -> bool {
        let view = self.view.load();
        view.as_ref().is_some_and(|view| view.edge_offline_max.is_none_or(|bound| self.age().may_be_within(bound)))
    }

    /// Returns the time of the last checkpoint.
    pub fn checkpoint_time(&self) -> Option<UnixMillis> {
        self.checkpoint.load().as_ref().map(|checkpoint| checkpoint.time())
    }

    pub fn keys(&self) -> &Arc<KeyRing> {
        &self.keys
    }

    pub(crate) fn prepared(&self) -> &PreparedLookups {
        &self.prepared
    }

    /// Returns the clock that measures the age.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Waits until readers see `wanted` or a later position. Returns false on timeout.
    pub async fn wait_until_reached(&self, wanted: Position, timeout: Duration) -> bool {
        self.wait_until(timeout, |seen| seen.is_some_and(|seen| seen >= wanted)).await
    }

    /// Whether a restore has discarded the change at this position.
    pub fn is_lost(&self, position: Position) -> bool {
        self.view.load().as_ref().is_some_and(|view| view.state.is_lost(position))
    }

    /// Whether the state has reached `wanted` and is within the cluster's age limit.
    pub fn can_serve_at(&self, wanted: Position) -> bool {
        self.position().is_some_and(|seen| seen >= wanted) && self.fresh_enough()
    }

    /// Waits up to `timeout` until [`Serving::can_serve_at`] holds. An edge that has just synced does not know its age
    /// until the next checkpoint arrives, within a second.
    pub(crate) async fn wait_until_serving(&self, wanted: Position, timeout: Duration) -> bool {
        self.wait_until(timeout, |seen| seen.is_some_and(|seen| seen >= wanted) && self.fresh_enough()).await
    }

    async fn wait_until(&self, timeout: Duration, until: impl Fn(Option<Position>) -> bool) -> bool {
        let mut position = self.position.subscribe();
        tokio::select! {
            biased;
            seen = position.wait_for(|seen| until(*seen)) => seen.is_ok(),
            () = self.clock.sleep(timeout) => false,
        }
    }

    /// Returns a channel with the position that readers see. It changes with each published state.
    pub fn watch_position(&self) -> watch::Receiver<Option<Position>> {
        self.position.subscribe()
    }

    /// Returns the current state.
    pub(crate) fn view(&self) -> Guard<Option<Arc<View>>> {
        self.view.load()
    }

    /// Returns the time to check token expiry against.
    pub fn now(&self) -> UnixMillis {
        self.checkpoint.load().as_ref().map_or_else(|| self.clock.wall(), |checkpoint| checkpoint.now(&*self.clock))
    }
}

/// Reads the cluster's limit on the age of a state. If the settings cannot be read, nothing is served.
fn read_offline_max(state: &Propagated) -> Option<Duration> {
    match state.settings() {
        Ok(Some(settings)) => settings.edge_offline_max_ms.map(Duration::from_millis),
        Ok(None) => Some(EDGE_OFFLINE_MAX),
        Err(error) => {
            tracing::error!(%error, "cannot read the cluster settings: the replica is corrupt; rejecting lookups");
            Some(Duration::ZERO)
        }
    }
}

#[cfg(test)]
mod tests {
    use seams::sim::ManualClock;
    use types::ClusterId;

    use super::*;

    #[test]
    fn stored_checkpoint_does_not_replace_a_live_one() {
        let clock = Arc::new(ManualClock::at(UnixMillis::new(10_000)));
        let serving = Serving::new(clock.clone(), Arc::new(KeyRing::new(ClusterId::from_bytes([1; 16]))));
        let time = UnixMillis::new(9_000);
        serving.record_checkpoint(Checkpoint::received(time, &*clock));

        clock.advance(Duration::from_secs(5));
        clock.set_wall(UnixMillis::new(9_000));
        serving.record_checkpoint(Checkpoint::restored(time, time, time, &*clock));

        assert_eq!(serving.age(), Age::Known(Duration::from_secs(6)), "it became no younger");
    }
}
