//! Reads the CPU time and memory of other processes from `/proc`.
//!
//! The scheduler counts nanoseconds per thread, but discards the count when a thread exits. The per-process counter
//! includes exited threads, but has a resolution of 10 ms. So the per-thread counts are used, with the per-process
//! counter as a lower bound.

use std::{collections::BTreeMap, ffi::OsString, fs, time::Duration};

/// A reading of the CPU time of some processes.
pub(crate) struct Usage {
    pids: Vec<u32>,
    /// The CPU time of each thread in nanoseconds, by thread id.
    threads: BTreeMap<OsString, u64>,
    coarse: Duration,
}

impl Usage {
    pub(crate) fn read(pids: &[u32]) -> Self {
        let tasks =
            pids.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten());
        let threads = tasks.filter_map(|task| {
            let nanos = fs::read_to_string(task.path().join("schedstat")).ok()?.split(' ').next()?.parse().ok()?;
            Some((task.file_name(), nanos))
        });
        Self { pids: pids.to_vec(), threads: threads.collect(), coarse: coarse_cpu_time(pids) }
    }

    /// Returns the time that the processes have used since this reading.
    pub(crate) fn spent_since(&self) -> Duration {
        let now = Self::read(&self.pids);
        let fine = now
            .threads
            .iter()
            .map(|(thread, nanos)| nanos.saturating_sub(self.threads.get(thread).copied().unwrap_or(0)));

        // User time and system time are each rounded to a tick, so subtract two ticks per process to get a lower bound.
        let rounding = tick() * 2 * self.pids.len() as u32;
        Duration::from_nanos(fine.sum()).max(now.coarse.saturating_sub(self.coarse + rounding))
    }
}

/// Returns the CPU time of these processes, at the resolution of a clock tick.
pub fn coarse_cpu_time(pids: &[u32]) -> Duration {
    let ticks: u32 =
        pids.iter().map(|pid| count_ticks(&fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default())).sum();
    tick() * ticks
}

/// Adds user and system time, fields 14 and 15 of `/proc/PID/stat`. Parsing starts after field 2, the process name,
/// which may contain spaces and parentheses.
fn count_ticks(stat: &str) -> u32 {
    stat.rsplit_once(") ").map_or(0, |(_, rest)| rest.split(' ').skip(11).take(2).flat_map(str::parse::<u32>).sum())
}

fn tick() -> Duration {
    Duration::from_secs(1) / rustix::param::clock_ticks_per_second().max(1) as u32
}

/// Returns the resident memory of a process in bytes, now and at its peak.
pub fn memory(pid: u32) -> (u64, u64) {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kib = |name: &str| {
        text.lines().find_map(|line| line.strip_prefix(name)?.trim_end_matches("kB").trim().parse::<u64>().ok())
    };
    (kib("VmRSS:").unwrap_or_default() << 10, kib("VmHWM:").unwrap_or_default() << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_parser_accepts_unusual_process_names() {
        assert_eq!(count_ticks("7 (a ) b) S 1 2 3 4 5 6 7 8 9 10 100 23 0 0"), 123);
        assert_eq!(count_ticks(""), 0);
    }
}
