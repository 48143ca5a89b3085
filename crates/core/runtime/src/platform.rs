//! All that the client does differently on Linux and macOS. `docs/reference/client.md` describes it for users.

use std::{io, path::PathBuf};

use nix::sys::signal::Signal;
use rustix::{
    process::{Resource, getrlimit},
    time::ClockId,
};

use crate::variable;

const IS_LINUX: bool = cfg!(target_os = "linux");

/// Whether `/proc` shows other processes and their descriptors.
pub const HAS_PROC: bool = IS_LINUX;

/// A monotonic clock that continues while the machine sleeps.
pub(crate) const BOOT_CLOCK: ClockId = cfg_select! {
    target_os = "linux" => { ClockId::Boottime }
    _ => { ClockId::Monotonic }
};

pub(crate) const POWER_FAILURE: Option<Signal> = cfg_select! {
    target_os = "linux" => { Some(Signal::SIGPWR) }
    _ => { None }
};

/// Keeps out debuggers of the same user, and crash handlers that ignore the limit on core dumps. macOS obeys that limit,
/// and has no such switch that ends with `exec`: `PT_DENY_ATTACH` would also apply to the user's program.
pub(crate) fn forbid_memory_access() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
    Ok(())
}

/// On Linux, the path leads to the running program even after an upgrade has replaced its file.
pub(crate) fn find_own_program() -> io::Result<PathBuf> {
    if IS_LINUX { Ok("/proc/self/exe".into()) } else { std::env::current_exe() }
}

/// Has the kernel kill this process when the thread that started it exits, even by SIGKILL. macOS cannot do that.
pub(crate) fn die_with_parent() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    Ok(())
}

/// The soft limit of open files to use. On macOS, setrlimit(2) may reject the hard limit, and only servers need it.
pub(crate) fn choose_open_files_limit() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    if IS_LINUX { limit.maximum } else { limit.current }
}

/// The space for a new program's arguments and environment, including their pointers.
pub fn find_arguments_bytes_max() -> usize {
    if !IS_LINUX {
        // `ARG_MAX` in sys/syslimits.h.
        return 1 << 20;
    }

    // See "Limits on size of arguments and environment" in execve(2).
    let stack = getrlimit(Resource::Stack).current.unwrap_or(u64::MAX);
    (stack / 4).clamp(128 << 10, 6 << 20) as usize
}

/// The program that opens a URL in the default browser, unless the user could not see its window.
pub fn find_browser_opener() -> Option<&'static str> {
    if IS_LINUX {
        let has_desktop = variable("DISPLAY").is_some() || variable("WAYLAND_DISPLAY").is_some();
        has_desktop.then_some("xdg-open")
    } else {
        variable("SSH_CONNECTION").is_none().then_some("open")
    }
}
