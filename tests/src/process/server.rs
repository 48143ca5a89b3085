//! One running process, with its log and its health port.

use std::{
    fs::{self, OpenOptions},
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};

use super::{binary, until};

/// A test that fails prints so many lines from the end of each log.
const TAIL_LINES: usize = 60;
/// The deadline for one answer from a health port.
const ANSWERS_WITHIN: Duration = Duration::from_secs(10);

/// A process of `cinnabar`. It is killed when this is dropped.
pub struct Server {
    name: String,
    child: Child,
    log: PathBuf,
    health: Option<SocketAddr>,
}

impl Server {
    /// Starts `cinnabar ARGUMENTS`. Everything that it prints is appended to `log`.
    pub fn start(name: &str, arguments: &[&str], environment: &[(&str, &str)], log: &Path, health: Option<SocketAddr>) -> Self {
        Self::start_behind(&[], name, (arguments, environment), log, health)
    }

    /// Like [`start`](Self::start), but with the words in `enter_command` before the command. They run it in another namespace.
    pub(super) fn start_behind(
        enter_command: &[String],
        name: &str,
        (arguments, environment): (&[&str], &[(&str, &str)]),
        log: &Path,
        health: Option<SocketAddr>,
    ) -> Self {
        let output = OpenOptions::new().create(true).append(true).open(log).expect("the log can be written");
        let binary = binary().display().to_string();
        let words: Vec<&str> = enter_command.iter().map(String::as_str).chain([binary.as_str()]).chain(arguments.iter().copied()).collect();
        let child = bare(&words, environment)
            .stdin(Stdio::null())
            .stdout(output.try_clone().expect("a second handle"))
            .stderr(output)
            .spawn()
            .expect("the binary starts");
        Self { name: name.to_owned(), child, log: log.to_owned(), health }
    }

    /// Starts an edge as systemd does behind two sockets, which the caller holds on to.
    pub fn start_edge_with_sockets(
        name: &str,
        (config, environment): (&Path, &[(&str, &str)]),
        [first, second]: [OwnedFd; 2],
        log: &Path,
        health: Option<SocketAddr>,
    ) -> Self {
        // Without `unsafe`, a child gets only the three standard files. The shell moves them to where systemd puts sockets.
        let script = r#"exec 3<&0 4<&1 </dev/null >&2; export LISTEN_PID=$$ LISTEN_FDS=2; exec "$0" edge --config "$1""#;
        let output = OpenOptions::new().create(true).append(true).open(log).expect("the log can be written");
        let mut command = bare(&["/bin/sh", "-c", script], environment);
        let child = command.arg(binary()).arg(config).stdin(first).stdout(second).stderr(output).spawn().expect("the shell starts");
        Self { name: name.to_owned(), child, log: log.to_owned(), health }
    }

    /// Waits until `/readyz` answers with 200. The test fails if the process ends before that.
    pub(crate) async fn becomes_ready(&mut self) {
        let health = self.health.expect("a server has a health port");
        let name = self.name.clone();
        until(&format!("{name} to be ready"), async || {
            let answer = http(health, "/readyz");
            // Ask this after the answer has come. It is from this process only if the process still lives.
            if let Some(status) = self.exited() {
                panic!("{name} ended with {status}:\n{}", self.log());
            }
            match answer {
                Ok((200, _)) => Ok(()),
                other => Err(format!("/readyz answers {other:?}")),
            }
        })
        .await;
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns how the process ended, or none while it runs.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be asked")
    }

    /// Returns the whole log, with the output of earlier processes that had the same log.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).expect("the log can be read")).into_owned()
    }

    /// Returns the status and body of a page of the health port.
    pub fn health(&self, path: &str) -> std::io::Result<(u16, String)> {
        http(self.health.expect("a server has a health port"), path)
    }

    /// Like [`health`](Self::health), with another deadline.
    pub fn health_within(&self, path: &str, time: Duration) -> std::io::Result<(u16, String)> {
        http_within(self.health.ok_or(std::io::ErrorKind::NotConnected)?, path, time)
    }

    /// Sends SIGCONT. The process may be frozen, or already gone.
    pub(crate) fn wakes(&self) {
        if let Some(pid) = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::CONT);
        }
    }

    /// Ends the process with `kill -9`, and waits until it is gone.
    pub fn kill(mut self) {
        self.end();
    }

    /// Sends SIGTERM, and returns at once.
    pub fn terminate(&self) {
        self.send(Signal::TERM);
    }

    /// Sends SIGHUP, and returns at once.
    pub fn reload(&self) {
        self.send(Signal::HUP);
    }

    fn send(&self, signal: Signal) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).expect("a pid")).expect("a pid is not 0");
        kill_process(pid, signal).expect("the process can be signalled");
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

    fn end(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.end();
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<_> = log.lines().filter(|line| !line.contains("TRACE") && !line.contains("DEBUG")).collect();
            let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n");
            eprintln!("---- the end of what {} printed ----\n{tail}\n----", self.name);
        }
    }
}

/// Returns a command that runs the binary. It inherits no environment, so the settings of the person who runs the tests change nothing.
pub fn command(arguments: &[&str], environment: &[(&str, &str)]) -> Command {
    let binary = binary().display().to_string();
    bare(&[&[binary.as_str()], arguments].concat(), environment)
}

fn bare(words: &[&str], environment: &[(&str, &str)]) -> Command {
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).env_clear().env("CINNABAR_ANY_PORT", "1").envs(environment.iter().copied());
    command
}

/// Sends a GET request over plain HTTP/1, and returns the status and body of the answer.
pub fn http(address: SocketAddr, path: &str) -> std::io::Result<(u16, String)> {
    http_within(address, path, ANSWERS_WITHIN)
}

fn http_within(address: SocketAddr, path: &str, time: Duration) -> std::io::Result<(u16, String)> {
    let mut stream = TcpStream::connect_timeout(&address, time)?;
    stream.set_read_timeout(Some(time))?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let status = answer.split(' ').nth(1).and_then(|status| status.parse().ok());
    let status = status.ok_or_else(|| std::io::Error::other(format!("no HTTP answer: {answer:?}")))?;
    Ok((status, answer.split_once("\r\n\r\n").map_or_else(String::new, |(_, body)| body.to_owned())))
}
