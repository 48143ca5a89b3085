//! The process itself: its signals and limits, its panics, and its messages to systemd.

use std::{
    ffi::OsStr,
    io,
    panic::PanicHookInfo,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::platform;

/// The user's settings before [`harden`] changed them.
struct Inherited {
    umask: rustix::fs::Mode,
    core: Rlimit,
    files: Rlimit,
}

static INHERITED: OnceLock<Inherited> = OnceLock::new();

/// Finds a program as a shell does: a name without a slash is looked up in `dirs`, which has the form of `PATH`.
pub fn find_program(program: &Path, dirs: &OsStr) -> io::Result<PathBuf> {
    if program.as_os_str().as_encoded_bytes().contains(&b'/') {
        return check_runnable(program).map(|()| program.into());
    }
    let found = std::env::split_paths(dirs).map(|dir| dir.join(program)).find(|path| check_runnable(path).is_ok());
    found.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "program not found in PATH"))
}

pub fn check_runnable(path: &Path) -> io::Result<()> {
    rustix::fs::access(path, rustix::fs::Access::EXEC_OK)?;
    if path.is_file() { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) }
}

/// Protects the memory and files of the process. It turns off core dumps, keeps out debuggers of the same user, and
/// makes new files unreadable for others. It also raises the soft limit of open files to the hard limit, because every
/// connection is an open file. A server must not start if this fails. See [`platform`] for macOS.
pub fn harden() -> io::Result<()> {
    let core = getrlimit(Resource::Core);
    let files = getrlimit(Resource::Nofile);

    setrlimit(Resource::Core, Rlimit { current: Some(0), ..core })?;
    platform::forbid_memory_access()?;
    let umask = rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    setrlimit(Resource::Nofile, Rlimit { current: platform::choose_open_files_limit(), ..files })?;

    INHERITED.get_or_init(|| Inherited { umask, core, files });
    Ok(())
}

/// Undoes [`harden`] before `exec`, so that the new program starts with the user's own settings.
pub fn restore_inherited() -> io::Result<()> {
    let Some(Inherited { umask, core, files }) = INHERITED.get() else { return Ok(()) };
    rustix::process::umask(*umask);
    setrlimit(Resource::Core, *core)?;
    setrlimit(Resource::Nofile, *files)?;
    Ok(())
}

/// Runs `start` under the user's original umask, so that a child process creates files as the user expects.
pub fn with_inherited_umask<T>(start: impl FnOnce() -> T) -> T {
    let Some(Inherited { umask, .. }) = INHERITED.get() else { return start() };
    let hardened = rustix::process::umask(*umask);
    let started = start();
    rustix::process::umask(hardened);
    started
}

/// How a process handles SIGHUP, which is sent both when a terminal closes and, by convention, to rotate logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hangup {
    /// Exit together with the terminal.
    Ends,
    /// Keep running, as a server does.
    Ignored,
    /// Keep running, and deliver the signal through [`Hangups`].
    Reloads,
}

/// Receives SIGHUP. A signal that arrives before [`Hangups::wait`] is called is not lost.
#[derive(Debug)]
pub struct Hangups(tokio::signal::unix::Signal);

impl Hangups {
    /// Call this on a tokio runtime.
    pub fn listen() -> io::Result<Self> {
        signal(SignalKind::hangup()).map(Self)
    }

    /// Waits for the next signal. It is safe to cancel.
    pub async fn wait(&mut self) {
        if self.0.recv().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}

/// Signals that start a graceful shutdown.
const STOP_SIGNALS: [SignalKind; 3] = [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::quit()];
/// Signals that are logged and ignored. Other servers treat them as commands, and without a handler each would kill the
/// process.
const IGNORED_SIGNALS: [SignalKind; 6] = [
    SignalKind::user_defined1(),
    SignalKind::user_defined2(),
    SignalKind::alarm(),
    SignalKind::io(),
    SignalKind::from_raw(Signal::VTALARM.as_raw()),
    SignalKind::from_raw(Signal::PROF.as_raw()),
];

/// Returns a token that SIGTERM, SIGINT and SIGQUIT cancel. A second such signal exits immediately with code 128 plus
/// the signal number. Other commonly sent signals are only logged. Must be called on a tokio runtime.
pub fn cancelled_by_signals(hangup: Hangup) -> io::Result<CancellationToken> {
    let token = CancellationToken::new();
    let sighup = (hangup != Hangup::Reloads).then_some(SignalKind::hangup());
    let sigpwr = platform::POWER_FAILURE.map(|signal| SignalKind::from_raw(signal.as_raw()));

    for kind in STOP_SIGNALS.into_iter().chain(IGNORED_SIGNALS).chain(sighup).chain(sigpwr) {
        let mut signals = signal(kind)?;
        let cancel = token.clone();
        let stops = STOP_SIGNALS.contains(&kind) || (kind == SignalKind::hangup() && hangup == Hangup::Ends);
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                if stops { stop_on_signal(kind, &cancel) } else { log_ignored_signal(kind) }
            }
        });
    }
    Ok(token)
}

fn stop_on_signal(kind: SignalKind, cancel: &CancellationToken) {
    let number = kind.as_raw_value();
    if cancel.is_cancelled() {
        tracing::warn!(signal = number, "received a second signal; exiting immediately");
        std::process::exit(128 + number);
    }
    tracing::info!(signal = number, "received a stop signal; shutting down gracefully");
    cancel.cancel();
}

fn log_ignored_signal(kind: SignalKind) {
    tracing::warn!(
        signal = kind.as_raw_value(),
        "ignored an unsupported signal; to apply a new configuration, restart the server"
    );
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
