//! Reconciles the processes with the plan. After each new plan and each process event, the supervisor has every
//! [`Account`] decide what should run, starts and retires processes, and publishes the result to the front, `/readyz`
//! and the edge.
//!
//! A new process always starts alongside the one that it replaces, and receives requests only once it is listening. The
//! old one is then *retired*: it receives no new requests, and stops after its last one.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use runtime::{config::WorkersConfig, health::Check};
use tokio::sync::{mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use types::Backoff;

use crate::{
    account::{Account, FailureKind, StartFailure, Step, WorkerStatus},
    front::{DRAIN_TIMEOUT, Table, Target, Versions},
    health::Health,
    instance::{Event, Instance, Launcher},
    plan::{Plan, Report, VersionReport},
    program::{Program, Service},
    routing::{Routing, WorkerKey},
    start::Starter,
};

/// The backoff after a failed start. Every failure is retried, because the cause may be external, such as low memory or
/// a missing `workerd`.
const FAILURE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
/// The backoff between consecutive crashes, and while the edge cannot serve a module or secret.
const TRANSIENT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));
/// After this many consecutive attempts, a transient failure is reported to users.
const TRANSIENT_ATTEMPTS_MAX: u32 = 5;
/// A process that crashes after running for this long is restarted without backoff.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// How long in-flight requests may take if their process holds a withdrawn secret.
const WITHDRAWN_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const EVENTS_MAX: usize = 256;

/// Where the supervisor publishes its results.
pub(crate) struct Outputs {
    pub(crate) table: watch::Sender<Option<Table>>,
    pub(crate) report: watch::Sender<Option<Report>>,
    pub(crate) check: Check,
}

struct Supervisor {
    launcher: Launcher,
    outputs: Outputs,
    routing: Arc<Routing>,
    accounts: BTreeMap<String, Account>,
    /// The processes of each needed version, by account and version.
    runs: BTreeMap<(String, Service), Run>,
    /// Retired processes, with their accounts.
    retired: Vec<(String, Instance)>,
    has_plan: bool,
    /// Whether every version in the first plan has started or failed. From then on, a starting version does not make
    /// the machine unready.
    is_warm: bool,
}

/// The processes and the retry state of one version.
#[derive(Default)]
struct Run {
    live: Option<Live>,
    starting: Option<Instance>,
    retry: Option<Retry>,
    failures: u32,
    crashes: u32,
}

/// The last program that failed or crashed, and the pause before it is started again.
struct Retry {
    program: Arc<Program>,
    pause: Duration,
}

/// A listening process.
struct Live {
    instance: Instance,
    target: Target,
    since: Duration,
    is_busy: bool,
}

/// Runs the workers in `plans` until `stop` is cancelled. While there is no plan, nothing runs.
pub(crate) async fn supervise(
    starter: Starter,
    mut plans: watch::Receiver<Option<Plan>>,
    mut reloads: watch::Receiver<WorkersConfig>,
    outputs: Outputs,
    stop: CancellationToken,
) {
    let (sender, mut events) = mpsc::channel(EVENTS_MAX);
    let routing = Arc::new(Routing::new(&starter.config));
    let tasks = TaskTracker::new();
    let launcher = Launcher { starter: Arc::new(starter), events: sender, tasks: tasks.clone(), launched: 0 };
    let accounts = BTreeMap::new();
    let runs = BTreeMap::new();
    let mut supervisor =
        Supervisor { launcher, outputs, routing, accounts, runs, retired: Vec::new(), has_plan: false, is_warm: false };

    let mut batch = Vec::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Ok(()) = plans.changed() => supervisor.set_plan(plans.borrow_and_update().clone()),
            Ok(()) = reloads.changed() => {
                let plan = plans.borrow().clone();
                supervisor.replace_routes(&reloads.borrow_and_update(), plan.as_ref());
            }
            _ = events.recv_many(&mut batch, EVENTS_MAX) => {
                for (id, event) in batch.drain(..) {
                    supervisor.handle(id, event);
                }
            }
        }

        supervisor.reconcile();
        supervisor.publish();
    }

    // Dropping the supervisor kills all processes.
    drop((supervisor, events));
    tasks.close();
    tasks.wait().await;
}

