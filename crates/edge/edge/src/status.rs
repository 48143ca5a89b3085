//! An edge's status, as shown to operators, readiness probes and metrics. One task polls the edge's components and
//! updates all three views.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use feed::{DISK_STALLED_AFTER, FollowerHealth};
use lookup::{Authenticator, Lookup, LookupError};
use lookup_server::Credential;
use runtime::{
    health::{Check, Readiness},
    listen::{ListenerHealth, Peer},
};
use seams::sleep_aligned;
use state::FEATURE_LEVEL_MAX;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use types::{ClusterId, NodeId, NodeName, Position, roughly};
use wire::v1;

use crate::{follow, keys::EdgeKeys, revoked::RevocationFlag};

/// Readiness and gauges are updated this often, which is as often as checkpoints come.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// How long a starting edge keeps clients waiting while it has no usable replica. After that, they get errors that
/// explain what is missing.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How far the wall clock can lag before the status lists the clock as a problem.
const CLOCK_BEHIND_MAX: Duration = Duration::from_secs(2);

/// The age up to which a checkpoint counts as recent. Checkpoints arrive every second, and this leaves time for a
/// failover.
const RECENT_MS: u64 = 10_000;

const DISK_STALLED: &str =
    "this edge's disk hangs or takes seconds to write, so new values are delayed: check `journalctl -k`";
const TABLE_UNWRITTEN: &str =
    "this edge cannot write its table, so its memory grows: free up disk space, and see the log";
const UNREADABLE: &str = "lookups fail until this edge has stored the changes since its disk failed: see the log";

/// The state of an edge at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeStatus {
    /// The position that lookups see. `None` until the edge has a replica.
    pub position: Option<Position>,
    /// The replica's age in milliseconds, if known.
    pub age_ms: Option<u64>,
    /// Whether the edge serves lookups: it has a state no older than `edge_offline_max`, and is not revoked. An
    /// individual lookup may still require a fresher replica.
    pub serving: bool,
    /// Whether a stream to the control plane is open.
    pub connected: bool,
    /// Whether new changes can be stored. False after a disk failure, until the follower is reopened.
    pub can_store: bool,
    /// True if a write to the disk takes seconds, or has not returned.
    pub disk_stalled: bool,
    /// Whether the last attempt to write the table has failed.
    pub has_failed_fold: bool,
    /// Whether lookups cannot be checked against the changes that are not stored.
    pub is_unreadable: bool,
    /// How far the wall clock is behind a time that is known to have passed.
    pub clock_behind: Duration,
    /// Whether the edge has the keys of all KEK epochs in use. A node that only relays needs none.
    pub unlocked: bool,
    /// The queue position or download progress of a pending snapshot.
    pub progress: Option<String>,
    /// Why connections were rejected within the last minute, if any were.
    pub recent_rejections: Option<&'static str>,
    /// Whether the UNIX socket is unreachable.
    pub socket_lost: bool,
    /// Human-readable problems. Empty if the edge is healthy.
    pub problems: Vec<String>,
}

impl EdgeStatus {
    pub(crate) fn has_recent_checkpoint(&self) -> bool {
        self.age_ms.is_some_and(|age| age <= RECENT_MS)
    }
}

/// The parts from which the status is read.
pub(crate) struct StatusSource {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) name: NodeName,
    /// The user who owns the data directory. This user can read its files anyway, and so may also see the status.
    pub(crate) owner: u32,
    pub(crate) lookup: Arc<Lookup>,
    pub(crate) keys: Arc<EdgeKeys>,
    pub(crate) revocation_flag: Arc<RevocationFlag>,
    pub(crate) follower: tokio::sync::watch::Receiver<FollowerHealth>,
    pub(crate) disk: storage::IoTimer,
    pub(crate) listener_health: ListenerHealth,
    pub(crate) relay: Option<Arc<feed::Relay>>,
    pub(crate) only_relays: bool,
}

