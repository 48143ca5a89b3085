//! Runs a command, and restarts it when one of its secrets has a new value.
//!
//! ```text
//! cinnabar exec …      the front, started by the user: relays signals, and exits as the supervisor does
//! └─ exec-supervisor   polls the edge, starts and stops the command, and adopts its orphans
//!    └─ the command    in the same process group, so a terminal treats it as it would without a supervisor
//! ```
//!
//! There are two processes above the command for two reasons. If one is killed, the other stops the remaining
//! processes. And comparing their [signals] shows whether a signal was sent to the whole group, in which case the
//! command has already received it.
//!
//! **Invariants**
//! 1. The command restarts, and the supervisor exits, only after every process that the command started has exited.
//! 2. The command is stopped for a restart only once the next start is prepared, with a value for each of its
//!    variables.
//! 3. The command is not restarted after it exits on its own, or after a request to stop. The exception is a command
//!    that fails while it holds a rollout candidate: it restarts with the old value ([`rollout_health`]).
//! 4. The front never holds a value or a token. The supervisor holds values only from reading them until the next
//!    start, briefly whenever it checks a candidate's status, and for as long as it runs a health [check].
//! 5. A restart for new values waits for the command, unless the user has set a deadline. A long wait is logged, and
//!    reported to the edge.
//!
//! **Failure**: While no edge responds, or a secret is no longer bound, the command keeps running with its current
//! values.

mod check;
mod front;
mod handover;
mod restart;
mod rollout_health;
mod signals;
mod systemd;
mod tree;

use std::{convert::Infallible, io, time::Duration};

use cli_core::{ExecArgs, Failure, Following, Output, Session};
use runtime::{
    child::{self, Role},
    follow::REMINDER_INTERVAL,
};
use rustix::process::{Pid, Signal, WaitStatus};
use rustix_libc_wrappers::process::SignalExt;
use tokio::{sync::oneshot, time::Instant};
use wire::{ReaderKind, v1};

pub use self::handover::read_command_line;
use self::{
    check::{CheckEvent, HealthCheck},
    handover::{Handover, PIPE_VARIABLE},
    restart::Restart,
    rollout_health::RolloutHealth,
    signals::{SignalClassifier, SignalEvent},
    tree::{DEFAULT_DEADLINE, ProcessTree},
};
use crate::{
    edge_reader::EdgeReader,
    in_use::{self, InUse},
    launch::{Launch, explain_failed_start},
    variables::Variable,
};

/// How often to poll the edge for new values.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A command that fails this soon after a restart is reported, because its new values may be the cause.
const EARLY_EXIT: Duration = Duration::from_secs(60);
/// A command that takes longer than this to stop for a restart is reported.
const SLOW_STOP: Duration = Duration::from_secs(30);
/// For this long after SIGINT or SIGQUIT, the command is expected to exit, and is not restarted.
const INTERRUPT_PAUSE: Duration = Duration::from_secs(30);

pub(crate) async fn run(session: &Session, arguments: &ExecArgs) -> Result<(), Failure> {
    let status = match Handover::find() {
        None => front::run(session.out).await.map_err(explain)?,
        Some(handover) => supervise(session, arguments, handover).await?,
    };

    // If a signal killed the command, raise the same signal here, because systemd distinguishes death by SIGTERM from
    // exit code 143. That is impossible for a container's PID 1 and for real-time signals. In those cases, exit with
    // 128 plus the signal number, as a shell does.
    if let Some(signal) = status.terminating_signal()
        && std::process::id() != 1
    {
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }

    let code = status.exit_status().or_else(|| status.terminating_signal().map(|number| 128 + number)).unwrap_or(1);
    if code == 0 { Ok(()) } else { Err(Failure::from_child_exit(u8::try_from(code).unwrap_or(1))) }
}

fn explain(error: io::Error) -> Failure {
    Failure::failed(format!("cannot supervise the command: {error}"))
}

