//! Runs the workers of one account.
//!
//! There is one process for all of them. A plan with other versions needs another process: the new one
//! starts beside the old one, takes over when it listens, and the old one ends with its last request.
//! A plan that only shares requests out in another way takes effect at once, also during a start.

use std::{collections::HashMap, path::PathBuf, sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use runtime::config::WorkersConfig;
use seams::Clock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use types::Backoff;

use crate::{
    edge_socket::EdgeSocket,
    front::{AccountTable, Front, Target, WorkerTable},
    health::{AccountHealth, HealthSummary},
    plan::{AccountPlan, WorkerPlan},
    process::Process,
    start::{self, Fault, Faults, History, Programs, Started},
    workerd_config::service_name,
};

/// Waits between two attempts to start a process, and after a crash.
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Requests that chose a version just before another process took over have connected by then.
const HAND_OVER: Duration = Duration::from_secs(1);
/// Versions that were left out and may run later are tried again after these waits.
const LEFT_OUT_FIRST: Duration = Duration::from_secs(10);
const LEFT_OUT_MAX: Duration = Duration::from_secs(300);

#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) config: Arc<WorkersConfig>,
    pub(crate) edge: EdgeSocket,
    pub(crate) front: Arc<Front>,
    pub(crate) summary: Arc<HealthSummary>,
    pub(crate) clock: Arc<dyn Clock>,
    /// The folder of all sockets.
    pub(crate) folder: PathBuf,
}

/// A start that is under way.
struct Starting {
    programs: Programs,
    ended: BoxFuture<'static, (Started, Faults)>,
}

/// Follows the plans of an account until `cancel` is cancelled.
pub(crate) async fn run(shared: Shared, mut plans: watch::Receiver<AccountPlan>, cancel: CancellationToken) {
    let (mut live, mut faults): (Option<Started>, _) = (None, Faults::new());
    let mut starting: Option<Starting> = None;
    let mut after_crash = Duration::ZERO;
    loop {
        let plan = plans.borrow_and_update().clone();
        shared.front.set_table(&plan.id, build_table(&plan, live.as_ref(), &faults));
        shared.summary.set(&plan.id, assess_health(&plan, live.as_ref(), &faults));
        let programs = Programs::from_plan(&plan);
        if starting.as_ref().is_none_or(|starting| starting.programs != programs) {
            let running = live.as_ref().map(|live| live.targets.keys().cloned().collect()).unwrap_or_default();
            let history = History { running, faults: faults.clone() };
            let ended = match &live {
                Some(live) if live.programs == programs => retry_left_out(shared.clone(), plan, history).boxed(),
                Some(_) => start(shared.clone(), plan, history, Duration::ZERO).boxed(),
                None => start(shared.clone(), plan, history, after_crash).boxed(),
            };
            starting = Some(Starting { programs, ended });
        }
        tokio::select! {
            biased;
            () = cancel.cancelled() => break,
            changed = plans.changed() => if changed.is_err() { break },
            how = wait_for_crash(live.as_mut()) => {
                metrics::counter!("cinnabar_workers_crashes_total").increment(1);
                tracing::error!(account = plans.borrow().id, how, "workerd exited unexpectedly; restarting it");
                // Back off, so that a crash loop does not use up the machine.
                let ran_for = live.take().map(|live| shared.clock.monotonic().saturating_sub(live.since)).unwrap_or_default();
                after_crash = if ran_for > RETRY_MAX { Duration::ZERO } else { (after_crash * 2).clamp(RETRY_FIRST, RETRY_MAX) };
                starting = None;
            }
            (started, left_out) = wait_for_start(starting.as_mut()) => {
                (starting, faults) = (None, left_out);
                if let Some(process) = live.replace(started).and_then(|before| before.process) {
                    tokio::spawn(retire(process, shared.clock.clone()));
                }
            }
        }
    }
    if let Some(process) = live.and_then(|live| live.process) {
        process.stop(&*shared.clock).await;
    }
}

/// Stops a process that was replaced.
async fn retire(process: Process, clock: Arc<dyn Clock>) {
    clock.sleep(HAND_OVER).await;
    process.stop(&*clock).await;
}

