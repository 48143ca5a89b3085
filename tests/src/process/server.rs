//! One running process, with its log and its health port.

use std::{
    net::SocketAddr,
    os::fd::OwnedFd,
    path::Path,
    process::{Command, ExitStatus, Stdio},
    time::Duration,
};

use launcher::{Process, fetch_page};
use rustix::process::Signal;

use super::{binary, until};

/// Number of trailing log lines printed when a test fails.
const TAIL_LINES: usize = 60;
/// Timeout for a request to a health port.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A `cinnabar` process that is killed on drop.
pub struct Server {
    name: String,
    process: Process,
    health: Option<SocketAddr>,
}

impl Server {
    /// Starts `cinnabar ARGUMENTS`. Everything that it prints is appended to `log`.
    pub fn start(
        name: &str,
        arguments: &[&str],
        environment: &[(&str, &str)],
        log: &Path,
        health: Option<SocketAddr>,
    ) -> Self {
        Self::start_with_prefix(&[], &binary(), name, arguments, environment, log, health)
    }

    /// Like [`start`](Self::start), but for any `program`. `enter_command` may run it in another namespace.
    pub fn start_with_prefix(
        enter_command: &[String],
        program: &Path,
        name: &str,
        arguments: &[&str],
        environment: &[(&str, &str)],
        log: &Path,
        health: Option<SocketAddr>,
    ) -> Self {
        let binary = program.display().to_string();
        let words: Vec<&str> = enter_command
            .iter()
            .map(String::as_str)
            .chain([binary.as_str()])
            .chain(arguments.iter().copied())
            .collect();

        let process = Process::start(&mut clean_command(&words, environment), log, None).expect("the binary starts");
        Self { name: name.to_owned(), process, health }
    }

    /// Starts an edge with systemd-style socket activation. The caller keeps both sockets open.
    pub fn start_edge_with_sockets(
        name: &str,
        program: &Path,
        config: &Path,
        environment: &[(&str, &str)],
        sockets: [OwnedFd; 2],
        log: &Path,
        health: Option<SocketAddr>,
    ) -> Self {
        // Without `unsafe`, only stdio can be passed to a child. The shell moves the sockets to descriptors 3 and 4, as
        // systemd passes them.
        let script =
            r#"exec 3<&0 4<&1 </dev/null >&2; export LISTEN_PID=$$ LISTEN_FDS=2; exec "$0" server edge --config "$1""#;

        let mut command = clean_command(&["/bin/sh", "-c", script], environment);
        let process = Process::start(command.arg(program).arg(config), log, Some(sockets.map(Stdio::from)))
            .expect("the shell starts");
        Self { name: name.to_owned(), process, health }
    }

    /// Waits until `/readyz` returns 200. Panics if the process exits first.
    pub(crate) async fn until_ready(&mut self) {
        let health = self.health.expect("a server has a health port");
        let name = self.name.clone();

        until(&format!("{name} to be ready"), async || {
            let response = http(health, "/readyz");
            // Check after the request: the response came from this process only if it is still alive.
            if let Some(status) = self.exited() {
                panic!("{name} exited with {status}:\n{}", self.log());
            }
            match response {
                Ok((200, _)) => Ok(()),
                other => Err(format!("/readyz returned {other:?}")),
            }
        })
        .await;
    }

    pub fn pid(&self) -> u32 {
        self.process.child.id()
    }

    /// Reads a field of the process's status in `/proc`, such as `VmRSS:`.
    pub fn read_memory_bytes(&self, field: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("the process runs");
        let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("its memory");
        line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") << 10
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the exit status, or `None` while the process is running.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.process.child.try_wait().expect("the child's status")
    }

    /// Returns the whole log, including the output of earlier processes that used the same file.
    pub fn log(&self) -> String {
        self.process.read_log()
    }

    /// Returns the status and body of a page of the health port.
    pub fn health(&self, path: &str) -> std::io::Result<(u16, String)> {
        http(self.health.expect("a server has a health port"), path)
    }

    /// Like [`health`](Self::health), with a custom timeout.
    pub fn health_within(&self, path: &str, timeout: Duration) -> std::io::Result<(u16, String)> {
        fetch_page(self.health.ok_or(std::io::ErrorKind::NotConnected)?, path, timeout)
    }

    /// Sends SIGCONT. The process may be frozen, or already gone.
    pub(crate) fn resume(&self) {
        let _ = self.process.signal(Signal::CONT);
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub fn kill(self) {
        drop(self);
    }

    /// Sends SIGTERM, and returns immediately.
    pub fn terminate(&self) {
        self.send(Signal::TERM);
    }

    /// Sends SIGHUP, and returns immediately.
    pub fn reload(&self) {
        self.send(Signal::HUP);
    }

    pub(super) fn send(&self, signal: Signal) {
        self.process.signal(signal).expect("the process can be signalled");
    }

    /// Waits for the process to exit on its own.
    pub async fn until_exit(&mut self) -> ExitStatus {
        let name = self.name.clone();
        until(&format!("{name} to end"), async || self.exited().ok_or_else(|| "still running".to_owned())).await
    }

    /// Sends SIGTERM, and returns the exit status.
    pub async fn stop(mut self) -> ExitStatus {
        self.terminate();
        self.until_exit().await
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let tail = self.process.read_tail(TAIL_LINES);
            eprintln!("---- the end of what {} printed ----\n{tail}\n----", self.name);
        }
    }
}

/// Returns a command that runs the binary in a clean environment, so the developer's settings have no effect.
pub fn command(arguments: &[&str], environment: &[(&str, &str)]) -> Command {
    let binary = binary().display().to_string();
    clean_command(&[&[binary.as_str()], arguments].concat(), environment)
}

pub(super) fn clean_command(words: &[&str], environment: &[(&str, &str)]) -> Command {
    let mut command = Command::new(words[0]);
    // `init` and `join` must not find the host's TPM.
    command
        .args(&words[1..])
        .env_clear()
        .env("CINNABAR_ANY_PORT", "1")
        .env("TPM2TOOLS_TCTI", "none")
        .envs(environment.iter().copied());
    command
}

/// Sends a GET request over plain HTTP/1, and returns the status and body of the response.
pub fn http(address: SocketAddr, path: &str) -> std::io::Result<(u16, String)> {
    fetch_page(address, path, RESPONSE_TIMEOUT)
}
