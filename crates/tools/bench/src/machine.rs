//! Queries Linux for information about the machine and this process.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use rustix::time::{ClockId, clock_gettime};

/// Returns the binary that runs the nodes which are separate processes: `CINNABAR_BINARY`, or the one beside this
/// program.
pub(crate) fn find_cinnabar() -> Result<PathBuf> {
    let path = match std::env::var_os("CINNABAR_BINARY") {
        Some(path) => PathBuf::from(path),
        None => std::env::current_exe().context("cannot find the path of this program")?.with_file_name("cinnabar"),
    };
    path.canonicalize().with_context(|| format!("cannot find {}: build it, or set CINNABAR_BINARY", path.display()))
}

pub(crate) fn cpu_model() -> String {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let name = text.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    name.map_or_else(|| "unknown processor".to_owned(), |(_, name)| name.trim().to_owned())
}

/// Returns the type of the file system that holds a directory, and its device.
pub fn file_system(dir: &Path) -> String {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();

    // The longest matching mount point wins. Among equals, the last mount shadows the earlier ones.
    mounts
        .lines()
        .filter_map(Mount::parse)
        .filter(|mount| dir.starts_with(mount.point))
        .max_by_key(|mount| mount.point.len())
        .map_or_else(|| "unknown".to_owned(), |Mount { kind, device, .. }| format!("{kind} on {device}"))
}

/// A line of `/proc/self/mounts`.
struct Mount<'a> {
    device: &'a str,
    point: &'a str,
    kind: &'a str,
}

impl<'a> Mount<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.split(' ');
        Some(Self { device: fields.next()?, point: fields.next()?, kind: fields.next()? })
    }
}

/// Returns this process's CPU time, summed over all cores.
pub fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
}
