//! Keeps the processes in line with the plan. After each new plan and each event of a process, it asks every
//! [`Account`] what should run, starts and retires processes, and publishes the result to the front, to `/readyz` and
//! to the edge.
//!
//! A new process always starts beside the one that it replaces, and gets requests only when it listens. The old one is
//! then *retired*: it gets no new requests, and ends with its last one.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use runtime::health::Check;
use tokio::sync::{mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use types::Backoff;

use crate::{
    account::{Account, Fault, FaultKind, Standing, Step},
    front::{DRAIN, Table, Target, Versions},
    health::Health,
    instance::{Event, Instance, Launcher},
    plan::{Plan, Report, VersionReport},
    program::{Program, Service},
    routing::{Routing, WorkerKey},
    start::Starter,
};

/// Every start that failed is tried again, because the cause may lie outside of the version: memory, a missing
/// `workerd`, the edge.
const AFTER_FAILURE: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
/// The pauses while the edge cannot give a part, and between crashes that follow each other.
const AFTER_MISHAP: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));
/// After this many attempts in a row, users are told that the edge cannot give a part.
const PASSING_ATTEMPTS: u32 = 5;
/// A process that has run for this long is restarted at once.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Open requests get this long if their process holds a secret that was withdrawn.
const DRAIN_WITHDRAWN: Duration = Duration::from_secs(2);
const EVENTS_MAX: usize = 256;

/// The results go to these.
pub(crate) struct Outlets {
    pub(crate) table: watch::Sender<Option<Table>>,
    pub(crate) report: watch::Sender<Option<Report>>,
    pub(crate) check: Check,
}

struct Supervisor {
    launcher: Launcher,
    outlets: Outlets,
    routing: Arc<Routing>,
    accounts: BTreeMap<String, Account>,
    /// The processes of each needed version, by account and version.
    runs: BTreeMap<(String, Service), Run>,
    /// Retired processes, with their accounts.
    retired: Vec<(String, Instance)>,
    has_plan: bool,
    /// Each version of the first plan has started or failed. Later deploys do not make the machine unready.
    is_warm: bool,
}

#[derive(Default)]
struct Run {
    live: Option<Live>,
    starting: Option<Instance>,
    /// The last program that failed or crashed, and the pause before it is started again.
    retry: Option<(Arc<Program>, Duration)>,
    failures: u32,
    crashes: u32,
}

struct Live {
    instance: Instance,
    target: Target,
    since: Duration,
    is_busy: bool,
}

/// Runs what `plans` names until `stop` is cancelled. While there is no plan, nothing runs.
pub(crate) async fn supervise(
    starter: Starter,
    mut plans: watch::Receiver<Option<Plan>>,
    outlets: Outlets,
    stop: CancellationToken,
) {
    let (sender, mut events) = mpsc::channel(EVENTS_MAX);
    let routing = Arc::new(Routing::new(&starter.config));
    let tasks = TaskTracker::new();
    let launcher = Launcher { starter: Arc::new(starter), events: sender, tasks: tasks.clone(), launched: 0 };
    let accounts = BTreeMap::new();
    let runs = BTreeMap::new();
    let mut supervisor =
        Supervisor { launcher, outlets, routing, accounts, runs, retired: Vec::new(), has_plan: false, is_warm: false };
    let mut batch = Vec::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Ok(()) = plans.changed() => supervisor.set_plan(plans.borrow_and_update().clone()),
            _ = events.recv_many(&mut batch, EVENTS_MAX) => batch.drain(..).for_each(|(id, event)| supervisor.handle(id, event)),
        }
        supervisor.adjust_processes();
        supervisor.publish();
    }
    drop((supervisor, events));
    tasks.close();
    tasks.wait().await;
}

