//! Starts the runner's tasks, follows the edge's plan, and reports the running versions to the edge.

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use runtime::{
    config::WorkersConfig,
    follow::{Follower, Notice},
    health::{self, Check, Readiness},
    listen::bind_tcp,
    telemetry::Metrics,
};
use seams::{Clock, timeout};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    edge_socket::{EdgeSocket, SocketError},
    front::Front,
    plan::{Plan, Report},
    start::Starter,
    supervisor::{Outputs, supervise},
};

/// How long a request for the plan waits for a change before the edge responds anyway.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The address is in use, or does not belong to this machine.
    #[error(transparent)]
    Listen(#[from] runtime::listen::BindError),
    #[error("cannot create a socket directory in {}", dir.display())]
    Dir { dir: PathBuf, source: io::Error },
}

/// A handle to the front and to the processes behind it.
pub struct Running {
    /// The address that serves Worker requests.
    pub http: SocketAddr,
    /// The address that serves health checks and metrics.
    pub health: SocketAddr,
    reloads: watch::Sender<WorkersConfig>,
    tasks: TaskTracker,
    cancel: CancellationToken,
    _dir: TempDir,
}

/// Starts running the workers in the edge's plan.
pub fn run(
    config: WorkersConfig,
    clock: Arc<dyn Clock>,
    metrics: Metrics,
) -> BoxFuture<'static, Result<Running, RunError>> {
    Box::pin(async move {
        // Prefer the in-memory directory that systemd provides for the unit.
        let parent = runtime::variable("RUNTIME_DIRECTORY").map_or_else(std::env::temp_dir, PathBuf::from);
        let dir = tempfile::Builder::new().prefix("cinnabar-workers-").tempdir_in(&parent);
        let dir = dir.map_err(|source| RunError::Dir { dir: parent, source })?;

        let (http, http_address) = bind_tcp("listen.http", config.listen.http).await?;
        let (health, health_address) = bind_tcp("listen.health", config.listen.health).await?;

        let tasks = TaskTracker::new();
        let cancel = CancellationToken::new();
        let readiness = Readiness::new();
        tasks.spawn(health::serve(health, readiness.clone(), metrics, cancel.clone()));

        // The supervisor receives plans from the edge, and sends tables to the front and reports to the edge.
        let edge = EdgeSocket::new(&config.edge.socket, clock.clone());
        let (plan, plans) = watch::channel(None);
        let (table, tables) = watch::channel(None);
        let (report, reports) = watch::channel(None);

        // The processes must keep running until the front has finished its last request.
        let drained = CancellationToken::new();
        let serving = Arc::new(Front::new(tables, config.limits.clone(), clock.clone())).serve(http, cancel.clone());
        let guard = drained.clone().drop_guard();
        tasks.spawn(serving.map(|()| drop(guard)));

        let following = follow_plans(edge.clone(), clock.clone(), plan, readiness.check("edge"));
        tasks.spawn(drained.clone().run_until_cancelled_owned(following));
        tasks.spawn(drained.clone().run_until_cancelled_owned(send_reports(edge.clone(), clock.clone(), reports)));

        let reloads = watch::Sender::new(config.clone());
        let starter = Starter::new(Arc::new(config), edge, clock, dir.path().to_owned());
        let outputs = Outputs { table, report, check: readiness.check("workers") };
        tasks.spawn(supervise(starter, plans, reloads.subscribe(), outputs, drained));

        Ok(Running { http: http_address, health: health_address, reloads, tasks, cancel, _dir: dir })
    })
}

impl Running {
    /// Applies the `[[route]]` and `[[account]]` tables of a validated configuration to all subsequent requests.
    pub fn replace_routes(&self, config: &WorkersConfig) {
        self.reloads.send_replace(config.clone());
    }

    /// Stops accepting requests, drains those in flight, and stops all processes.
    pub async fn shutdown(self) {
        self.cancel.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Publishes each new plan. While the edge is unreachable, the last plan stays in effect. If the edge is revoked or too
/// stale, the plan is cleared.
async fn follow_plans(edge: EdgeSocket, clock: Arc<dyn Clock>, plans: watch::Sender<Option<Plan>>, check: Check) {
    let mut follower = Follower::new(clock, Duration::ZERO);
    let mut known = None;
    loop {
        // A read that sends an ETag blocks until the plan changes. Clear the ETag here, so that the retry after a
        // failed read returns immediately.
        let read = read_plan(&edge, known.take());
        let Some((tag, plan)) = follower.try_next(read, |notice| handle_notice(&notice, &plans, &check)).await else {
            continue;
        };

        known = tag;
        check.ready();
        if plan.is_some() {
            plans.send_replace(plan);
        }
    }
}

/// Returns the plan's ETag, and the plan if its ETag differs from `known`.
async fn read_plan(edge: &EdgeSocket, known: Option<String>) -> Result<(Option<String>, Option<Plan>), SocketError> {
    match edge
        .get_if_changed(
            &format!("/v1/workers?wait={}s", LONG_POLL_TIMEOUT.as_secs()),
            known.as_deref(),
            LONG_POLL_TIMEOUT,
        )
        .await?
    {
        Some(response) => Ok((response.etag, Some(serde_json::from_slice(&response.body)?))),
        None => Ok((known, None)),
    }
}

/// Handles the loss or recovery of plan updates.
fn handle_notice(notice: &Notice<'_, SocketError>, plans: &watch::Sender<Option<Plan>>, check: &Check) {
    let Notice::Lost(lost) = notice else { return tracing::info!("deployment updates from the edge resumed") };

    let error = *lost as &dyn std::error::Error;
    if lost.is_edge_barred() {
        tracing::error!(error, "stopping all Workers: they hold secrets that this edge may no longer serve");
        plans.send_replace(None);
    } else {
        tracing::warn!(error, "cannot fetch deployments from the edge; keeping the current Workers and retrying");
    }

    if plans.borrow().is_some() {
        check.ready_with_limits(format!("{}: Workers keep running, but may be unable to read secrets", lost.summary()));
    } else {
        check.not_ready(lost.summary());
    }
}

/// Sends the report after each change, and every [`Report::INTERVAL`].
async fn send_reports(edge: EdgeSocket, clock: Arc<dyn Clock>, mut reports: watch::Receiver<Option<Report>>) {
    let mut is_rejected = false;
    while !matches!(timeout(&*clock, Report::INTERVAL, reports.changed()).await, Some(Err(_))) {
        let Some(Ok(json)) = reports.borrow_and_update().as_ref().map(serde_json::to_vec) else { continue };
        match edge.post_json("/v1/workers/report", json).await {
            Ok(()) if std::mem::take(&mut is_rejected) => tracing::info!("status reporting to the edge resumed"),
            Ok(()) => {}
            // `follow_plans` already logs an unreachable, revoked or stale edge.
            Err(SocketError::Unreachable { .. }) => {}
            Err(error) if error.is_edge_barred() || std::mem::replace(&mut is_rejected, true) => {}
            Err(error) => tracing::warn!(%error, "cannot report running versions to the edge; retrying"),
        }
    }
}