/// Runs the command until it should no longer be restarted. Returns its last exit status.
async fn supervise(session: &Session, arguments: &ExecArgs, handover: Handover) -> Result<WaitStatus, Failure> {
    let mut supervisor = Supervisor::new(handover, arguments, session.out).map_err(explain)?;
    let instance = in_use::new_instance_name();
    let (edge, launch) = tokio::select! {
        biased;
        failure = supervisor.wait_for_fatal_signal() => return Err(failure),
        first = Launch::connect_and_read(session, arguments, ReaderKind::Supervisor, instance) => first?,
    };

    let in_use = InUse::default();
    let run = async {
        let outcome = run_and_restart(session, arguments, supervisor, &edge, &in_use, launch).await;
        in_use.report_exit(&edge).await;
        outcome
    };
    tokio::select! {
        biased;
        outcome = Box::pin(run) => outcome,
        never = Box::pin(in_use.keep_reporting(&edge, session.out)) => match never {},
    }
}

async fn run_and_restart(
    session: &Session,
    arguments: &ExecArgs,
    mut supervisor: Supervisor,
    edge: &EdgeReader,
    in_use: &InUse,
    mut launch: Launch,
) -> Result<WaitStatus, Failure> {
    let mut following = edge.follow(session, POLL_INTERVAL);
    let mut health = RolloutHealth::default();
    let mut check = HealthCheck::new(arguments.check.as_deref(), supervisor.tree.helper_exits.clone(), session.out);

    let mut restarted_at = None;

    loop {
        let held = launch.variables();
        let unusable = launch.list_unusable();
        health.record_start(launch.list_candidates());
        in_use.set(launch.describe_use(&arguments.command));
        check.record_start(&launch, in_use);
        supervisor.start_command(arguments, launch)?;

        // Run until the command exits, or has been stopped because new values are ready.
        let (exit_sender, child_exit) = oneshot::channel();
        let early_report = Box::pin(report_early(edge, in_use, health.clone(), child_exit));
        let service = Service { out: session.out, edge, arguments, held: &held, unusable: &unusable, in_use };
        let next_start = Box::pin(service.prepare_restart(&mut following, &mut health, &mut check));
        let outcome = tokio::select! {
            biased;
            outcome = supervisor.monitor_command(next_start, exit_sender, in_use) => outcome,
            never = early_report => match never {},
        };
        let status = match outcome {
            Ok(restart) => {
                let refreshed = Box::pin(restart.refresh(service, &mut health));
                launch = tokio::select! {
                    biased;
                    failure = supervisor.wait_for_fatal_signal() => return Err(failure),
                    launch = refreshed => launch,
                };
                restarted_at = Some(Instant::now());
                continue;
            }
            Err(status) if supervisor.is_stop_requested() => return Ok(status),
            Err(status) => status,
        };

        // The command exited on its own. Restart it only if a rollout candidate may be the cause.
        in_use.mark_all_pending();
        let Some(reason) = health.blame(status) else {
            let is_early = restarted_at.is_some_and(|at: Instant| at.elapsed() < EARLY_EXIT);
            if status.exit_status() != Some(0) && (is_early || check.has_yet_to_pass()) {
                in_use.note_problem(v1::ReaderProblem::StartFailing);
            }
            health.conclude(edge, status, session.out).await;
            return Ok(status);
        };
        session.out.warn(&format!("{reason} during a rollout; restarting it with the old value"));

        let preparation =
            Box::pin(restart::prepare_fallback(session.out, edge, &mut following, arguments, &held, &mut health));
        let fallback = tokio::select! {
            biased;
            failure = supervisor.wait_for_fatal_signal() => return Err(failure),
            next = preparation => next,
        };
        launch = match fallback {
            Ok(next) => next,
            Err(failure) => {
                session.out.warn(&format!("cannot restart the command: {failure}"));
                return Ok(status);
            }
        };
    }
}

/// One start of the command.
#[derive(Clone, Copy)]
struct Service<'a> {
    out: Output,
    edge: &'a EdgeReader,
    arguments: &'a ExecArgs,
    held: &'a [Variable],
    /// The variables that the command did not get, because their values were binary or too large.
    unusable: &'a [Variable],
    in_use: &'a InUse,
}

