//! One `workerd` with its sockets.

use std::{
    fs::File,
    io::{self, Seek, Write},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use runtime::child::{self, Role};
use rustix::fs::{MemfdFlags, memfd_create};
use seams::{Clock, timeout};
use tempfile::TempDir;
use tokio::process::{Child, ChildStderr, ChildStdout, Command};

use crate::logs::{LogLine, Logs, Pipe};

/// The file names of a process's two sockets: one for requests to the worker, and one for liveness probes.
pub(crate) const WORKER_SOCKET: &str = "worker";
pub(crate) const PROBE_SOCKET: &str = "probe";
const SOCKET_COUNT: usize = 2;
/// The base timeout for `workerd` to start listening. A start takes about 100 ms, and longer on a busy machine or with
/// more versions.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const START_TIMEOUT_PER_VERSION: Duration = Duration::from_millis(50);
/// The maximum number of `workerd` messages in a start error.
const MESSAGES_MAX: usize = 5;

#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error("cannot start {}: {source}; set workerd.program to the workerd binary (bin/workerd in the npm package \
         @cloudflare/workerd-linux-64)", program.display())]
    Spawn { program: PathBuf, source: io::Error },
    #[error("cannot prepare workerd's sockets and configuration: {0}")]
    Prepare(io::Error),
    /// `workerd` exited during its start, with this message.
    #[error("{0}")]
    Exited(String),
    #[error("it did not start listening within {0:?}: check for a script that hangs at startup")]
    TimedOut(Duration),
}

/// A listening `workerd`, which is killed on drop.
pub(crate) struct Process {
    child: Child,
    /// The directory of its sockets, which is removed on drop.
    dir: TempDir,
}

impl Process {
    /// Starts `workerd` and waits until it listens in `dir`. `versions` is the number of versions in `config`.
    pub(crate) async fn start(
        program: &Path,
        config: File,
        dir: TempDir,
        versions: usize,
        logs: Logs,
        clock: &dyn Clock,
    ) -> Result<Self, StartError> {
        let failed = |source| StartError::Spawn { program: program.to_owned(), source };
        let mut child = prepare_command(program)
            .map_err(failed)?
            // The configuration contains secrets, so it is an in-memory file. With `--control-fd`, workerd reports each
            // socket that it listens on.
            .args(["serve", "/proc/self/fd/0", "--control-fd", "1"])
            .stdin(config)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Use a separate process group, so that Ctrl-C does not kill workerd before in-flight requests finish.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;

        let (Some(out), Some(err)) = (child.stdout.take(), child.stderr.take()) else {
            return Err(StartError::TimedOut(Duration::ZERO));
        };
        let mut out = Pipe::new(out);
        let mut err = Pipe::new(err);

        let start_timeout = START_TIMEOUT + START_TIMEOUT_PER_VERSION * u32::try_from(versions).unwrap_or(u32::MAX);
        let listening = wait_until_listening(&mut child, &mut out, &mut err, &logs);
        timeout(clock, start_timeout, listening).await.ok_or(StartError::TimedOut(start_timeout))??;

        tokio::spawn(async move {
            // Forward the output to our log until the process exits and closes both pipes.
            let out = logs.follow(out);
            let err = logs.follow(err);
            futures::join!(out, err);
        });
        Ok(Self { child, dir })
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Waits for the process to exit, and describes its exit status.
    pub(crate) async fn wait_for_exit(&mut self) -> String {
        match self.child.wait().await {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        }
    }
}

/// Returns `workerd`'s release date, such as `2026-04-26`. It supports all compatibility dates up to that one.
pub(crate) async fn read_release_date(program: &Path, clock: &dyn Clock) -> Option<String> {
    let mut command = prepare_command(program).ok()?;
    let output = timeout(clock, START_TIMEOUT, command.arg("--version").kill_on_drop(true).output()).await?.ok()?;

    let is_date = |word: &&str| word.split('-').map(str::len).eq([4, 2, 2]);
    String::from_utf8_lossy(&output.stdout).split_whitespace().find(is_date).map(str::to_owned)
}

/// `workerd` gets an empty environment, because it runs untrusted code.
fn prepare_command(program: &Path) -> io::Result<Command> {
    let mut command = child::prepare_plain(child::find_program(program.as_ref(), None)?, Role::Confidential)?;
    child::clear_variables(&mut command);
    Ok(command.into())
}

/// Waits until `workerd` listens on all sockets. If it exits first, the error contains its messages.
async fn wait_until_listening(
    child: &mut Child,
    out: &mut Pipe<ChildStdout>,
    err: &mut Pipe<ChildStderr>,
    logs: &Logs,
) -> Result<(), StartError> {
    let mut listening = 0;
    let mut messages = Vec::new();
    while listening < SOCKET_COUNT {
        let line = tokio::select! {
            Some(line) = out.next(logs) => line,
            Some(line) = err.next(logs) => line,
            else => break,
        };
        match line {
            LogLine::Listening => listening += 1,
            LogLine::Runtime { message } if messages.len() < MESSAGES_MAX => messages.push(message),
            LogLine::Runtime { .. } => {}
            line => logs.write(line),
        }
    }

    if listening == SOCKET_COUNT {
        for message in messages {
            logs.write(LogLine::Runtime { message });
        }
        return Ok(());
    }

    if messages.is_empty() {
        let exit_status = child.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string());
        messages.push(format!("workerd exited without a message ({exit_status})"));
    }
    Err(StartError::Exited(messages.join("; ")))
}

pub(crate) fn create_memory_file(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("workerd", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}
