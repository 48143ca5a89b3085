//! Runs a command, and restarts it when one of its secrets has a new value.
//!
//! This process never reads a value. It asks the edge on its machine for the tags of the values. It starts `cinnabar exec` as a child,
//! which reads the values and becomes the command.
//!
//! **Failure**: While no edge answers, or a secret is no longer bound, the command keeps running with the values that it has. If the
//! command ends by itself, or because somebody told it to end, this process ends too, with the same exit code.

use std::{
    collections::hash_map::RandomState,
    hash::BuildHasher,
    io::{self, IsTerminal},
    os::unix::process::ExitStatusExt,
    process::{Command, ExitStatus},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    task::JoinHandle,
};
use types::Backoff;

use super::{
    Session,
    edge_reader::EdgeReader,
    execute::{BELOW, CHECK, choose_variables},
    variables::Variable,
};
use crate::{ExecArgs, Failure};

/// Ask the edge for new values this often.
pub(super) const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The command gets this long to end after SIGTERM.
const END_WITHIN: Duration = Duration::from_secs(30);
/// If the command could not start with its new values, try again after this time. The time doubles with each attempt.
pub(super) const RETRY_AFTER: Duration = Duration::from_secs(2);
pub(super) const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// These signals are passed on to the command.
const PASSED: [Signal; 5] = [Signal::TERM, Signal::INT, Signal::HUP, Signal::USR1, Signal::USR2];
/// A terminal sends these signals to the command itself. They are passed on only without a terminal.
const PASSED_WITHOUT_TERMINAL: [Signal; 2] = [Signal::QUIT, Signal::WINCH];
/// These signals tell the command to end. It is not started again after one of them.
const ENDING: [Signal; 3] = [Signal::TERM, Signal::INT, Signal::QUIT];

pub(super) async fn run(session: &Session, arguments: &ExecArgs) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::failed(format!("cannot supervise the command: {error}"));
    let consumer = session.consumer_at_edge(&arguments.consumer)?;
    let edge = EdgeReader::connect(session, consumer, arguments.edge.as_deref(), arguments.token_file.as_deref()).await?;
    let mut signals = receive_signals().map_err(failed)?;
    let mut held = choose_variables(&edge, arguments).await?.variables;
    // This process holds no value that needs protection. Undo the hardening, so that the command starts as the user would have started it.
    runtime::process::restore_inherited().map_err(failed)?;
    let mut running = RunningCommand::start().map_err(failed)?;
    loop {
        held = match running.pass_signals_during(&mut signals, wait_until_restart(session, &edge, arguments, &held)).await {
            Ok(next) => next,
            Err(status) => return end_like(status),
        };
        running.send(Signal::TERM);
        let ended = match running.pass_signals_during(&mut signals, pause(END_WITHIN)).await {
            Err(status) => status,
            Ok(()) => {
                session.out.say(&format!("the command did not exit within {} s, so it is being killed", END_WITHIN.as_secs()));
                running.send(Signal::KILL);
                (&mut running.ended).await
            }
        };
        if running.is_told_to_end {
            return end_like(ended);
        }
        running = RunningCommand::start().map_err(failed)?;
    }
}

/// Waits until there are new values with which the command can start. Returns the variables that it will get.
async fn wait_until_restart(session: &Session, edge: &EdgeReader, arguments: &ExecArgs, held: &[Variable]) -> Vec<Variable> {
    let mut backoff = Backoff::new(RETRY_AFTER, RETRY_AFTER_MAX);
    loop {
        let other = wait_for_new_values(session, edge, arguments, held).await;
        let after = draw_delay(arguments.spread);
        session.out.say(&format!("new values ({}): the command will be restarted in {} s", other.join(", "), after.as_secs()));
        pause(after).await;
        if let Some(next) = check_next_start(edge, arguments, held).await {
            return next;
        }
        // A service that runs with old values is better than one that cannot start with the new ones.
        let retry_after = backoff.next_pause();
        let seconds = retry_after.as_secs();
        session.out.say(&format!(
            "the command could not start with its new values, so it continues with the old ones; the next attempt is in {seconds} s"
        ));
        pause(retry_after).await;
    }
}

/// Waits until one of the command's secrets has a new value. Returns the names of those variables.
async fn wait_for_new_values(session: &Session, edge: &EdgeReader, arguments: &ExecArgs, held: &[Variable]) -> Vec<String> {
    let mut said = Vec::new();
    loop {
        pause(LOOK_EVERY).await;
        // If the edge does not answer, or a secret that the user named is gone, the command could not start now. So keep waiting.
        let Ok(now) = choose_variables(edge, arguments).await else { continue };
        let TagChanges { gone, other } = compare_tags(held, &now.variables);
        if gone.is_empty() && !other.is_empty() {
            return other;
        }
        if !gone.is_empty() && gone != said {
            session.out.say(&format!(
                "{} can no longer be read: the command keeps its values, and is not restarted until all of them can be read again",
                gone.join(", ")
            ));
        }
        said = gone;
    }
}

/// Checks that the command could start now, with a value for each variable that it has. Returns the variables that it would get.
async fn check_next_start(edge: &EdgeReader, arguments: &ExecArgs, held: &[Variable]) -> Option<Vec<Variable>> {
    if !can_start().await {
        return None;
    }
    let next = choose_variables(edge, arguments).await.ok()?.variables;
    compare_tags(held, &next).gone.is_empty().then_some(next)
}

/// The changes to the secrets of a running command. Secrets that are new do not count, because the command gets them at its next start.
#[derive(Debug, Default, PartialEq, Eq)]
struct TagChanges {
    gone: Vec<String>,
    other: Vec<String>,
}

