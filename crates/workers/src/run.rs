//! Follows the edge's plan, and runs what it names.

use std::{collections::HashMap, io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use runtime::{
    config::WorkersConfig,
    health::{self, Check, Readiness},
    telemetry::Metrics,
};
use seams::Clock;
use tempfile::TempDir;
use tokio::{net::TcpListener, sync::watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use types::ParseRouteError;

use crate::{
    account::{self, Shared},
    edge_socket::EdgeSocket,
    front::{self, Front},
    health::{AccountHealth, HealthSummary},
    plan::{AccountPlan, Plan},
};

/// The edge answers at the latest after this time, also without a change.
const WAIT: Duration = Duration::from_secs(20);
/// The pause between two attempts while the edge is away.
const RETRY: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The address is in use, or does not belong to this machine.
    #[error("cannot listen on {address} ({key})")]
    Listen {
        /// The key in the configuration.
        key: &'static str,
        address: SocketAddr,
        source: io::Error,
    },
    /// There is no place for the sockets of `workerd`.
    #[error("cannot make a folder for sockets in {}", folder.display())]
    Folder { folder: PathBuf, source: io::Error },
    #[error("route.pattern: {0}")]
    Route(#[from] ParseRouteError),
}

/// A handle to the front and to the processes behind it.
pub struct Running {
    /// Requests are answered at this address.
    pub http: SocketAddr,
    /// Health and metrics are read at this address.
    pub health: SocketAddr,
    tasks: TaskTracker,
    cancel: CancellationToken,
    _folder: TempDir,
}

/// Begins to run the workers that the edge names.
pub async fn run(config: WorkersConfig, clock: Arc<dyn Clock>, metrics: Metrics) -> Result<Running, RunError> {
    let routes = config.route.iter().map(|route| Ok((route.pattern.parse()?, route.worker.clone())));
    let front = Arc::new(Front::new(routes.collect::<Result<_, ParseRouteError>>()?));
    // systemd gives a unit a folder in memory.
    let place = runtime::variable("RUNTIME_DIRECTORY").map_or_else(std::env::temp_dir, PathBuf::from);
    let folder = tempfile::Builder::new().prefix("cinnabar-workers-").tempdir_in(&place);
    let folder = folder.map_err(|source| RunError::Folder { folder: place, source })?;
    let (http, http_address) = listen("listen.http", config.listen.http).await?;
    let (health, health_address) = listen("listen.health", config.listen.health).await?;
    let (tasks, cancel, readiness) = (TaskTracker::new(), CancellationToken::new(), Readiness::new());
    tasks.spawn(health::serve(health, readiness.clone(), metrics, cancel.clone()));
    tasks.spawn(front::serve(http, front.clone(), clock.clone(), cancel.clone()));
    let edge = EdgeSocket::new(&config.edge.socket, clock.clone());
    let (followed, summary) = (readiness.check("edge"), Arc::new(HealthSummary::new(readiness.check("workers"))));
    let shared = Shared { config: Arc::new(config), edge, front, summary, clock, folder: folder.path().to_owned() };
    tasks.spawn(follow(shared, followed, tasks.clone(), cancel.clone()));
    Ok(Running { http: http_address, health: health_address, tasks, cancel, _folder: folder })
}

impl Running {
    /// Takes no more requests, lets those that are under way end, and ends all processes.
    pub async fn shutdown(self) {
        self.cancel.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

async fn listen(key: &'static str, address: SocketAddr) -> Result<(TcpListener, SocketAddr), RunError> {
    let failed = |source| RunError::Listen { key, address, source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}

/// Hands each account its plan, whenever the edge has another one.
async fn follow(shared: Shared, edge: Check, tasks: TaskTracker, cancel: CancellationToken) {
    let mut accounts: HashMap<String, watch::Sender<AccountPlan>> = HashMap::new();
    let mut known: Option<String> = None;
    let path = format!("/v1/workers?wait={}s", WAIT.as_secs());
    while let Some(answer) = cancel.run_until_cancelled(shared.edge.get_if_changed(&path, known.as_deref(), WAIT)).await {
        match answer {
            Ok(answer) => {
                edge.ready();
                let Some(answer) = answer else { continue };
                match serde_json::from_slice(&answer.body) {
                    Ok(plan) => {
                        known = answer.etag;
                        hand_out(plan, &mut accounts, &shared, &tasks, &cancel);
                    }
                    Err(error) => {
                        tracing::error!(%error, "the edge's plan cannot be read: run the same version of the edge and this program");
                        cancel.run_until_cancelled(shared.clock.sleep(RETRY)).await;
                    }
                }
            }
            Err(error) => {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "cannot get the plan from the edge; workers keep running, will try again"
                );
                edge.ready_with_limits("the edge does not answer: workers keep running, but cannot read secrets");
                cancel.run_until_cancelled(shared.clock.sleep(RETRY)).await;
            }
        }
    }
}

fn hand_out(
    plan: Plan,
    accounts: &mut HashMap<String, watch::Sender<AccountPlan>>,
    shared: &Shared,
    tasks: &TaskTracker,
    cancel: &CancellationToken,
) {
    for (id, plans) in accounts.iter().filter(|(id, _)| plan.accounts.iter().all(|account| account.id != **id)) {
        plans.send_replace(AccountPlan { id: id.clone(), workers: Vec::new() });
    }
    for account in plan.accounts {
        match accounts.get(&account.id) {
            Some(plans) => drop(plans.send_replace(account)),
            None => {
                let id = account.id.clone();
                shared.summary.set(&id, AccountHealth::Down("starting".to_owned()));
                let (plans, receiver) = watch::channel(account);
                tasks.spawn(account::run(shared.clone(), receiver, cancel.clone()));
                accounts.insert(id, plans);
            }
        }
    }
    shared.summary.update_check();
}