/// Completes when the process has ended by itself.
async fn wait_for_crash(live: Option<&mut Started>) -> String {
    match live.and_then(|live| live.process.as_mut()) {
        Some(process) => process.wait_for_exit().await,
        None => std::future::pending().await,
    }
}

async fn wait_for_start(starting: Option<&mut Starting>) -> (Started, Faults) {
    match starting {
        Some(starting) => (&mut starting.ended).await,
        None => std::future::pending().await,
    }
}

/// Starts a process after a pause, and tries again until there is one.
async fn start(shared: Shared, plan: AccountPlan, history: History, mut pause: Duration) -> (Started, Faults) {
    loop {
        shared.clock.sleep(pause).await;
        let error = match start::start(&shared, &plan, &history).await {
            Ok(started) => return started,
            Err(error) => error,
        };
        tracing::error!(
            account = plan.id,
            error = &error as &dyn std::error::Error,
            "cannot start the workers; the previous ones keep running"
        );
        let reason = "workers cannot be started, and the log says why".to_owned();
        let health = if history.running.is_empty() { AccountHealth::Down(reason) } else { AccountHealth::Degraded(reason) };
        shared.summary.set(&plan.id, health);
        pause = (pause * 2).clamp(RETRY_FIRST, RETRY_MAX);
    }
}

/// Waits until a version that was left out can run, and then starts a new process with it.
async fn retry_left_out(shared: Shared, plan: AccountPlan, mut history: History) -> (Started, Faults) {
    let left_out: Vec<String> =
        history.faults.iter().filter(|(_, fault)| **fault == Fault::Temporary).map(|(service, _)| service.clone()).collect();
    if left_out.is_empty() {
        return std::future::pending().await;
    }
    let mut backoff = Backoff::new(LEFT_OUT_FIRST, LEFT_OUT_MAX);
    loop {
        shared.clock.sleep(backoff.next_pause()).await;
        for service in &left_out {
            if start::would_run(&shared, &plan, service).await {
                history.faults.remove(service);
                return start(shared, plan, history, Duration::ZERO).await;
            }
        }
    }
}

fn has_fault(worker: &WorkerPlan, faults: &Faults) -> bool {
    worker.versions.iter().any(|version| faults.contains_key(&service_name(worker, version)))
}

fn assess_health(plan: &AccountPlan, live: Option<&Started>, faults: &Faults) -> AccountHealth {
    let names: Vec<&str> = plan.workers.iter().filter(|worker| has_fault(worker, faults)).map(|worker| worker.name.as_str()).collect();
    match live {
        None => AccountHealth::Down("starting".to_owned()),
        Some(_) if names.is_empty() => AccountHealth::Running,
        Some(_) => AccountHealth::Degraded(format!("these workers have a version that does not start: {}", names.join(", "))),
    }
}

/// Tells the front which versions answer the requests for each worker.
fn build_table(plan: &AccountPlan, live: Option<&Started>, faults: &Faults) -> AccountTable {
    let none = HashMap::new();
    let targets = live.map_or(&none, |live| &live.targets);
    plan.workers.iter().map(|worker| worker_table(worker, targets, faults)).collect()
}

fn worker_table(worker: &WorkerPlan, targets: &HashMap<String, Target>, faults: &Faults) -> WorkerTable {
    let running: HashMap<&str, Target> = worker
        .versions
        .iter()
        .filter_map(|version| Some((version.id.as_str(), targets.get(&service_name(worker, version))?.clone())))
        .collect();
    // An earlier version takes the share of one that does not start.
    let fallback = worker.versions.iter().rev().find_map(|version| running.get(version.id.as_str()));
    let shares = worker.shares.iter().filter_map(|share| {
        let target = running.get(share.version.as_str()).or(fallback)?;
        Some((share.basis_points, target.clone()))
    });
    let routes = worker.routes.iter().filter_map(|route| {
        let parsed = route.parse();
        parsed.inspect_err(|error| tracing::warn!(worker = worker.name, %error, "skipped an invalid route")).ok()
    });
    WorkerTable {
        name: worker.name.clone(),
        routes: routes.collect(),
        shares: shares.collect(),
        has_fault: has_fault(worker, faults),
        versions: running.into_iter().map(|(version, target)| (version.to_owned(), target)).collect(),
    }
}