fn compare_tags(held: &[Variable], now: &[Variable]) -> TagChanges {
    let mut compared = TagChanges::default();
    for before in held {
        match now.iter().find(|after| after.name == before.name) {
            None => compared.gone.push(before.name.clone()),
            Some(after) if after.tag != before.tag => compared.other.push(before.name.clone()),
            Some(_) => {}
        }
    }
    compared
}

/// Checks in a child process that the command could start. The child reads all values, and prints what is wrong.
async fn can_start() -> bool {
    let check = || Command::new(std::env::current_exe()?).args(std::env::args_os().skip(1)).env(BELOW, CHECK).status();
    let checked = tokio::task::spawn_blocking(check).await;
    checked.is_ok_and(|status| status.is_ok_and(|status| status.success()))
}

struct RunningCommand {
    process: Option<Pid>,
    ended: JoinHandle<io::Result<ExitStatus>>,
    /// Somebody has told the command to end, so it must not be started again.
    is_told_to_end: bool,
}

impl RunningCommand {
    fn start() -> io::Result<Self> {
        let mut child = Command::new(std::env::current_exe()?).args(std::env::args_os().skip(1)).env(BELOW, "start").spawn()?;
        let process = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
        Ok(Self { process, ended: tokio::task::spawn_blocking(move || child.wait()), is_told_to_end: false })
    }

    fn send(&self, signal: Signal) {
        if let Some(process) = self.process {
            // Ignore an error: the command may have just ended.
            let _ = kill_process(process, signal);
        }
    }

    /// Passes on a signal that this process received.
    fn pass_signal(&mut self, signal: Signal) {
        self.is_told_to_end |= ENDING.contains(&signal);
        // A terminal sends Ctrl-C to the command itself.
        if signal != Signal::INT || !io::stdin().is_terminal() {
            self.send(signal);
        }
    }

    /// Does `work`, and passes signals on meanwhile. Returns an error if the command ends before the work is done. Once the command was
    /// told to end, the work stops, and this waits for the end.
    async fn pass_signals_during<T>(
        &mut self,
        signals: &mut mpsc::Receiver<Signal>,
        work: impl Future<Output = T>,
    ) -> Result<T, WaitResult> {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                Some(signal) = signals.recv() => self.pass_signal(signal),
                status = &mut self.ended => return Err(status),
                done = &mut work, if !self.is_told_to_end => return Ok(done),
            }
        }
    }
}

type WaitResult = Result<io::Result<ExitStatus>, tokio::task::JoinError>;

/// Makes this process end as the command did. A signal becomes exit code 128 plus its number.
fn end_like(status: WaitResult) -> Result<(), Failure> {
    let status = status.map_err(io::Error::other).and_then(|status| status).map_err(|error| Failure::failed(error.to_string()))?;
    let code = status.code().or_else(|| status.signal().map(|number| 128 + number)).unwrap_or(1);
    if code == 0 { Ok(()) } else { Err(Failure::from_child_exit(u8::try_from(code).unwrap_or(1))) }
}

fn receive_signals() -> io::Result<mpsc::Receiver<Signal>> {
    let (send, signals) = mpsc::channel(16);
    let without_terminal = PASSED_WITHOUT_TERMINAL.into_iter().filter(|_| !io::stdin().is_terminal());
    for passed in PASSED.into_iter().chain(without_terminal) {
        let (mut stream, send) = (signal(SignalKind::from_raw(passed.as_raw()))?, send.clone());
        tokio::spawn(async move { while stream.recv().await.is_some() && send.send(passed).await.is_ok() {} });
    }
    Ok(signals)
}

fn draw_delay(most: Duration) -> Duration {
    // A new hasher has random keys.
    let random = RandomState::new().hash_one(0_u8);
    most.mul_f64(random as f64 / u64::MAX as f64)
}

#[expect(clippy::disallowed_methods, reason = "a command runs on the real clock alone")]
pub(super) async fn pause(duration: Duration) {
    tokio::time::sleep(duration).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn command_that_was_told_to_end_is_awaited_and_not_restarted() {
        for (signal, is_last) in [(Signal::TERM, true), (Signal::HUP, false)] {
            let (send, mut signals) = mpsc::channel(1);
            let (end, ended) = tokio::sync::oneshot::channel();
            let ended = tokio::spawn(async { ended.await.map_err(io::Error::other) });
            let mut running = RunningCommand { process: None, ended, is_told_to_end: false };
            send.send(signal).await.unwrap();
            let during = running.pass_signals_during(&mut signals, std::future::ready("restart"));
            let (outcome, _) = tokio::join!(during, async { end.send(ExitStatus::default()) });
            assert_eq!(outcome.is_err(), is_last, "{signal:?}");
            assert_eq!(running.is_told_to_end, is_last, "{signal:?}");
        }
    }

    #[test]
    fn command_is_restarted_for_other_values_of_its_secrets_and_never_without_one() {
        let variables = |tags: &[(&str, u64)]| -> Vec<Variable> {
            let variable = |(name, tag): &(&str, u64)| Variable {
                name: (*name).into(),
                binding: (*name).into(),
                secret: String::new(),
                tag: *tag,
                is_wanted: false,
            };
            tags.iter().map(variable).collect()
        };
        let held = variables(&[("A", 1), ("B", 2)]);
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        for (now, gone, other) in [
            (&[("A", 1), ("B", 2)][..], &[][..], &[][..]),
            (&[("A", 1), ("B", 2), ("C", 3)], &[], &[]),
            (&[("A", 5), ("B", 2)], &[], &["A"]),
            (&[("A", 5)], &["B"], &["A"]),
        ] {
            assert_eq!(compare_tags(&held, &variables(now)), TagChanges { gone: names(gone), other: names(other) }, "{now:?}");
        }
    }
}