impl Supervisor {
    fn replace_routes(&mut self, config: &WorkersConfig, plan: Option<&Plan>) {
        self.routing = Arc::new(self.routing.with_config(config, plan.unwrap_or(&Plan::default())));
    }

    fn set_plan(&mut self, plan: Option<Plan>) {
        self.has_plan = plan.is_some();
        let Some(plan) = plan else {
            // Dropping the instances kills their processes. Keep the routing state, which records the account that owns
            // each host.
            self.accounts.clear();
            self.runs.clear();
            self.retired.clear();
            self.is_warm = false;
            return;
        };

        self.routing = Arc::new(self.routing.with_plan(&plan));
        self.accounts.retain(|id, _| plan.accounts.iter().any(|account| account.id == *id));
        for account in plan.accounts {
            self.accounts.entry(account.id).or_default().set_plan(account.workers);
        }
    }

    fn handle(&mut self, id: u64, event: Event) {
        let now = self.now();
        let is_starting = |run: &Run| run.starting.as_ref().is_some_and(|instance| instance.id == id);
        let is_live = |run: &Run| run.live.as_ref().is_some_and(|live| live.instance.id == id);
        let found = self.runs.iter_mut().find(|(_, run)| is_starting(run) || is_live(run));
        let Some(((account_id, service), run)) = found else {
            self.retired.retain(|(_, instance)| instance.id != id || !matches!(event, Event::Exited));
            return;
        };
        let Some(account) = self.accounts.get_mut(account_id) else { return };

        match event {
            Event::Listening(target) => {
                let Some(instance) = run.starting.take() else { return };
                tracing::info!(worker = service.worker, version = service.version, "version started");
                account.note_started(instance.program.clone());

                let previous = run.live.replace(Live { instance, target, since: now, is_busy: false });
                self.retired.extend(previous.map(|live| (account_id.clone(), live.instance)));
                run.retry = None;
                run.failures = 0;
            }
            Event::Failed(failure) => {
                let failure = run.count_failure(failure);
                let reason = failure.reason.clone();
                if account.note_failed(service, failure) {
                    let worker = &service.worker;
                    let version = &service.version;
                    tracing::error!(
                        worker,
                        version,
                        reason,
                        "this version failed to start; any previous version keeps running"
                    );
                }
            }
            Event::Busy(is_busy) => {
                if let Some(live) = &mut run.live {
                    live.is_busy = is_busy;
                }
            }
            Event::Exited => {
                run.count_crash(now);
                account.note_exited(service);
            }
        }
    }

    fn reconcile(&mut self) {
        let mut previous = std::mem::take(&mut self.runs);
        for (id, account) in &mut self.accounts {
            for (service, step) in account.decide() {
                let is_listening = account.is_listening(&service);
                let key = (id.clone(), service);
                let mut run = previous.remove(&key).unwrap_or_default();
                if !is_listening && let Some(live) = run.live.take() {
                    self.retired.push((id.clone(), live.instance));
                }
                run.take_step(step, &mut self.launcher);
                self.runs.insert(key, run);
            }
        }

        // Retire the versions that are no longer needed.
        self.retired.extend(previous.into_iter().filter_map(|((account, _), run)| Some((account, run.live?.instance))));
        for (account, instance) in &self.retired {
            instance.kill_at(self.now() + self.drain_time(account, &instance.program));
        }
    }

    /// How long the in-flight requests of a retired process may still take.
    fn drain_time(&self, id: &str, program: &Program) -> Duration {
        match self.accounts.get(id) {
            Some(account) if program.has_member(|service, plan| account.is_withdrawn(service, plan)) => {
                WITHDRAWN_DRAIN_TIMEOUT
            }
            // The process was retired only because a worker that it calls was updated. Its own version is still in use.
            _ if self.runs.contains_key(&(id.to_owned(), program.main.clone())) => {
                self.launcher.starter.config.limits.drain_max
            }
            _ => DRAIN_TIMEOUT,
        }
    }