impl Service<'_> {
    /// Waits until the command must restart, because it has new values or fails its health check with a candidate.
    async fn prepare_restart(
        self,
        following: &mut Following,
        health: &mut RolloutHealth,
        check: &mut HealthCheck<'_>,
    ) -> Restart {
        let launch = self.wait_for_launch(following, health, check).await;
        let default_deadline = check.may_be_hung().then_some(DEFAULT_DEADLINE);
        Restart::new(launch, self.arguments.stop_timeout.or(default_deadline))
    }

    async fn wait_for_launch(
        self,
        following: &mut Following,
        health: &mut RolloutHealth,
        check: &mut HealthCheck<'_>,
    ) -> Launch {
        let Self { out, edge, arguments, held, in_use, .. } = self;
        loop {
            let event = tokio::select! {
                biased;
                launch = Box::pin(restart::prepare_next(self, following, health)) => return launch,
                event = Box::pin(check.next_event(edge, in_use)) => event,
            };

            match event {
                CheckEvent::Ready(startup) => health.record_ready(startup),
                CheckEvent::Failed { startup_allowed } if health.blame_for_check(startup_allowed) => {
                    out.warn(
                        "the health check keeps failing during a rollout; restarting the command with the old value",
                    );
                    match Box::pin(restart::prepare_fallback(out, edge, following, arguments, held, health)).await {
                        Ok(launch) => return launch,
                        Err(failure) => out.warn(&format!("cannot restart the command: {failure}")),
                    }
                }
                CheckEvent::Failed { .. } => {}
            }
        }
    }
}

/// Reports a failed command as soon as its main process exits. Waiting for its child processes could take longer than
/// the soak time, and the rollout would advance in the meantime.
async fn report_early(
    edge: &EdgeReader,
    in_use: &InUse,
    mut health: RolloutHealth,
    child_exit: oneshot::Receiver<WaitStatus>,
) -> Infallible {
    if child_exit.await.is_ok_and(|status| health.blame(status).is_some()) {
        in_use.mark_all_pending();
        // Ignore an error: the report is repeated before the next start, with a warning if it fails.
        let _ = health.sync_with_edge(edge).await;
    }
    std::future::pending().await
}

struct Supervisor {
    tree: ProcessTree,
    signals: SignalClassifier,
    desired: DesiredState,
    stop_signal: Signal,
    out: Output,
}

/// Whether the command has been signalled to stop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DesiredState {
    Run,
    /// SIGINT or SIGQUIT arrived. Some programs only cancel a query or dump their threads, so this state expires if the
    /// command keeps running.
    Interrupted {
        until: Instant,
    },
    Stop,
}

impl Supervisor {
    fn new(handover: Handover, arguments: &ExecArgs, out: Output) -> io::Result<Self> {
        Ok(Self {
            tree: ProcessTree::new(out, arguments.stop_timeout)?,
            signals: SignalClassifier::new(handover.into_relay()?)?,
            desired: DesiredState::Run,
            stop_signal: arguments.stop_signal.and_then(Signal::from_raw).unwrap_or(Signal::TERM),
            out,
        })
    }

    /// Whether a signal to stop has arrived. Signals still waiting in the `SignalClassifier` count too, because a
    /// signal to the whole process group may kill the command before the classifier reports it.
    fn is_stop_requested(&self) -> bool {
        self.desired != DesiredState::Run
            || [Signal::TERM, Signal::INT, Signal::QUIT, Signal::HUP]
                .into_iter()
                .any(|signal| self.signals.is_pending(signal))
    }

    /// Waits for a signal whose default action is to terminate. Used while there is no command to forward it to.
    async fn wait_for_fatal_signal(&mut self) -> Failure {
        loop {
            match self.signals.next().await {
                SignalEvent::FrontDied => return Failure::from_child_exit(1),
                SignalEvent::Signal { signal, .. } if signals::is_fatal(signal) => {
                    return Failure::from_child_exit(u8::try_from(128 + signal.as_raw()).unwrap_or(1));
                }
                SignalEvent::Signal { .. } => {}
            }
        }
    }

