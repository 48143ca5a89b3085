//! Runs one `on_change` command within its time limit.

use std::time::Duration;

use runtime::process::with_inherited_umask;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::{process::Command, time::timeout};

/// A command that is over its limit gets this long to end after SIGTERM.
const END_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the command, and returns why it failed. Dropping the future sends it SIGTERM.
///
/// A process group of its own lets the signals reach all that the command has started. But there it cannot ask at the
/// terminal, as `sudo` does. So with `keeps_terminal` it gets none.
pub(super) async fn run_command(words: &[String], limit: Duration, keeps_terminal: bool) -> Result<(), String> {
    let Some((program, rest)) = words.split_first() else { return Ok(()) };
    let mut command = Command::new(program);
    if !keeps_terminal {
        command.process_group(0);
    }
    let mut child = with_inherited_umask(|| command.args(rest).spawn())
        .map_err(|error| format!("cannot run {program}: {error}"))?;
    let mut running =
        Running { process: child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)), is_group: !keeps_terminal };
    let ended = timeout(limit, child.wait()).await;
    if ended.is_err() {
        running.send(Signal::TERM);
        let has_ended = timeout(END_TIMEOUT, child.wait()).await.is_ok();
        if running.is_group || !has_ended {
            running.send(Signal::KILL);
        }
    }
    // A command that has ended may leave a service running.
    running.process = None;
    match ended {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(format!("{program} failed: {status}")),
        Ok(Err(error)) => Err(format!("cannot wait for {program}: {error}")),
        Err(_) => Err(format!(
            "{program} timed out after {} and was stopped: increase `on_change_timeout`",
            humantime::format_duration(limit)
        )),
    }
}

struct Running {
    process: Option<Pid>,
    is_group: bool,
}

impl Running {
    fn send(&self, signal: Signal) {
        if let Some(process) = self.process {
            // Ignore an error: the command may have just ended.
            let _ = if self.is_group { kill_process_group(process, signal) } else { kill_process(process, signal) };
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.send(Signal::TERM);
    }
}