    fn publish(&mut self) {
        let mut health = Health { contested: self.routing.contested_hosts(), ..Health::default() };
        let mut workers = HashMap::new();
        let mut report = Report::default();

        for (id, account) in &self.accounts {
            for status in account.statuses() {
                let find_live =
                    |version: &str| self.runs.get(&(id.clone(), Service::new(status.name, version)))?.live.as_ref();
                let versions = list_versions(&status, |version| find_live(version).map(|live| &live.target));
                let processes: Vec<&Live> = status
                    .shares
                    .iter()
                    .map(|share| &*share.version)
                    .chain(status.lead)
                    .filter_map(find_live)
                    .collect();
                health.add(&status, processes.iter().map(|live| live.is_busy));
                workers.insert(WorkerKey { account: id.clone(), name: status.name.to_owned() }, versions);
            }

            let states = account.states().into_iter();
            report.versions.extend(states.map(|(Service { worker, version }, state)| VersionReport {
                account: id.clone(),
                worker,
                version,
                state,
            }));
        }

        let is_pending = |((id, service), run): (&(String, Service), &Run)| {
            (run.live.is_none() || run.starting.is_some())
                && self.accounts.get(id).is_some_and(|account| !account.has_failed(service))
        };
        self.is_warm = self.has_plan && (self.is_warm || !self.runs.iter().any(is_pending));
        match (self.has_plan, self.is_warm) {
            (false, _) => self.outputs.check.not_ready("stopped because the edge denied the request for deployments"),
            (true, false) => self.outputs.check.not_ready("starting"),
            (true, true) => health.update(&self.outputs.check),
        }

        self.outputs.table.send_replace(self.has_plan.then(|| Table { routing: self.routing.clone(), workers }));

        // Report nothing until startup is complete. An earlier report would omit the fallback versions, and the control
        // plane would revoke their access to secrets.
        let report = self.is_warm.then_some(report);
        self.outputs.report.send_if_modified(|sent| std::mem::replace(sent, report) != *sent);
    }

    fn now(&self) -> Duration {
        self.launcher.starter.clock.monotonic()
    }
}

/// Lists the processes that serve a worker, for the front's routing table.
fn list_versions<'a>(status: &WorkerStatus<'_>, find_target: impl Fn(&str) -> Option<&'a Target>) -> Versions {
    let lead = status.lead.and_then(&find_target);
    let shares = status.shares.iter().map(|share| (share.basis_points, find_target(&share.version).or(lead).cloned()));
    let deployed = status.shares.iter().filter_map(|share| find_target(&share.version).cloned());
    Versions { shares: shares.collect(), deployed: deployed.collect(), is_starting: status.is_starting }
}

impl Run {
    fn take_step(&mut self, step: Step, launcher: &mut Launcher) {
        match step {
            Step::Keep => self.starting = None,
            Step::Wait => {}
            Step::Start(program) if self.starting.as_ref().is_some_and(|instance| instance.program == program) => {}
            Step::Start(program) => {
                let pause = self.retry.take().filter(|retry| retry.program == program).map(|retry| retry.pause);
                if pause.is_none() {
                    self.failures = 0;
                }
                self.starting = Some(launcher.launch(program, pause.unwrap_or_default()));
            }
        }
    }

    /// Schedules the next attempt, and returns the failure as users should see it.
    fn count_failure(&mut self, mut failure: StartFailure) -> StartFailure {
        let backoff = if failure.kind == FailureKind::Transient { TRANSIENT_BACKOFF } else { FAILURE_BACKOFF };
        self.retry = self
            .starting
            .take()
            .map(|instance| Retry { program: instance.program, pause: backoff.pause_after(self.failures) });
        self.failures = self.failures.saturating_add(1);

        if failure.kind == FailureKind::Transient && self.failures >= TRANSIENT_ATTEMPTS_MAX {
            failure.kind = FailureKind::Other;
        }
        failure
    }

    /// Schedules a restart with backoff, so that a crash loop does not overload the machine.
    fn count_crash(&mut self, now: Duration) {
        let Some(live) = self.live.take() else { return };
        self.crashes = if now.saturating_sub(live.since) > STABLE_AFTER { 0 } else { self.crashes.saturating_add(1) };
        let pause = self.crashes.checked_sub(1).map(|earlier| TRANSIENT_BACKOFF.pause_after(earlier));
        self.retry = Some(Retry { program: live.instance.program, pause: pause.unwrap_or_default() });
    }
}
