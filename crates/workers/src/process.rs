//! One `workerd` with its sockets.

use std::{
    fs::File,
    io::{self, Seek, Write},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use rustix::fs::{MemfdFlags, memfd_create};
use seams::{Clock, timeout};
use tempfile::TempDir;
use tokio::process::{Child, ChildStderr, ChildStdout, Command};

use crate::logs::{LogLine, Logs, Pipe};

/// The sockets in the directory of a process. One leads to its main version, and the other to a service of ours.
pub(crate) const WORKER_SOCKET: &str = "worker";
pub(crate) const PROBE_SOCKET: &str = "probe";
const SOCKETS: usize = 2;
/// A start takes a tenth of a second, and longer on a busy machine and for each version.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const START_TIMEOUT_PER_NODE: Duration = Duration::from_millis(50);
/// A failed start is explained by at most this many of `workerd`'s messages.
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
    Ended(String),
    #[error("it did not start listening within {0:?}: check for a script that hangs at startup")]
    Late(Duration),
}

/// A `workerd` that listens. It is killed on drop.
pub(crate) struct Process {
    child: Child,
    /// The directory of its sockets, which is removed on drop.
    dir: TempDir,
}

impl Process {
    /// Starts `workerd` with a configuration that has this many versions, and waits until it listens in `dir`.
    pub(crate) async fn start(
        program: &Path,
        config: File,
        dir: TempDir,
        versions: usize,
        logs: Logs,
        clock: &dyn Clock,
    ) -> Result<Self, StartError> {
        let failed = |source| StartError::Spawn { program: program.to_owned(), source };
        let mut child = guarded_command(&find_program(program).map_err(failed)?)
            // The configuration holds secrets, so it is a file in memory. With `--control-fd` workerd tells where it
            // listens.
            .args(["serve", "/proc/self/fd/0", "--control-fd", "1"])
            .env_clear()
            .stdin(config)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Keep signals of the terminal away from it, because it must outlive the open requests.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        let (Some(out), Some(err)) = (child.stdout.take(), child.stderr.take()) else {
            return Err(StartError::Late(Duration::ZERO));
        };
        let mut out = Pipe::new(out);
        let mut err = Pipe::new(err);
        let within = START_TIMEOUT + START_TIMEOUT_PER_NODE * u32::try_from(versions).unwrap_or(u32::MAX);
        let listening = wait_until_listening(&mut child, &mut out, &mut err, &logs);
        timeout(clock, within, listening).await.ok_or(StartError::Late(within))??;
        tokio::spawn(async move {
            // Both end with the process.
            let out = logs.follow(out);
            let err = logs.follow(err);
            futures::join!(out, err);
        });
        Ok(Self { child, dir })
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Completes when it has ended by itself.
    pub(crate) async fn wait_for_exit(&mut self) -> String {
        match self.child.wait().await {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        }
    }
}

/// Returns the day of `workerd`'s release, such as `2026-04-26`. It knows all compatibility dates up to that day.
pub(crate) async fn read_release_date(program: &Path, clock: &dyn Clock) -> Option<String> {
    let mut command = Command::new(find_program(program).ok()?);
    let output =
        timeout(clock, START_TIMEOUT, command.arg("--version").env_clear().kill_on_drop(true).output()).await?.ok()?;
    let is_date = |word: &&str| word.split('-').map(str::len).eq([4, 2, 2]);
    String::from_utf8_lossy(&output.stdout).split_whitespace().find(is_date).map(str::to_owned)
}

/// Finds a program as a shell does.
fn find_program(program: &Path) -> io::Result<PathBuf> {
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let found = match program.components().count() {
        // A path without a slash.
        1 => std::env::split_paths(&dirs).map(|dir| dir.join(program)).find(|path| path.is_file()),
        _ => Some(program.to_owned()).filter(|path| path.is_file()),
    };
    found.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Ends a program when its parent is gone, even if that was killed. Part of util-linux.
const GUARD: &str = "/usr/bin/setpriv";

fn guarded_command(program: &Path) -> Command {
    if !Path::new(GUARD).is_file() {
        return Command::new(program);
    }
    let mut command = Command::new(GUARD);
    command.args(["--pdeathsig", "KILL", "--"]).arg(program);
    command
}

/// Waits until `workerd` listens at all sockets. If it exits first, its messages say why.
async fn wait_until_listening(
    child: &mut Child,
    out: &mut Pipe<ChildStdout>,
    err: &mut Pipe<ChildStderr>,
    logs: &Logs,
) -> Result<(), StartError> {
    let mut listening = 0;
    let mut messages = Vec::new();
    while listening < SOCKETS {
        let line = tokio::select! {
            Some(line) = out.next(logs) => line,
            Some(line) = err.next(logs) => line,
            else => break,
        };
        match line {
            LogLine::Listens => listening += 1,
            LogLine::Runtime { message } if messages.len() < MESSAGES_MAX => messages.push(message),
            LogLine::Runtime { .. } => {}
            line => logs.write(line),
        }
    }
    if listening == SOCKETS {
        messages.into_iter().for_each(|message| logs.write(LogLine::Runtime { message }));
        return Ok(());
    }
    if messages.is_empty() {
        let how = child.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string());
        messages.push(format!("workerd exited without a message ({how})"));
    }
    Err(StartError::Ended(messages.join("; ")))
}

pub(crate) fn create_memory_file(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("workerd", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}
