//! The settings that this process was started with, and changes for itself.

use std::{
    io,
    sync::atomic::{AtomicU64, Ordering},
};

use nix::sys::signal::{SigSet, Signal};
use rustix::{
    fs::{Mode, RawMode},
    process::{Resource, Rlimit, getrlimit, setrlimit, umask},
};
use serde::{Deserialize, Serialize};

use super::Role;

/// Bit `n - 1` is set if signal `n` was ignored before `main`. It stays zero where there is no `/proc`.
static IGNORED_AT_START: AtomicU64 = AtomicU64::new(0);

// By the time `main` runs, Rust has ignored SIGPIPE and forgotten what it was.
#[cfg(target_os = "linux")]
ctor::declarative::ctor! {
    #[ctor(unsafe)]
    fn record_ignored_signals() {
        let status = std::fs::read("/proc/self/status").unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
        IGNORED_AT_START.store(mask.unwrap_or(0), Ordering::Relaxed);
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Inherited {
    umask: RawMode,
    /// The soft limits. `None` means unlimited.
    core_bytes: Option<u64>,
    open_files: Option<u64>,
    blocked: Vec<i32>,
    ignored: u64,
}

impl Inherited {
    /// Call this before any thread starts, because reading the umask changes it for a moment.
    pub(super) fn capture() -> Self {
        let mode = umask(Mode::empty());
        umask(mode);

        let blocked = SigSet::thread_get_mask().unwrap_or_else(|_| SigSet::empty());
        Self {
            umask: mode.bits(),
            core_bytes: getrlimit(Resource::Core).current,
            open_files: getrlimit(Resource::Nofile).current,
            blocked: blocked.iter().map(|signal| signal as i32).collect(),
            ignored: IGNORED_AT_START.load(Ordering::Relaxed),
        }
    }

    pub(super) const fn ignores(&self, signal: i32) -> bool {
        self.ignored >> (signal - 1) & 1 == 1
    }

    /// Call this on the thread that is about to become another program.
    pub(super) fn restore(&self, role: Role) -> io::Result<()> {
        if role != Role::Confidential {
            umask(Mode::from_bits_retain(self.umask));
            set_soft_limit(Resource::Core, self.core_bytes)?;
        }
        set_soft_limit(Resource::Nofile, self.open_files)?;

        let blocked: SigSet = self.blocked.iter().filter_map(|number| Signal::try_from(*number).ok()).collect();
        // Setting the mask unblocks real-time signals, which `SigSet` cannot name.
        if !SigSet::thread_get_mask()?.iter().eq(blocked.iter()) {
            blocked.thread_set_mask()?;
        }
        Ok(())
    }
}

/// The hard limit may have been lowered since the start, with `prlimit`.
fn set_soft_limit(resource: Resource, wanted: Option<u64>) -> io::Result<()> {
    let maximum = getrlimit(resource).maximum;
    let current = wanted.into_iter().chain(maximum).min();
    Ok(setrlimit(resource, Rlimit { current, maximum })?)
}
