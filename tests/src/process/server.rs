//! One running process, with its log and its health port.

use std::{
    net::SocketAddr,
    os::fd::OwnedFd,
    path::Path,
    process::{Command, ExitStatus, Stdio},
    time::Duration,
};

use bench::launcher::{Process, fetch_page};
use rustix::process::Signal;

use super::{binary, until};

/// A test that fails prints so many lines from the end of each log.
const TAIL_LINES: usize = 60;
/// The deadline for one answer from a health port.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A process of `cinnabar`. It is killed when this is dropped.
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
        Self::start_behind((&[], &binary()), name, (arguments, environment), log, health)
    }

    /// Like [`start`](Self::start), but with the words in `enter_command` before the command. They run it in another
    /// namespace.
    pub(super) fn start_behind(
        (enter_command, program): (&[String], &Path),
        name: &str,
        (arguments, environment): (&[&str], &[(&str, &str)]),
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
        let process = Process::start(&mut bare(&words, environment), log, None).expect("the binary starts");
        Self { name: name.to_owned(), process, health }
    }

    /// Starts an edge as systemd does behind two sockets, which the caller holds on to.
    pub fn start_edge_with_sockets(
        name: &str,
        (program, config, environment): (&Path, &Path, &[(&str, &str)]),
        sockets: [OwnedFd; 2],
        log: &Path,
        health: Option<SocketAddr>,
    ) -> Self {
        // Without `unsafe`, a child gets only the three standard files. The shell moves them to where systemd puts
        // sockets.
        let script =
            r#"exec 3<&0 4<&1 </dev/null >&2; export LISTEN_PID=$$ LISTEN_FDS=2; exec "$0" edge --config "$1""#;

        let mut command = bare(&["/bin/sh", "-c", script], environment);
        let process = Process::start(command.arg(program).arg(config), log, Some(sockets.map(Stdio::from)))
            .expect("the shell starts");
        Self { name: name.to_owned(), process, health }
    }

    /// Waits until `/readyz` answers with 200. The test fails if the process ends before that.
    pub(crate) async fn becomes_ready(&mut self) {
        let health = self.health.expect("a server has a health port");
        let name = self.name.clone();
        until(&format!("{name} to be ready"), async || {
            let response = http(health, "/readyz");
            // Ask this after the response has come. It is from this process only if the process still lives.
            if let Some(status) = self.exited() {
                panic!("{name} ended with {status}:\n{}", self.log());
            }
            match response {
                Ok((200, _)) => Ok(()),
                other => Err(format!("/readyz answers {other:?}")),
            }
        })
        .await;
    }

    pub fn pid(&self) -> u32 {
        self.process.child.id()
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns how the process ended, or none while it runs.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.process.child.try_wait().expect("a child can be asked")
    }

    /// Returns the whole log, with the output of earlier processes that had the same log.
    pub fn log(&self) -> String {
        self.process.read_log()
    }

    /// Returns the status and body of a page of the health port.
    pub fn health(&self, path: &str) -> std::io::Result<(u16, String)> {
        http(self.health.expect("a server has a health port"), path)
    }

    /// Like [`health`](Self::health), with another deadline.
    pub fn health_within(&self, path: &str, time: Duration) -> std::io::Result<(u16, String)> {
        fetch_page(self.health.ok_or(std::io::ErrorKind::NotConnected)?, path, time)
    }

    /// Sends SIGCONT. The process may be frozen, or already gone.
    pub(crate) fn wakes(&self) {
        let _ = self.process.signal(Signal::CONT);
    }

    /// Ends the process with `kill -9`, and waits until it is gone.
    pub fn kill(self) {
        drop(self);
    }

    /// Sends SIGTERM, and returns at once.
    pub fn terminate(&self) {
        self.send(Signal::TERM);
    }

    /// Sends SIGHUP, and returns at once.
    pub fn reload(&self) {
        self.send(Signal::HUP);
    }

    pub(super) fn send(&self, signal: Signal) {
        self.process.signal(signal).expect("the process can be signalled");
    }

    /// Waits until the process ends by itself.
    pub async fn ended(&mut self) -> ExitStatus {
        let name = self.name.clone();
        until(&format!("{name} to end"), async || self.exited().ok_or_else(|| "it runs".to_owned())).await
    }

    /// Sends SIGTERM, and returns how the process ended.
    pub async fn stop(mut self) -> ExitStatus {
        self.terminate();
        self.ended().await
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

/// Returns a command that runs the binary. It inherits no environment, so the settings of the person who runs the tests
/// change nothing.
pub fn command(arguments: &[&str], environment: &[(&str, &str)]) -> Command {
    let binary = binary().display().to_string();
    bare(&[&[binary.as_str()], arguments].concat(), environment)
}

pub(super) fn bare(words: &[&str], environment: &[(&str, &str)]) -> Command {
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).env_clear().env("CINNABAR_ANY_PORT", "1").envs(environment.iter().copied());
    command
}

/// Sends a GET request over plain HTTP/1, and returns the status and body of the response.
pub fn http(address: SocketAddr, path: &str) -> std::io::Result<(u16, String)> {
    fetch_page(address, path, RESPONSE_TIMEOUT)
}
