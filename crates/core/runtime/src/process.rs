//! The process itself: its limits, its panics, and its messages to systemd.

use std::{io, panic::PanicHookInfo};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;

use crate::platform;

/// Protects the memory and files of the process. It turns off core dumps, keeps out debuggers of the same user, and
/// makes new files unreadable for others. It also raises the soft limit of open files to the hard limit, because every
/// connection is an open file. A server must not start if this fails. See [`platform`] for macOS.
pub fn harden() -> io::Result<()> {
    let core = getrlimit(Resource::Core);
    let files = getrlimit(Resource::Nofile);

    setrlimit(Resource::Core, Rlimit { current: Some(0), ..core })?;
    platform::forbid_memory_access()?;
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    setrlimit(Resource::Nofile, Rlimit { current: platform::choose_open_files_limit(), ..files })?;
    Ok(())
}

/// Whether systemd started this process and expects a readiness notification. Such a process should wait for
/// unavailable dependencies instead of failing, because at boot no operator is there to retry.
pub fn is_systemd_service() -> bool {
    crate::variable("NOTIFY_SOCKET").is_some()
}

/// Tells systemd that the server is ready. Outside systemd this does nothing.
pub fn notify_ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Tells systemd why the server is not ready yet, and extends the startup timeout by `more`.
pub fn notify_waiting(status: &str, more: std::time::Duration) {
    let microseconds = more.as_micros().try_into().unwrap_or(u32::MAX);
    notify(&[
        NotifyState::Status(status.lines().next().unwrap_or_default()),
        NotifyState::ExtendTimeoutUsec(microseconds),
    ]);
}

/// Sets the line that `systemctl status` shows.
pub fn notify_status(status: &str) {
    notify(&[NotifyState::Status(status)]);
}

/// Tells systemd that the server is stopping.
pub fn notify_stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "could not report the state to systemd");
    }
}

/// Name prefixes of the threads on which a panic does not abort the process. These threads run sled, the on-disk
/// table's database, which can panic on a corrupt file. The node recovers by rebuilding the table.
/// Other threads must call sled through [`seams::contained`].
pub const TABLE_THREADS: &[&str] = &["table", "sled-"];

/// Makes panics abort the process. A panic means that an invariant is broken, so the node must stop serving.
///
/// The panic's location is logged. Its message is logged only if it is a literal, because a formatted message
/// could contain a value.
///
/// Two kinds of panics are only logged, because their callers catch them and rebuild what was touched: those within
/// [`seams::contained`], and those on threads whose name starts with a prefix in `contained`. Servers pass
/// [`TABLE_THREADS`].
pub fn install_panic_hook(contained: &'static [&'static str]) {
    std::panic::set_hook(Box::new(move |info| {
        let thread = std::thread::current();
        let thread = thread.name().unwrap_or("unnamed");
        let location = info.location().map_or_else(String::new, ToString::to_string);
        let message = safe_panic_message(info);

        if seams::is_contained() || contained.iter().any(|prefix| thread.starts_with(prefix)) {
            tracing::warn!(thread, place = location, message, "panic, contained");
            return;
        }
        tracing::error!(thread, place = location, message, "panic: an invariant is broken; stopping the process");
        std::process::abort();
    }));
}

/// Returns the panic message if it is a string literal, which cannot contain a secret, and otherwise a placeholder.
fn safe_panic_message(info: &PanicHookInfo<'_>) -> &'static str {
    info.payload()
        .downcast_ref::<&'static str>()
        .copied()
        .unwrap_or("withheld: the formatted message could contain a secret value")
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn formatted_panic_message_is_withheld() {
        static SEEN: Mutex<Vec<&str>> = Mutex::new(Vec::new());
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(|info| SEEN.lock().push(safe_panic_message(info))));

        let value = String::from("s3cret");
        let _ = std::panic::catch_unwind(|| panic!("a literal"));
        let _ = std::panic::catch_unwind(|| panic!("value {value}"));
        std::panic::set_hook(before);

        let seen = SEEN.lock().clone();
        assert!(seen.contains(&"a literal"), "{seen:?}");
        assert!(
            seen.iter().any(|message| message.starts_with("withheld"))
                && !seen.iter().any(|message| message.contains("s3cret"))
        );
    }
}
