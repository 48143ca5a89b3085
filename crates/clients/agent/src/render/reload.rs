//! Runs `on_change` commands and health checks with a timeout.

use std::time::Duration;

use runtime::child::{self, Role};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::{
    process::Command,
    time::{Instant, sleep_until, timeout},
};

/// How long a command that timed out may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the command. An error describes why it failed. Dropping the future sends SIGTERM to the command.
///
/// The command gets its own process group, so that signals also reach its descendants. That prevents it from prompting
/// on the terminal, as `sudo` does, so `keeps_terminal` leaves it in the current group.
pub(super) async fn run_command(words: &[String], limit: Duration, keeps_terminal: bool) -> Result<(), String> {
    let Some((program, rest)) = words.split_first() else { return Ok(()) };
    let explain = |error| format!("cannot run {program}: {error}");
    let mut command = Command::from(child::prepare_plain(program, Role::Hook).map_err(explain)?);
    if !keeps_terminal {
        command.process_group(0);
    }

    let mut child = command.args(rest).spawn().map_err(explain)?;
    let mut running =
        Running { process: child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)), is_group: !keeps_terminal };

    let outcome = timeout(limit, child.wait()).await;
    if outcome.is_err() {
        running.send(Signal::TERM);
        let has_exited = timeout(STOP_TIMEOUT, child.wait()).await.is_ok();
        if running.is_group || !has_exited {
            running.send(Signal::KILL);
        }
    }

    // Send no signal on drop: a finished command may have left a service running.
    running.process = None;

    match outcome {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(format!("{program} failed: {status}")),
        Ok(Err(error)) => Err(format!("cannot wait for {program}: {error}")),
        Err(_) => Err(format!(
            "{program} timed out after {} and was stopped: increase `on_change_timeout`",
            humantime::format_duration(limit)
        )),
    }
}

/// Repeats each check until it passes. Fails if one has not passed after `patience`.
pub(super) async fn run_checks(checks: &[&[String]], patience: Duration) -> Result<(), String> {
    let started = Instant::now();
    for words in checks {
        while let Err(reason) = run_check(words).await {
            if started.elapsed() >= patience {
                return Err(format!("the health check keeps failing: {reason}"));
            }
            sleep_until(Instant::now() + CHECK_INTERVAL).await;
        }
    }
    Ok(())
}

async fn run_check(words: &[String]) -> Result<(), String> {
    let started = Instant::now();
    match run_command(words, CHECK_TIMEOUT, false).await {
        Err(_) if started.elapsed() >= CHECK_TIMEOUT => Err(format!("{} timed out", words[0])),
        result => result,
    }
}

struct Running {
    process: Option<Pid>,
    is_group: bool,
}

impl Running {
    fn send(&self, signal: Signal) {
        if let Some(process) = self.process {
            // Ignore an error: the command may have just exited.
            let _ = if self.is_group { kill_process_group(process, signal) } else { kill_process(process, signal) };
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.send(Signal::TERM);
    }
}
