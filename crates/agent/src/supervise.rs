//! Runs a command, and restarts it when one of its secrets has a new value.
//!
//! ```text
//! cinnabar exec …      the front: the process that the user started. It relays its signals, and ends as the supervisor does.
//! └─ exec-supervisor   follows the edge, starts and ends the command, and adopts its orphans
//!    └─ the command    in the same process group, so a terminal treats it as it would without a supervisor
//! ```
//!
//! There are two processes above the command for two reasons. If one is killed, the other ends all that is left. And by
//! comparing their [signals], they learn whether a signal went to the whole group, so that the command has it already.
//!
//! **Invariants**
//! 1. The command starts again only after every process that it started has ended. The supervisor ends only then, too.
//! 2. The command is ended for a restart only when the next start is prepared, with a value for each variable that it
//!    has.
//! 3. The command is not started again after it ended by itself, or after somebody told it to end. The one exception is
//!    a command that fails while it has the candidate of a rollout: it comes back with the old value
//!    ([`rollout_health`]).
//! 4. The front never has a value or a token. The supervisor has values only from reading them until the next start,
//!    and for a moment whenever it asks how a candidate stands.
//!
//! **Failure**: While no edge answers, or a secret is no longer bound, the command keeps running with the values that
//! it has.

mod front;
mod handover;
mod restart;
mod rollout_health;
mod signals;
mod systemd;
mod tree;

use std::{convert::Infallible, ffi::OsStr, io, time::Duration};

use cli_core::{ExecArgs, Failure, Output, Session};
use rustix::process::{Signal, WaitStatus};
use tokio::{sync::oneshot, time::Instant};
use wire::{ReaderKind, v1};

pub use self::handover::read_command_line;
use self::{
    handover::{Handover, Role},
    rollout_health::RolloutHealth,
    signals::{Arrival, SignalSorter},
    tree::{END_TIMEOUT, ProcessTree},
};
use crate::{
    edge_reader::EdgeReader,
    in_use::{self, InUse},
    launch::Launch,
};

/// Ask the edge for new values this often.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn run(session: &Session, arguments: &ExecArgs) -> Result<(), Failure> {
    // The command must start as the user would have started it. This process stays closed to debuggers, and still
    // leaves no core dump.
    runtime::process::restore_inherited().map_err(explain)?;
    let status = match Handover::find() {
        None => front::run(session.out).await.map_err(explain)?,
        Some(handover) => supervise(session, arguments, handover).await?,
    };
    // systemd tells death by SIGTERM from exit code 143. A container's first process cannot signal itself, and
    // real-time signals cannot be raised this way: both fall back to the shell's convention.
    if let Some(signal) = status.terminating_signal().filter(|_| std::process::id() != 1) {
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }
    let code = status.exit_status().or_else(|| status.terminating_signal().map(|number| 128 + number)).unwrap_or(1);
    if code == 0 { Ok(()) } else { Err(Failure::from_child_exit(u8::try_from(code).unwrap_or(1))) }
}

fn explain(error: io::Error) -> Failure {
    Failure::failed(format!("cannot supervise the command: {error}"))
}

/// Runs the command until it is not to be started again. Returns how it ended.
async fn supervise(session: &Session, arguments: &ExecArgs, handover: Handover) -> Result<WaitStatus, Failure> {
    let mut supervisor = Supervisor::new(handover, session.out).map_err(explain)?;
    let (edge, launch) = tokio::select! {
        biased;
        failure = supervisor.wait_for_fatal_signal() => return Err(failure),
        first = Launch::connect_and_read(session, arguments, (ReaderKind::Supervisor, in_use::name_supervisor())) => first?,
    };
    let in_use = InUse::default();
    let ended = tokio::select! {
        biased;
        ended = Box::pin(run_and_restart(session, arguments, supervisor, (&edge, &in_use), launch)) => ended,
        never = Box::pin(in_use.keep_reporting(&edge, session.out)) => match never {},
    };
    in_use::report_once(&edge, v1::ReportUseRequest::default()).await;
    ended
}

async fn run_and_restart(
    session: &Session,
    arguments: &ExecArgs,
    mut supervisor: Supervisor,
    (edge, in_use): (&EdgeReader, &InUse),
    mut launch: Launch,
) -> Result<WaitStatus, Failure> {
    let mut following = edge.follow(session, POLL_INTERVAL);
    let mut health = RolloutHealth::default();
    loop {
        let held = launch.variables();
        health.note_start(launch.list_candidates());
        in_use.set(launch.describe_use());
        supervisor.start_command(arguments, launch).map_err(explain)?;
        let (tell_of_end, child_ended) = oneshot::channel();
        let early_report = Box::pin(report_early(edge, in_use, health.clone(), child_ended));
        let next_start =
            Box::pin(restart::prepare_next(session.out, edge, &mut following, arguments, &held, &mut health));
        let ended = tokio::select! {
            biased;
            ended = supervisor.attend_command(next_start, tell_of_end) => ended,
            never = early_report => match never {},
        };
        launch = match ended {
            Ok(next) => next,
            Err(status) if supervisor.is_told_to_end() => return Ok(status),
            Err(status) => {
                in_use.doubt();
                let Some(reason) = health.blame(status) else {
                    health.conclude(edge, status, session.out).await;
                    return Ok(status);
                };
                session.out.warn(&format!("{reason} during a rollout; restarting it with the old value"));
                let fallback = tokio::select! {
                    biased;
                    failure = supervisor.wait_for_fatal_signal() => return Err(failure),
                    next = Box::pin(restart::prepare_fallback(session.out, edge, &mut following, arguments, &held, &mut health)) => next,
                };
                let Ok(next) =
                    fallback.inspect_err(|failure| session.out.warn(&format!("cannot restart the command: {failure}")))
                else {
                    return Ok(status);
                };
                next
            }
        };
    }
}