impl StatusSource {
    pub(crate) fn read_status(&self) -> EdgeStatus {
        let serving = self.lookup.serving();
        let missing = self.keys.peek_missing();
        let synced = serving.position().is_some();
        let follower = self.follower.borrow();

        let mut problems = Vec::from_iter(follow::describe_problem(&follower));
        let connected = matches!(*follower, FollowerHealth::Running(_)) && problems.is_empty();
        if serving.is_revoked() {
            problems.push(format!("this node has been revoked: {}", self.revocation_flag.remedy()));
        }

        let disk_stalled = self.disk.peak_latency() >= DISK_STALLED_AFTER;
        if disk_stalled {
            problems.push(DISK_STALLED.to_owned());
        }

        let has_failed_fold = matches!(&*follower, FollowerHealth::Running(status) if status.borrow().has_failed_fold);
        problems.extend(has_failed_fold.then(|| TABLE_UNWRITTEN.to_owned()));
        let is_unreadable = !self.only_relays
            && serving
                .unstored_state()
                .is_some_and(|newer| newer.layers().iter().any(|layer| layer.describe_failure().is_some()));
        problems.extend(is_unreadable.then(|| UNREADABLE.to_owned()));

        let clock_behind = serving.clock_behind();
        if clock_behind > CLOCK_BEHIND_MAX {
            problems.push("this node's clock is behind: set the clock with `chronyc makestep`".to_owned());
        }
        if synced && !serving.fresh_enough() {
            let problem = if connected && !serving.has_caught_up() {
                "the replica is not served yet: waiting for the control plane to confirm that it is current"
            } else {
                "the replica is too stale to serve: the control plane has been unreachable for too long"
            };
            problems.push(problem.to_owned());
        }

        let recent_rejections = self.listener_health.describe_recent_rejections();
        problems.extend(recent_rejections.map(str::to_owned));

        // A revoked edge has dropped its keys on purpose, so do not report them as missing.
        if !serving.is_revoked() {
            for (domain, epoch) in &missing {
                problems.push(format!(
                    "this edge lacks KEK epoch {epoch} of key domain {domain} and cannot decrypt that epoch's secrets: \
                     connect it to an unlocked control node"
                ));
            }
        }

        EdgeStatus {
            position: serving.position(),
            age_ms: serving.age().millis(),
            serving: serving.fresh_enough() && !serving.is_revoked(),
            connected,
            can_store: !matches!(*follower, FollowerHealth::Failed(_)),
            disk_stalled,
            has_failed_fold,
            is_unreadable,
            clock_behind,
            recent_rejections,
            socket_lost: self.listener_health.is_lost(),
            unlocked: self.only_relays || synced && missing.is_empty() && !serving.keys().is_locked(),
            progress: follow::describe_progress(&follower),
            problems,
        }
    }
}

/// The checks behind `/readyz`.
pub(crate) struct Checks {
    synced: Check,
    fresh: Check,
    following: Check,
    /// Checks that the edge has all the KEKs that it needs. `None` on a node that only relays.
    unlocked: Option<Check>,
    accepting: Check,
    /// Set once the edge is shutting down.
    draining: AtomicBool,
}

impl Checks {
    pub(crate) fn new(readiness: &Readiness, only_relays: bool) -> Self {
        let accepting = readiness.check("accepting");
        accepting.ready();

        Self {
            synced: readiness.check("synced"),
            fresh: readiness.check("fresh"),
            following: readiness.check("following"),
            unlocked: (!only_relays).then(|| readiness.check("unlocked")),
            accepting,
            draining: AtomicBool::new(false),
        }
    }

    /// Reports that the edge is shutting down, so that load balancers choose another.
    pub(crate) fn begin_draining(&self) {
        self.draining.store(true, Ordering::Relaxed);
        self.accepting.not_ready("shutting down");
    }

