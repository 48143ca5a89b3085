//! A server process and its log.

use std::{
    fs::{self, OpenOptions},
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};

/// A server process that is killed on drop.
pub struct Process {
    pub child: Child,
    log: PathBuf,
}

impl Process {
    /// Appends the output of the process to `log`. `pipes` replace its stdin and stdout.
    pub fn start(command: &mut Command, log: &Path, pipes: Option<[Stdio; 2]>) -> io::Result<Self> {
        let output = OpenOptions::new().create(true).append(true).open(log)?;
        let [stdin, stdout] = pipes.unwrap_or([Stdio::null(), output.try_clone()?.into()]);
        Ok(Self { child: command.stdin(stdin).stdout(stdout).stderr(output).spawn()?, log: log.to_owned() })
    }

    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Returns the whole log file, including the output of earlier processes that appended to it.
    pub fn read_log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the last lines of the log, without debug output.
    pub fn read_tail(&self, count: usize) -> String {
        let log = self.read_log();
        let lines: Vec<_> = log.lines().filter(|line| !line.contains("TRACE") && !line.contains("DEBUG")).collect();
        lines[lines.len().saturating_sub(count)..].join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a blocking GET request to a health port. Returns the status and body.
pub fn fetch_page(address: SocketAddr, path: &str, timeout: Duration) -> io::Result<(u16, String)> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    let mut response = String::new();
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut response)?;

    let status = response
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok())
        .ok_or(io::Error::other("no HTTP response"))?;
    Ok((status, response.split_once("\r\n\r\n").map_or_else(String::new, |(_, body)| body.to_owned())))
}
