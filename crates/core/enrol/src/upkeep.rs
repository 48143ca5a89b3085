//! Tests and maintains the keepers of a running node. The node needs them only at startup, so a broken keeper would
//! otherwise go unnoticed until the next restart.
//!
//! | when | what |
//! |---|---|
//! | each hour | checks that every keeper can decrypt the key file |
//! | the state has a newer root rotation | reloads the keepers and re-encrypts the key file |
//! | the key file was encrypted 30 days ago | reloads and re-encrypts, to pick up new versions of a KMS key |
//!
//! **Failure** is not fatal. It shows in `/readyz`, the metrics and the node's report, and is retried soon.
//! [`NodeKeys`] never resends a rejected PIN. The locked file records the last rotation applied, so a restart loses no
//! work.

use std::{path::PathBuf, sync::Arc, time::Duration};

use keeper::NodeKeys;
use runtime::health::{Check, Readiness};
use seams::{BoxFuture, Clock, Entropy, sleep_aligned};
use state::record::RootRotationRecord;
use tokio_util::sync::CancellationToken;
use types::{Backoff, NodeName, jitter_between};
use wire::internal::KeeperReport;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const TEST_INTERVAL: Duration = Duration::from_secs(3600);
const RELOCK_INTERVAL: Duration = Duration::from_secs(30 * 86_400);
/// The initial retry delay after a keeper fails.
const RETRY_FIRST: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(120);

/// The dependencies of [`KeyUpkeep`].
pub struct UpkeepParts {
    pub keys: NodeKeys,
    pub name: NodeName,
    pub readiness: Readiness,
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    /// A control node may have a root key file at this path.
    pub root_key: Option<PathBuf>,
    /// Reads the last rotation of the root from the node's state.
    pub read_rotation: Box<dyn Fn() -> Option<RootRotationRecord> + Send + Sync>,
    /// Called with the first report, and whenever the report changes.
    pub publish: Box<dyn Fn(KeeperReport) + Send + Sync>,
}

pub struct KeyUpkeep {
    parts: UpkeepParts,
    /// The keepers' check in `/readyz`. `None` on a node without keepers.
    check: Option<Check>,
    published: Option<KeeperReport>,
    test: Timer,
    relock: Timer,
    /// The newest root rotation that this process has seen in the state.
    rotation: u64,
    /// The newest rotation for which the keepers were reloaded. For unencrypted keys, this is not persisted.
    followed: u64,
    relock_problem: Option<String>,
}

/// The due time of a task, on the monotonic clock.
struct Timer {
    due: Duration,
    retries: Backoff,
}

impl Timer {
    fn new(parts: &UpkeepParts, pause: Duration) -> Self {
        let mut timer = Self { due: Duration::ZERO, retries: Backoff::new(RETRY_FIRST, RETRY_MAX) };
        timer.wait(parts, pause);
        timer
    }

    /// Schedules the task to run after `pause`. The pause is randomly shortened by up to a tenth, so that nodes that
    /// started together do not all call their keepers at the same time.
    fn wait(&mut self, parts: &UpkeepParts, pause: Duration) {
        self.due = parts.clock.monotonic() + jitter_between(pause - pause / 10, pause, parts.entropy.number());
    }

    fn retry(&mut self, parts: &UpkeepParts) {
        let pause = self.retries.next_pause();
        self.wait(parts, pause);
    }
}

impl KeyUpkeep {
    /// Creates the task, and immediately publishes a first report on the keepers.
    pub fn new(parts: UpkeepParts) -> Self {
        let report = parts.keys.report();
        // Startup tries the keepers only until one unlocks the file, so some may be untested.
        let all_tested = report.keepers.iter().all(|keeper| keeper.tested.is_some() && keeper.problem.is_none());
        let age = report.locked.map(|locked| parts.clock.wall().since(locked.at)).unwrap_or_default();
        let followed = report.locked.map_or(0, |locked| locked.round);

        let mut upkeep = Self {
            test: Timer::new(&parts, if all_tested { TEST_INTERVAL } else { Duration::ZERO }),
            relock: Timer::new(&parts, RELOCK_INTERVAL.saturating_sub(age)),
            rotation: followed,
            followed,
            relock_problem: None,
            check: None,
            published: None,
            parts,
        };
        upkeep.publish();
        upkeep
    }