    fn update(&self, status: &EdgeStatus) {
        let set = |check: &Check, is_ready: bool, reason: &str| {
            if is_ready { check.ready() } else { check.not_ready(reason) }
        };
        let progress = status.progress.as_ref().map(|progress| format!(": {progress}")).unwrap_or_default();
        set(&self.synced, status.position.is_some(), &format!("initial sync is not complete{progress}"));

        if status.serving && status.clock_behind > CLOCK_BEHIND_MAX {
            let behind = roughly(status.clock_behind);
            self.fresh.ready_with_limits(format!(
                "this node's clock is at least {behind} behind, so the replica's age is unknown: set the clock \
                 with `chronyc makestep`"
            ));
        } else if let Some(age) = status.age_ms.filter(|age| *age > RECENT_MS)
            && status.serving
        {
            self.fresh.ready_with_limits(format!(
                "the replica is {} old: run `cinnabar doctor`",
                roughly(Duration::from_millis(age))
            ));
        } else {
            set(&self.fresh, status.serving, "the replica is stale, or this node is revoked");
        }

        match status.recent_rejections {
            _ if self.draining.load(Ordering::Relaxed) => {}
            _ if status.socket_lost => {
                self.accepting.not_ready("a UNIX socket file is missing and cannot be recreated: see the log")
            }
            Some(why) => self.accepting.ready_with_limits(why),
            None => self.accepting.ready(),
        }

        if let Some(unlocked) = &self.unlocked {
            set(unlocked, status.unlocked, "a required key epoch is missing");
        }

        // An edge that cannot replicate or store changes still serves its replica, so it stays ready while the replica
        // is fresh.
        match (status.can_store, status.connected) {
            _ if status.is_unreadable => self.following.not_ready(UNREADABLE),
            (false, _) => {
                self.following.ready_with_limits("new changes cannot be stored on this edge's disk: see the log")
            }
            (true, _) if status.disk_stalled => self.following.ready_with_limits(DISK_STALLED),
            (true, false) => self.following.ready_with_limits("not connected to the control plane: see the log"),
            (true, true) if status.has_failed_fold => self.following.ready_with_limits(TABLE_UNWRITTEN),
            (true, true) => self.following.ready(),
        }
    }
}

/// Updates readiness and gauges until `cancel` is cancelled. It logs each problem that persists for two polls, so a
/// healthy startup logs none, and logs again when all are resolved.
pub(crate) async fn watch(source: Arc<StatusSource>, checks: Arc<Checks>, cancel: CancellationToken) {
    let clock = Arc::clone(source.lookup.serving().clock());
    let mut positions = source.lookup.serving().watch_position();
    let mut logged = Vec::new();
    let mut previous = Vec::new();

    loop {
        let status = source.read_status();
        checks.update(&status);
        set_gauges(&source.name, &status);
        if let Some(relay) = &source.relay {
            metrics::gauge!("cinnabar_relay_subscribers", "node" => source.name.to_string())
                .set(relay.subscribers() as f64);
        }

        let lasting: Vec<String> =
            status.problems.iter().filter(|problem| previous.contains(*problem)).cloned().collect();
        for problem in lasting.iter().filter(|problem| !logged.contains(*problem)) {
            tracing::warn!(node = %source.name, problem, "problem");
        }
        if status.problems.is_empty() && !logged.is_empty() {
            tracing::info!(node = %source.name, "all problems resolved");
        }
        logged = lasting;
        previous = status.problems;

        tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            () = sleep_aligned(&*clock, WATCH_INTERVAL) => {}
            // Poll as soon as the edge has a replica, so that it becomes ready without delay. A problem is logged after
            // two polls in a row, and this early poll must not count as the second.
            Ok(()) = positions.changed(), if status.position.is_none() => {
                previous.retain(|problem| logged.contains(problem));
            }
        }
    }
}

/// Waits up to [`STARTUP_TIMEOUT`] until the edge has a usable replica and its keys. Returns early if it is revoked.
pub(crate) async fn wait_until_serving(source: &StatusSource) {
    let serving = source.lookup.serving();
    let clock = source.lookup.serving().clock();
    let deadline = clock.monotonic().saturating_add(STARTUP_TIMEOUT);

    loop {
        let status = source.read_status();
        if status.serving && status.unlocked || serving.is_revoked() || clock.monotonic() >= deadline {
            return;
        }
        clock.sleep(STARTUP_POLL_INTERVAL).await;
    }
}

