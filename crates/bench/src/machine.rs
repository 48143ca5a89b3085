//! Asks Linux about the machine and about this process.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use rustix::time::{ClockId, clock_gettime};

pub(crate) fn own_program() -> Result<PathBuf> {
    std::env::current_exe().context("cannot find the path of this binary")
}

/// Returns the processor's name.
pub(crate) fn processor() -> String {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let name = text.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    name.map_or_else(|| "unknown processor".to_owned(), |(_, name)| name.trim().to_owned())
}

/// Returns the type of the file system that holds a directory, and its device.
pub fn file_system(dir: &Path) -> String {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mount = |line: &str| {
        let mut parts = line.split(' ');
        let device = parts.next()?;
        let at = parts.next()?;
        let kind = parts.next()?;
        dir.starts_with(at).then(|| (at.len(), format!("{kind} on {device}")))
    };
    // The longest mount point that matches holds the directory. If several are equal, the last one mounted lies on top.
    mounts
        .lines()
        .filter_map(mount)
        .max_by_key(|(length, _)| *length)
        .map_or_else(|| "unknown".to_owned(), |(_, text)| text)
}

/// Returns the time that all cores have spent in this process.
pub fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
}