impl Supervisor {
    fn set_plan(&mut self, plan: Option<Plan>) {
        self.has_plan = plan.is_some();
        let Some(plan) = plan else {
            // This kills every process. The routing stays, so that each account keeps its hosts.
            (self.accounts, self.runs, self.retired, self.is_warm) = Default::default();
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
            self.retired.retain(|(_, instance)| instance.id != id || !matches!(event, Event::Ended));
            return;
        };
        let Some(account) = self.accounts.get_mut(account_id) else { return };
        match event {
            Event::Listens(target) => {
                let Some(instance) = run.starting.take() else { return };
                tracing::info!(worker = service.worker, version = service.version, "version started");
                account.note_started(instance.program.clone());
                let before = run.live.replace(Live { instance, target, since: now, is_busy: false });
                self.retired.extend(before.map(|live| (account_id.clone(), live.instance)));
                (run.retry, run.failures) = (None, 0);
            }
            Event::Failed(fault) => {
                let fault = run.count_failure(fault);
                let reason = fault.reason.clone();
                if account.note_failed(service, fault) {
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
            Event::Busy(is_busy) => run.live.iter_mut().for_each(|live| live.is_busy = is_busy),
            Event::Ended => {
                run.count_crash(now);
                account.note_exited(service);
            }
        }
    }

    fn adjust_processes(&mut self) {
        let mut before = std::mem::take(&mut self.runs);
        for (id, account) in &mut self.accounts {
            for (service, step) in account.decide() {
                let listens = account.listens(&service);
                let key = (id.clone(), service);
                let mut run = before.remove(&key).unwrap_or_default();
                self.retired.extend(run.live.take_if(|_| !listens).map(|live| (id.clone(), live.instance)));
                run.take_step(step, &mut self.launcher);
                self.runs.insert(key, run);
            }
        }
        self.retired.extend(before.into_iter().filter_map(|((account, _), run)| Some((account, run.live?.instance))));
        for (account, instance) in &self.retired {
            instance.end_by(self.now() + self.drain_time(account, &instance.program));
        }
    }

    /// The time that the open requests of a retired process still get.
    fn drain_time(&self, id: &str, program: &Program) -> Duration {
        match self.accounts.get(id) {
            Some(account) if program.has_member(|service, plan| account.is_withdrawn(service, plan)) => DRAIN_WITHDRAWN,
            // The version itself still runs: only a worker that it calls has changed.
            _ if self.runs.contains_key(&(id.to_owned(), program.main.clone())) => {
                self.launcher.starter.config.limits.drain_max
            }
            _ => DRAIN,
        }
    }

    fn publish(&mut self) {
        let mut health = Health { contested: self.routing.contested_hosts(), ..Health::default() };
        let mut workers = HashMap::new();
        let mut report = Report::default();
        for (id, account) in &self.accounts {
            for standing in account.standings() {
                let find_live =
                    |version: &str| self.runs.get(&(id.clone(), Service::new(standing.name, version)))?.live.as_ref();
                let versions = list_versions(&standing, |version| find_live(version).map(|live| &live.target));
                let lives: Vec<&Live> = standing
                    .shares
                    .iter()
                    .map(|share| &*share.version)
                    .chain(standing.lead)
                    .filter_map(find_live)
                    .collect();
                health.add(&standing, lives.iter().map(|live| live.is_busy));
                workers.insert(WorkerKey { account: id.clone(), name: standing.name.to_owned() }, versions);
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
            (false, _) => self.outlets.check.not_ready("stopped because the edge denied the request for deployments"),
            (true, false) => self.outlets.check.not_ready("starting"),
            (true, true) => health.update(&self.outlets.check),
        }
        self.outlets.table.send_replace(self.has_plan.then(|| Table { routing: self.routing.clone(), workers }));
        // After a restart, an early report would lack the stand-ins, and the control plane would take their secrets
        // away.
        let report = self.is_warm.then_some(report);
        self.outlets.report.send_if_modified(|sent| std::mem::replace(sent, report) != *sent);
    }

    fn now(&self) -> Duration {
        self.launcher.starter.clock.monotonic()
    }
}

/// Tells the front which processes answer for a worker.
fn list_versions<'a>(standing: &Standing<'_>, find_target: impl Fn(&str) -> Option<&'a Target>) -> Versions {
    let lead = standing.lead.and_then(&find_target);
    let shares =
        standing.shares.iter().map(|share| (share.basis_points, find_target(&share.version).or(lead).cloned()));
    let deployed = standing.shares.iter().filter_map(|share| find_target(&share.version).cloned());
    Versions { shares: shares.collect(), deployed: deployed.collect(), is_starting: standing.is_starting }
}

impl Run {
    fn take_step(&mut self, step: Step, launcher: &mut Launcher) {
        match step {
            Step::Keep => self.starting = None,
            Step::Wait => {}
            Step::Start(program) if self.starting.as_ref().is_some_and(|instance| instance.program == program) => {}
            Step::Start(program) => {
                let pause = self.retry.take().filter(|(failed, _)| *failed == program).map(|(_, pause)| pause);
                if pause.is_none() {
                    self.failures = 0;
                }
                self.starting = Some(launcher.launch(program, pause.unwrap_or_default()));
            }
        }
    }

    /// Plans the next attempt, and returns the fault as users should see it.
    fn count_failure(&mut self, mut fault: Fault) -> Fault {
        let backoff = if fault.kind == FaultKind::Passing { AFTER_MISHAP } else { AFTER_FAILURE };
        self.retry = self.starting.take().map(|instance| (instance.program, backoff.pause_after(self.failures)));
        self.failures = self.failures.saturating_add(1);
        if fault.kind == FaultKind::Passing && self.failures >= PASSING_ATTEMPTS {
            fault.kind = FaultKind::Other;
        }
        fault
    }

    /// Plans the restart. It backs off, so that a crash loop does not use up the machine.
    fn count_crash(&mut self, now: Duration) {
        let Some(live) = self.live.take() else { return };
        self.crashes = if now.saturating_sub(live.since) > STABLE_AFTER { 0 } else { self.crashes.saturating_add(1) };
        let pause = self.crashes.checked_sub(1).map(|earlier| AFTER_MISHAP.pause_after(earlier));
        self.retry = Some((live.instance.program, pause.unwrap_or_default()));
    }
}
