//! Runs the servers of other systems, and reads how much processor time, memory and disk a server uses.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

/// Dropping it kills the server.
pub(super) struct Peer {
    child: Child,
    log: PathBuf,
}

impl Peer {
    /// Starts a program from the folder `programs`. Its output goes to `log`.
    pub(super) fn start(programs: &Path, program: &str, arguments: &[String], log: &Path) -> Self {
        let output = File::create(log).expect("a log");
        let mut command = command(programs, program);
        command.args(arguments).stdout(output.try_clone().expect("a second handle")).stderr(output);
        let child = command.spawn().unwrap_or_else(|error| panic!("cannot start {program}: {error}"));
        Self { child, log: log.to_owned() }
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Panics with the server's output if it has ended.
    pub(super) fn must_run(&mut self) {
        if let Some(status) = self.child.try_wait().expect("a child can be asked") {
            panic!("a server ended with {status}:\n{}", fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        // The server may have ended already, so ignore errors.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Prepares a program of the folder `programs`. It gets nothing from this process's environment.
fn command(programs: &Path, program: &str) -> Command {
    let mut command = Command::new(programs.join(program));
    command.env_clear().stdin(Stdio::null());
    command
}

/// Returns the first line that the program prints for `--version`.
pub(super) fn version(programs: &Path, program: &str) -> String {
    let output = command(programs, program).arg("--version").output();
    let output = output.unwrap_or_else(|error| panic!("cannot start {program}: {error}"));
    String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned()
}

/// Returns the processor time that these processes have used.
pub(super) fn processor_time(pids: &[u32]) -> Duration {
    let ticks: u64 = pids.iter().map(|pid| ticks(&fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default())).sum();
    Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second().max(1) as f64)
}

/// Adds user and system time, the 14th and 15th field. The 2nd field is the name in parentheses. It may contain blanks and parentheses, so
/// count from its end.
fn ticks(stat: &str) -> u64 {
    stat.rsplit_once(") ").map_or(0, |(_, rest)| rest.split(' ').skip(11).take(2).flat_map(str::parse::<u64>).sum())
}

/// Returns the bytes of RAM that these processes use.
pub(super) fn resident_bytes(pids: &[u32]) -> u64 {
    let of = |pid: &u32| {
        let text = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let kib = text.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim_end_matches("kB").trim().parse::<u64>().ok());
        kib.unwrap_or_default() << 10
    };
    pids.iter().map(of).sum()
}

/// Returns the bytes that the disk has allocated for a folder.
pub(super) fn disk_bytes(folder: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    /// `st_blocks` counts in this unit on every file system.
    const BLOCK: u64 = 512;
    let sizes = fs::read_dir(folder).into_iter().flatten().flatten().filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { disk_bytes(&entry.path()) } else { metadata.blocks() * BLOCK })
    });
    sizes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_time_is_read_past_a_name_with_blanks_and_parentheses() {
        assert_eq!(ticks("7 (a ) b) S 1 2 3 4 5 6 7 8 9 10 100 23 0 0"), 123);
        assert_eq!(ticks(""), 0);
    }
}
