//! Runs a node as a separate process, and reads its readiness and its metrics.

use std::{
    fs, io,
    net::SocketAddr,
    os::unix::fs::MetadataExt,
    path::Path,
    process::{Command, Output, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use runtime::RealClock;
use rustix::process::{Pid, Signal, setpriority_process};
use seams::Clock;

const METRIC_PREFIX: &str = "cinnabar";
/// The readiness poll interval, which limits the precision of startup times.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The timeout of a request to a health port.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node may take to become ready, or to exit.
const TIMEOUT: Duration = Duration::from_secs(300);
const LOWEST_PRIORITY: i32 = 19;
/// Show this many lines of a node's log if the node fails.
const TAIL_LINES: usize = 8;

/// A running node, which is killed on drop.
pub(crate) struct Process {
    server: launcher::Process,
    health: SocketAddr,
    clock: RealClock,
    started: Duration,
}

impl Process {
    /// Starts a node, and appends what it prints to `log`.
    pub(crate) fn start(command: &mut Command, log: &Path, health: SocketAddr, clock: RealClock) -> Result<Self> {
        let started = clock.monotonic();
        let server = launcher::Process::start(command, log, None).context("cannot start a node")?;
        Ok(Self { server, health, clock, started })
    }

    /// Waits until `path` on the node's health port returns 200. Returns the time since the process started.
    pub(crate) async fn wait_for_ok(&mut self, path: &str) -> Result<Duration> {
        self.poll_for_ok(path, POLL_INTERVAL).await
    }

    /// Like [`Process::wait_for_ok`], with a custom poll interval.
    pub(crate) async fn poll_for_ok(&mut self, path: &str, interval: Duration) -> Result<Duration> {
        let deadline = self.clock.monotonic() + TIMEOUT;
        loop {
            let response = self.health(path).await;
            let now = self.clock.monotonic();
            if let Some(status) = self.server.child.try_wait()? {
                bail!("a node exited with {status}:\n{}", self.server.read_tail(TAIL_LINES));
            }

            match response {
                Ok((200, _)) => return Ok(now - self.started),
                Ok((_, body)) if now > deadline => {
                    bail!("a node did not become ready:\n{body}\n{}", self.server.read_tail(TAIL_LINES))
                }
                Err(error) if now > deadline => {
                    bail!("a node is not responding: {error}\n{}", self.server.read_tail(TAIL_LINES))
                }
                _ => self.clock.sleep(interval).await,
            }
        }
    }

    /// Sends SIGTERM, and waits for the node to exit.
    pub(crate) async fn stop(mut self) -> Result<()> {
        self.server.signal(Signal::TERM).context("cannot signal a node")?;

        let deadline = self.clock.monotonic() + TIMEOUT;
        while self.server.child.try_wait()?.is_none() {
            ensure!(self.clock.monotonic() < deadline, "a node did not exit:\n{}", self.server.read_tail(TAIL_LINES));
            self.clock.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(crate) async fn metrics(&self) -> Result<Metrics> {
        let (status, text) = self.health("/metrics").await.context("cannot fetch a node's metrics")?;
        ensure!(status == 200, "a node's metrics endpoint returned {status}");
        Ok(Metrics(text))
    }

    /// Lowers the node's CPU priority. Call this right after startup, because it affects only the main thread and
    /// threads that are spawned later.
    pub(crate) fn lower_priority(&self) -> Result<()> {
        setpriority_process(Some(Pid::from_child(&self.server.child)), LOWEST_PRIORITY)
            .context("cannot lower the priority of a node")
    }

    pub(crate) fn pid(&self) -> u32 {
        self.server.child.id()
    }

    async fn health(&self, path: &str) -> io::Result<(u16, String)> {
        let address = self.health;
        let path = path.to_owned();
        tokio::task::spawn_blocking(move || launcher::fetch_page(address, &path, RESPONSE_TIMEOUT)).await?
    }
}

/// The text of a `/metrics` page.
pub(crate) struct Metrics(String);

impl Metrics {
    /// Returns a metric's value, or 0 if the page does not have it yet. `name` is what follows `cinnabar_` on the page,
    /// including labels.
    pub(crate) fn value(&self, name: &str) -> f64 {
        self.0
            .lines()
            .find_map(|line| {
                line.strip_prefix(METRIC_PREFIX)?
                    .strip_prefix('_')?
                    .strip_prefix(name)?
                    .strip_prefix(' ')?
                    .trim()
                    .parse()
                    .ok()
            })
            .unwrap_or_default()
    }
}

/// Runs `command` with `contexts` as its context file, and waits for it to exit.
pub(crate) async fn run(mut command: Command, arguments: &[&str], contexts: &Path) -> Result<()> {
    command.args(arguments).env("CINNABAR_CONFIG", contexts).stdin(Stdio::null());
    let what = arguments.iter().take(2).copied().collect::<Vec<_>>().join(" ");

    let output = tokio::task::spawn_blocking(move || command.output()).await?;
    let Output { status, stderr, .. } = output.with_context(|| format!("cannot run `cinnabar {what}`"))?;
    ensure!(status.success(), "`cinnabar {what}` exited with {status}: {}", String::from_utf8_lossy(&stderr).trim());
    Ok(())
}

/// Returns how many bytes are allocated for a directory on its disk. Files that vanish meanwhile do not count.
pub fn disk_bytes(dir: &Path) -> u64 {
    /// The unit of `st_blocks` in bytes, which is the same on every file system.
    const BLOCK: u64 = 512;

    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    let sizes = entries.flatten().filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { disk_bytes(&entry.path()) } else { metadata.blocks() * BLOCK })
    });
    sizes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_lookup_matches_full_name_and_labels() {
        let page = ["# TYPE a_total counter", "a_total_more 9", "a_total{log=\"raft\"} 7", "b_seconds_sum 0.25"]
            .map(|line| format!("{METRIC_PREFIX}_{line}"))
            .join("\n");
        let metrics = Metrics(page);

        assert_eq!(
            ["a_total{log=\"raft\"}", "b_seconds_sum", "a_total", "c"].map(|name| metrics.value(name)),
            [7.0, 0.25, 0.0, 0.0]
        );
    }

    #[test]
    fn disk_bytes_includes_subdirectories() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("below")).unwrap();
        let before = disk_bytes(dir.path());

        fs::write(dir.path().join("below/file"), vec![7; 10_000]).unwrap();
        fs::File::open(dir.path().join("below/file")).unwrap().sync_all().unwrap();

        assert!(disk_bytes(dir.path()) >= before + 10_000);
        assert_eq!(disk_bytes(&dir.path().join("absent")), 0);
    }
}
