//! Runs the servers of other systems.

use std::{
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use bench::launcher::Process;
use runtime::RealClock;
use seams::Clock;

/// Every wait ends after this time.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);
/// Ask a server this often whether it is ready. Start-up times are no more exact than this.
const POLL: Duration = Duration::from_millis(5);

/// Dropping it kills the server.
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

    /// Panics with the server's output if it has ended.
    pub(crate) fn must_run(&mut self) {
        if let Some(status) = self.0.child.try_wait().expect("a child can be asked") {
            panic!("a server ended with {status}:\n{}", self.0.read_log());
        }
    }
}

/// Prepares a program. It gets nothing from this process's environment.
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

/// Calls `look` until it returns a value. After [`TIMEOUT`], it panics with the last error.
pub(crate) async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Result<T, String>) -> T {
    let clock = RealClock::new();
    loop {
        match look().await {
            Ok(value) => return value,
            Err(why) => assert!(clock.monotonic() < TIMEOUT, "waited {TIMEOUT:?} in vain for {what}: {why}"),
        }
        clock.sleep(POLL).await;
    }
}
