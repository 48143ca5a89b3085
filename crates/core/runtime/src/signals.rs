//! The one rule for signals, for every program that keeps running. Only `exec` differs: it passes signals on.
//!
//! | signal | effect |
//! |---|---|
//! | SIGTERM, SIGINT, SIGQUIT | Shuts down gracefully. A second one exits at once, with 128 plus its number. |
//! | SIGHUP | A service reloads its configuration. Any other command stops, unless under `nohup`. |
//! | SIGUSR1 and others that some servers treat as commands | None. It is logged. |
//!
//! The signals are blocked, and one thread waits for them. A handler would replace the fact that a signal was ignored,
//! which [children](crate::child) must inherit. The thread also responds while all others are stuck.

use std::{io, sync::OnceLock};

use nix::sys::signal::{SigSet, Signal, raise};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::platform;

const STOPPING: [Signal; 3] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGQUIT];
/// Each of these would kill the process. Without SIGXFSZ, a write beyond the file size limit fails as on a full disk.
const IGNORED: [Signal; 7] = [
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGALRM,
    Signal::SIGIO,
    Signal::SIGVTALRM,
    Signal::SIGPROF,
    Signal::SIGXFSZ,
];

static STOP: OnceLock<CancellationToken> = OnceLock::new();
static RELOAD: Notify = Notify::const_new();

/// How a process handles SIGHUP, which is sent both when a terminal closes and, by convention, to reload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hangup {
    /// Exit together with the terminal.
    Stops,
    /// Keep running, and wake [`wait_for_reload`].
    Reloads,
}

/// Applies the rule to this process. Call this before any other thread starts.
pub fn take_over(hangup: Hangup) -> io::Result<()> {
    let handled = STOPPING.into_iter().chain(IGNORED).chain([Signal::SIGHUP]).chain(platform::POWER_FAILURE);
    let handled: SigSet = handled.collect();
    handled.thread_block()?;

    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        while let Ok(signal) = handled.wait() {
            match signal {
                Signal::SIGHUP if hangup == Hangup::Reloads => RELOAD.notify_one(),
                Signal::SIGHUP if crate::child::was_ignored(signal as i32) => {}
                _ if signal == Signal::SIGHUP || STOPPING.contains(&signal) => stop(signal),
                _ => tracing::warn!(signal = signal as i32, "ignored an unsupported signal; SIGHUP reloads"),
            }
        }
    })?;
    Ok(())
}

/// Returns a token that a signal to stop cancels. Until the first call, such a signal has its usual effect.
pub fn listen_for_stop() -> CancellationToken {
    STOP.get_or_init(CancellationToken::new).clone()
}

/// Waits for SIGHUP. A signal that arrived before the call is not lost. This is safe to cancel.
pub async fn wait_for_reload() {
    RELOAD.notified().await;
}

/// Acts as on SIGINT, for a Ctrl-C that was read as a key.
pub fn interrupt() {
    stop(Signal::SIGINT);
}

fn stop(signal: Signal) {
    let number = signal as i32;
    match STOP.get() {
        None => {
            // This kills the process, unless it was started with the signal ignored.
            let mask = SigSet::from(signal).thread_swap_mask(nix::sys::signal::SigmaskHow::SIG_UNBLOCK);
            let _ = raise(signal);
            let _ = mask.and_then(|mask| mask.thread_set_mask());
        }
        Some(token) if token.is_cancelled() => {
            tracing::warn!(signal = number, "received a second signal; exiting immediately");
            std::process::exit(128 + number);
        }
        Some(token) => {
            tracing::info!(signal = number, "received a stop signal; shutting down gracefully");
            token.cancel();
        }
    }
}