fn set_gauges(node: &NodeName, status: &EdgeStatus) {
    let gauge = |name: &'static str, value: f64| metrics::gauge!(name, "node" => node.to_string()).set(value);
    let flag = |name, value| gauge(name, f64::from(u8::from(value)));

    flag("cinnabar_edge_serving", status.serving);
    flag("cinnabar_edge_connected", status.connected);
    flag("cinnabar_edge_keeping", status.can_store && !status.disk_stalled);
    flag("cinnabar_edge_unlocked", status.unlocked);
    gauge("cinnabar_edge_problems", status.problems.len() as f64);
    gauge("cinnabar_edge_revision", status.position.map_or(0.0, |position| position.revision.get() as f64));
    gauge("cinnabar_edge_age_seconds", status.age_ms.map_or(f64::INFINITY, |age| age as f64 / 1000.0));
}

pub(crate) struct StatusService {
    pub(crate) source: Arc<StatusSource>,
    pub(crate) authenticator: Authenticator,
}

impl StatusService {
    /// Checks that the caller may read the status. Known consumers, nodes of the cluster, root and the user who runs
    /// this edge may do so.
    fn check_caller<T>(&self, request: &Request<T>) -> Result<(), LookupError> {
        let peer = request.extensions().get::<Peer>();
        let node = peer.and_then(Peer::identity).is_some_and(|identity| identity.node().is_some());
        let owner = peer.and_then(Peer::uid).is_some_and(|uid| uid == 0 || uid == self.source.owner);
        if node || owner {
            return Ok(());
        }

        let caller = Credential::from_request(request).verify_caller(&self.authenticator, None)?;
        self.source.lookup.whoami(&caller).map(|_| ())
    }
}

#[tonic::async_trait]
impl v1::status_server::Status for StatusService {
    async fn show(&self, request: Request<v1::ShowStatusRequest>) -> Result<Response<v1::NodeStatus>, Status> {
        self.check_caller(&request).map_err(|error| error.public())?;

        let status = self.source.read_status();
        let served = self.source.lookup.serving().served_state();
        let settings = served.as_ref().and_then(|served| served.state.settings().ok().flatten());

        Ok(Response::new(v1::NodeStatus {
            cluster_id: self.source.cluster.to_string(),
            node_id: self.source.node.get(),
            node_name: self.source.name.to_string(),
            role: if self.source.only_relays { v1::NodeRole::Relay } else { v1::NodeRole::Edge }.into(),
            position: status.position.map(Into::into),
            chain_hash: served.map(|served| served.state.chain_hash().to_string()).unwrap_or_default(),
            unlocked: status.unlocked && !self.source.only_relays,
            feature_level: settings.map_or(FEATURE_LEVEL_MAX, |settings| settings.feature_level).get(),
            age_ms: status.age_ms,
            connected: status.connected,
            software: env!("CARGO_PKG_VERSION").to_owned(),
            problems: status.problems,
            ..v1::NodeStatus::default()
        }))
    }

    async fn who_am_i(&self, request: Request<v1::WhoAmIRequest>) -> Result<Response<v1::WhoAmIReply>, Status> {
        let who = Credential::from_request(&request)
            .verify_caller(&self.authenticator, None)
            .and_then(|caller| self.source.lookup.whoami(&caller));
        let (consumer, expires) = who.map_err(|error| error.public())?;

        Ok(Response::new(v1::WhoAmIReply {
            name: consumer.to_string(),
            kind: v1::PrincipalKind::Consumer.into(),
            account_ids: vec![consumer.account.to_string()],
            expires_ms: expires.map_or(0, types::UnixMillis::get),
            ..v1::WhoAmIReply::default()
        }))
    }
}