    /// Runs until `stop` is cancelled. The work is cancel safe.
    pub fn run(mut self, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while stop.run_until_cancelled(self.do_due_work()).await.is_some() {
                stop.run_until_cancelled(sleep_aligned(&*self.parts.clock, POLL_INTERVAL)).await;
            }
        })
    }

    async fn do_due_work(&mut self) {
        let rotation = (self.parts.read_rotation)().map_or(0, |rotation| rotation.began.get());
        if rotation > self.rotation {
            self.rotation = rotation;
            self.relock = Timer::new(&self.parts, Duration::ZERO);
        }

        let has_work = self.followed < self.rotation || self.parts.keys.report().locked.is_some();
        if has_work && self.relock.due <= self.parts.clock.monotonic() {
            self.relock_keys().await;
            self.publish();
        }

        if self.test.due <= self.parts.clock.monotonic() {
            self.test_slots().await;
        }
        self.publish();
    }

    async fn relock_keys(&mut self) {
        match self.parts.keys.relock(self.rotation).await {
            Ok(()) => {
                self.followed = self.rotation;
                self.relock_problem = None;
                self.relock = Timer::new(&self.parts, RELOCK_INTERVAL);
            }
            Err(error) => {
                let problem = types::with_causes(&error);
                if self.relock_problem.as_ref() != Some(&problem) {
                    tracing::error!(
                        problem,
                        "cannot re-encrypt this node's key file; keeping the previous keepers and retrying"
                    );
                }
                self.relock_problem = Some(problem);
                self.relock.retry(&self.parts);
            }
        }
    }

    async fn test_slots(&mut self) {
        self.parts.keys.test_slots().await;
        if self.parts.keys.report().keepers.iter().any(|keeper| keeper.problem.is_some()) {
            self.test.retry(&self.parts);
        } else {
            self.test = Timer::new(&self.parts, TEST_INTERVAL);
        }
    }

    /// Updates the metrics, `/readyz` and the report for the control nodes.
    fn publish(&mut self) {
        let keeper::Report { keepers, locked, is_protected, .. } = self.parts.keys.report();
        let failing =
            keepers.iter().filter_map(|keeper| Some(format!("keeper {}: {}", keeper.name, keeper.problem.as_ref()?)));
        let mut problems: Vec<_> = self.relock_problem.iter().cloned().chain(failing).collect();
        let mut names: Vec<_> = keepers.iter().map(name_keeper).collect();
        if locked.is_some() && names.is_empty() {
            names.push("recovery key".to_owned());
            problems.push("no keeper is configured, so only the recovery key can unlock this node".to_owned());
        }

        let protected = if is_protected { crate::replacement::read_newest_key(&self.parts.keys).ok() } else { None };
        let report = KeeperReport {
            protected_key: protected.map_or(0, |key| types::abbreviate_key(&key)),
            keepers: names,
            rotation_ms: self.followed,
            locked_ms: locked.map_or(0, |locked| locked.at.get()),
            problem: problems.join("; "),
            has_root_key: self.parts.root_key.as_ref().is_some_and(|path| path.exists()),
        };
        if self.published.as_ref() == Some(&report) {
            return;
        }

        let node = self.parts.name.to_string();
        metrics::gauge!("cinnabar_keepers", "node" => node.clone()).set(report.keepers.len() as f64);
        metrics::gauge!("cinnabar_keeper_problems", "node" => node).set(problems.len() as f64);
        if locked.is_some() || !problems.is_empty() || self.check.is_some() {
            let check = self.check.get_or_insert_with(|| self.parts.readiness.check("keepers"));
            if problems.is_empty() { check.ready() } else { check.ready_with_limits(&report.problem) }
        }

        (self.parts.publish)(report.clone());
        self.published = Some(report);
    }
}

/// Returns a keeper's display name. It includes the HSM key label, which distinguishes an old root from a new one.
fn name_keeper(keeper: &keeper::KeeperReport) -> String {
    keeper.key.as_ref().map_or_else(|| keeper.name.clone(), |label| format!("{} ({label})", keeper.name))
}

#[cfg(test)]
mod tests;
