//! One `workerd` with its sockets.

use std::{
    fs::File,
    io::{self, Seek, Write},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use futures::StreamExt;
use rustix::fs::{MemfdFlags, memfd_create};
use seams::{Clock, timeout};
use tempfile::TempDir;
use tokio::process::{Child, ChildStderr, ChildStdout, Command};
use tokio_util::codec::{FramedRead, LinesCodec};

use crate::logs::{LogLine, Logs};

/// A start takes a tenth of a second, and longer on a busy machine and for each version.
const START_WITHIN: Duration = Duration::from_secs(10);
const START_WITHIN_EACH: Duration = Duration::from_millis(50);
/// Open requests get this long to finish.
const DRAIN: Duration = Duration::from_secs(30);
/// Longer lines of a log are left out.
const LINE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error("cannot start {}: {source}; name it in workerd.program; the npm package @cloudflare/workerd-linux-64 has it as bin/workerd", program.display())]
    Spawn { program: PathBuf, source: io::Error },
    /// `workerd` exited during its start, with this message.
    #[error("workerd exited: {0}")]
    Ended(String),
    #[error("it did not listen within {0:?}: does a script run forever when it starts?")]
    Late(Duration),
}

/// A `workerd` that listens.
pub(crate) struct Process {
    child: Child,
    /// The folder of its sockets, which is removed on drop.
    _folder: TempDir,
}

type Lines<T> = FramedRead<T, LinesCodec>;

impl Process {
    /// Starts `workerd`, and waits until it listens on this many sockets in `folder`.
    pub(crate) async fn start(
        program: &Path,
        config: &str,
        folder: TempDir,
        sockets: usize,
        logs: Logs,
        clock: &dyn Clock,
    ) -> Result<Self, StartError> {
        let failed = |source| StartError::Spawn { program: program.to_owned(), source };
        let mut child = guarded_command(&find_program(program).map_err(failed)?)
            // The configuration holds secrets, so it is a file in memory. With `--control-fd` workerd tells where it listens.
            .args(["serve", "/proc/self/fd/0", "--control-fd", "1"])
            .env_clear()
            .stdin(Stdio::from(create_memory_file(config).map_err(failed)?))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Keep signals of the terminal away from it, because we stop it gracefully ourselves.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        let (Some(out), Some(err)) = (child.stdout.take(), child.stderr.take()) else { return Err(StartError::Late(Duration::ZERO)) };
        let codec = || LinesCodec::new_with_max_length(LINE_BYTES_MAX);
        let (mut out, mut err) = (FramedRead::new(out, codec()), FramedRead::new(err, codec()));
        let within = START_WITHIN + START_WITHIN_EACH * u32::try_from(sockets).unwrap_or(u32::MAX);
        timeout(clock, within, wait_until_listening(&mut out, &mut err, sockets, &logs)).await.ok_or(StartError::Late(within))??;
        tokio::spawn(async move {
            // Both end with the process.
            let (out, err) = (logs.follow(out), logs.follow(err));
            futures::join!(out, err);
        });
        Ok(Self { child, _folder: folder })
    }

    /// Completes when it has ended by itself.
    pub(crate) async fn wait_for_exit(&mut self) -> String {
        match self.child.wait().await {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        }
    }

    /// Lets open requests finish, and kills the process if that takes too long.
    pub(crate) async fn stop(mut self, clock: &dyn Clock) {
        if let Some(pid) = self.child.id().and_then(|pid| rustix::process::Pid::from_raw(pid.cast_signed())) {
            // It may have ended by itself.
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
        if timeout(clock, DRAIN, self.child.wait()).await.is_none() {
            drop(self.child.start_kill());
        }
    }
}

/// Finds a program as a shell does.
fn find_program(program: &Path) -> io::Result<PathBuf> {
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let found = match program.components().count() {
        // A path without a slash.
        1 => std::env::split_paths(&folders).map(|folder| folder.join(program)).find(|path| path.is_file()),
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

/// Waits until `workerd` listens on this many sockets. If it exits first, its last error says why.
async fn wait_until_listening(
    out: &mut Lines<ChildStdout>,
    err: &mut Lines<ChildStderr>,
    sockets: usize,
    logs: &Logs,
) -> Result<(), StartError> {
    let (mut listening, mut reason) = (0, None);
    while listening < sockets {
        tokio::select! {
            line = out.next() => match line {
                Some(Ok(line)) => match logs.read(&line) {
                    LogLine::Listens => listening += 1,
                    line => logs.write(line),
                },
                Some(Err(_)) => {}
                None => break,
            },
            Some(Ok(line)) = err.next() => match logs.read(&line) {
                LogLine::Runtime { message, .. } => reason = Some(message),
                line => logs.write(line),
            },
        }
    }
    if listening == sockets {
        return Ok(());
    }
    while let Some(Ok(line)) = err.next().await {
        if let LogLine::Runtime { message, .. } = logs.read(&line) {
            reason = Some(message);
        }
    }
    Err(StartError::Ended(reason.unwrap_or_else(|| "it gave no reason".to_owned())))
}

fn create_memory_file(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("workerd", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}