/// Reports a failed command while its other processes are still ending. That may take longer than a rollout's soak.
async fn report_early(
    edge: &EdgeReader,
    in_use: &InUse,
    mut health: RolloutHealth,
    child_ended: oneshot::Receiver<WaitStatus>,
) -> Infallible {
    if child_ended.await.is_ok_and(|status| health.blame(status).is_some()) {
        in_use.doubt();
        // The report is repeated before the next start, which also tells of an error.
        let _ = health.exchange_news(edge).await;
    }
    std::future::pending().await
}

struct Supervisor {
    tree: ProcessTree,
    signals: SignalSorter,
    wish: Wish,
    out: Output,
}

/// Records whether somebody has told the command to end.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wish {
    Run,
    /// SIGINT or SIGQUIT came. Some programs only cancel a query or print their threads, so this lapses if the command
    /// lives on.
    Interrupted {
        until: Instant,
    },
    End,
}

impl Supervisor {
    fn new(handover: Handover, out: Output) -> io::Result<Self> {
        Ok(Self {
            tree: ProcessTree::new(out)?,
            signals: SignalSorter::new(handover.into_relay()?)?,
            wish: Wish::Run,
            out,
        })
    }

    /// A signal to the whole group may end the command before it is sorted here.
    fn is_told_to_end(&self) -> bool {
        self.wish != Wish::Run
            || [Signal::TERM, Signal::INT, Signal::QUIT, Signal::HUP]
                .into_iter()
                .any(|one| self.signals.is_sorting(one))
    }

    /// Waits for a signal that would end a program without handlers, while there is no command to pass it to.
    async fn wait_for_fatal_signal(&mut self) -> Failure {
        loop {
            match self.signals.next().await {
                Arrival::FrontDied => return Failure::from_child_exit(1),
                Arrival::Signal { signal, .. } if self.signals.is_fatal(signal) => {
                    return Failure::from_child_exit(u8::try_from(128 + signal.as_raw()).unwrap_or(1));
                }
                Arrival::Signal { .. } => {}
            }
        }
    }

    fn start_command(&mut self, arguments: &ExecArgs, launch: Launch) -> io::Result<()> {
        launch.report_left_out(self.out);
        let command: Vec<&OsStr> = arguments.command.iter().map(AsRef::as_ref).collect();
        let environment: Vec<&OsStr> = launch.environment().flat_map(<[_; 2]>::from).collect();
        let (child, _) = handover::start(Role::Command, &[&command, &environment], systemd::claim_pid_variables())?;
        self.tree.watch_child(child);
        self.signals.note_new_command();
        Ok(())
    }

    /// Passes signals on, and ends the command's processes once `next_start` is prepared. When none is left, it returns
    /// the next start, or how the command ended if there is to be none. If the command ends by itself and leaves
    /// processes, `tell_of_end` learns of that at once.
    async fn attend_command(
        &mut self,
        mut next_start: impl Future<Output = Launch> + Unpin,
        tell_of_end: oneshot::Sender<WaitStatus>,
    ) -> Result<Launch, WaitStatus> {
        let mut prepared = None;
        let mut tell_of_end = Some(tell_of_end);
        loop {
            if let Some(status) = self.tree.child_status().filter(|_| prepared.is_none() && !self.is_told_to_end())
                && let Some(tell) = tell_of_end.take()
            {
                let _ = tell.send(status);
            }
            let may_restart = self.wish == Wish::Run && !self.tree.is_ending();
            let lapse = match self.wish {
                Wish::Interrupted { until } if !self.tree.is_ending() => Some(until),
                _ => None,
            };
            // A SIGTERM that is not sorted yet may have reached the group. Until that is known, nobody may get another
            // one.
            let may_sweep = !self.signals.is_sorting(Signal::TERM);
            tokio::select! {
                biased;
                arrival = self.signals.next() => self.handle_arrival(arrival),
                ended = self.tree.advance(may_sweep) => if let Some(status) = ended {
                    return prepared.filter(|_| self.wish == Wish::Run).ok_or(status);
                },
                () = signals::sleep_until(lapse) => self.wish = Wish::Run,
                launch = &mut next_start, if may_restart => {
                    prepared = Some(launch);
                    self.tree.end_all();
                }
            }
        }
    }

    fn handle_arrival(&mut self, arrival: Arrival) {
        let Arrival::Signal { signal, reached_group } = arrival else {
            self.wish = Wish::End;
            return self.tree.end_all();
        };
        self.tree.pass_signal(signal, reached_group);
        match signal {
            _ if !self.signals.is_fatal(signal) => {}
            Signal::TERM => {
                self.wish = Wish::End;
                self.tree.spread_termination(reached_group);
            }
            Signal::INT | Signal::QUIT if self.wish != Wish::End => {
                self.wish = Wish::Interrupted { until: Instant::now() + END_TIMEOUT }
            }
            _ => {}
        }
    }
}