    fn start_command(&mut self, arguments: &ExecArgs, launch: Launch) -> Result<(), Failure> {
        launch.warn_about_skipped(self.out);

        let Some((program, rest)) = arguments.command.split_first() else {
            return Err(Failure::usage("specify a command after `--`"));
        };
        let explain = |error| explain_failed_start(program, &error);
        let mut command = child::prepare(program, Role::Service, launch.environment()).map_err(explain)?;
        command.args(rest).env_remove(PIPE_VARIABLE).envs(child::claim_pid_variables());

        self.tree.watch_child(Pid::from_child(&command.spawn().map_err(explain)?));
        self.signals.record_command_start();
        Ok(())
    }

    /// Forwards signals, and stops the command's processes once `next_start` is ready. After all have exited, returns
    /// the next launch, or the exit status if no restart is planned. If the command exits on its own and leaves
    /// processes behind, its status is sent to `exit_sender` immediately.
    async fn monitor_command(
        &mut self,
        mut next_start: impl Future<Output = Restart> + Unpin,
        exit_sender: oneshot::Sender<WaitStatus>,
        in_use: &InUse,
    ) -> Result<Restart, WaitStatus> {
        let mut prepared: Option<Restart> = None;
        let mut next_reminder = None;
        let mut exit_sender = Some(exit_sender);

        loop {
            if let Some(status) = self.tree.child_status()
                && prepared.is_none()
                && !self.is_stop_requested()
                && let Some(sender) = exit_sender.take()
            {
                let _ = sender.send(status);
            }

            let may_restart = self.desired == DesiredState::Run && !self.tree.is_stopping();
            let interrupt_expiry = match self.desired {
                DesiredState::Interrupted { until } if !self.tree.is_stopping() || prepared.is_some() => Some(until),
                _ => None,
            };
            // A SIGTERM that has just arrived may turn out to have reached the whole process group. Send no SIGTERM
            // until that is known, so that no process receives two.
            let may_sweep = !self.signals.is_pending(Signal::TERM);

            tokio::select! {
                biased;
                event = self.signals.next() => self.handle_signal_event(event),
                outcome = self.tree.advance(may_sweep) => if let Some(status) = outcome {
                    return match prepared {
                        Some(restart) if self.desired == DesiredState::Run => Ok(restart),
                        _ => Err(status),
                    };
                },
                () = signals::sleep_until(interrupt_expiry) => self.desired = DesiredState::Run,
                () = signals::sleep_until(next_reminder), if self.desired != DesiredState::Stop => {
                    self.warn_of_slow_stop(prepared.as_ref().map(Restart::age).unwrap_or_default());
                    in_use.set_restart_blocked(true);
                    next_reminder = Some(Instant::now() + REMINDER_INTERVAL);
                }
                restart = &mut next_start, if may_restart => {
                    self.tree.stop_all(self.stop_signal, restart.deadline);
                    prepared = Some(restart);
                    next_reminder = Some(Instant::now() + SLOW_STOP);
                }
            }
        }
    }

    fn warn_of_slow_stop(&self, waited: Duration) {
        let waited = types::roughly(waited);
        let problem = if self.tree.child_status().is_some() {
            format!("the service may be down: the command has exited, but its processes still run after {waited}")
        } else {
            format!("the command still has its old values, because it has not stopped after {waited}")
        };
        self.out.warn(&format!("{problem}. Wait, kill what is left, or set `--stop-timeout`"));
    }

    fn handle_signal_event(&mut self, event: SignalEvent) {
        let SignalEvent::Signal { signal, reached_group } = event else {
            self.desired = DesiredState::Stop;
            return self.tree.abandon();
        };

        self.tree.pass_signal(signal, reached_group);
        match signal {
            _ if !signals::is_fatal(signal) => {}
            Signal::TERM => {
                self.desired = DesiredState::Stop;
                self.tree.spread_termination(reached_group);
            }
            Signal::INT | Signal::QUIT if self.desired != DesiredState::Stop => {
                self.desired = DesiredState::Interrupted { until: Instant::now() + INTERRUPT_PAUSE }
            }
            _ => {}
        }
    }
}
