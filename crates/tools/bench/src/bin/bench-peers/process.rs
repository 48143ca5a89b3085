//! Runs the servers of other systems.

use std::{
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use launcher::Process;
use runtime::RealClock;
use seams::Clock;

/// The timeout of every wait.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);
/// The readiness poll interval, which limits the precision of startup times.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A server process of etcd, Vault or Redis, which is killed on drop.
pub(crate) struct Peer(Process);

impl Peer {
    /// Starts a program from the directory `programs`. Its output goes to `log`.
    pub(crate) fn start(programs: &Path, program: &str, arguments: &[String], log: &Path) -> Self {
        Self::run(command(&programs.join(program)).args(arguments), log)
    }

    pub(crate) fn run(command: &mut Command, log: &Path) -> Self {
        Self(
            Process::start(command, log, None)
                .unwrap_or_else(|error| panic!("cannot start {:?}: {error}", command.get_program())),
        )
    }

    pub(crate) fn pid(&self) -> u32 {
        self.0.child.id()
    }

    /// Panics with the server's output if it has exited.
    pub(crate) fn assert_running(&mut self) {
        if let Some(status) = self.0.child.try_wait().expect("the child's status") {
            panic!("a server exited with {status}:\n{}", self.0.read_log());
        }
    }
}

/// Builds a command with an empty environment.
pub(crate) fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear().stdin(Stdio::null());
    command
}

/// Returns the first line that the program prints for `--version`.
pub(crate) fn version(program: &Path) -> String {
    let output = command(program).arg("--version").output();
    let output = output.unwrap_or_else(|error| panic!("cannot start {}: {error}", program.display()));
    String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned()
}

/// Calls `check` until it returns a value. After [`TIMEOUT`], it panics with the last error.
pub(crate) async fn wait_until<T>(what: &str, mut check: impl AsyncFnMut() -> Result<T, String>) -> T {
    let clock = RealClock::new();
    loop {
        match check().await {
            Ok(value) => return value,
            Err(error) => assert!(clock.monotonic() < TIMEOUT, "waited {TIMEOUT:?} in vain for {what}: {error}"),
        }
        clock.sleep(POLL_INTERVAL).await;
    }
}
