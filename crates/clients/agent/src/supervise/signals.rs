//! Determines which signals must be forwarded to the command.
//!
//! A terminal, `kill %1` and systemd signal the front, the supervisor and the command alike. `kill PID` and
//! `docker stop` signal only the front. A single process cannot distinguish the two cases, so the front relays each
//! signal to the supervisor, which pairs it with its own:
//!
//! | received by | meaning |
//! |---|---|
//! | both, at the same time | it was sent to the whole group, so the command already has it |
//! | only one of them | it must be forwarded |
//!
//! Signals are blocked and read from a descriptor. No handler is set, so the command inherits which signals are
//! ignored, as under `nohup`.

use std::{collections::BTreeMap, fs::File, io, os::fd::AsFd, time::Duration};

use nix::sys::{
    signal::{self as named, SigSet},
    signalfd::{SfdFlags, SignalFd},
};
use rustix::process::Signal;
use rustix_libc_wrappers::process::SignalExt;
use tokio::{io::AsyncReadExt, net::unix::pipe, time::Instant};

use super::tree;

/// After the front process relays a signal, how long the supervisor waits to receive the same signal directly. The
/// kernel signals all processes of a group simultaneously, but systemd signals them one by one.
const WAIT_FOR_OWN: Duration = Duration::from_millis(100);
/// After the supervisor receives a signal directly, how long it waits for the front process to relay the same signal.
/// This is longer than `WAIT_FOR_OWN`, because a busy machine may be slow to schedule the front process.
const WAIT_FOR_RELAYED: Duration = Duration::from_millis(500);

/// Signals whose default action does not terminate a process.
const HARMLESS: [Signal; 4] = [Signal::WINCH, Signal::URG, Signal::CONT, Signal::TSTP];

fn list_handled() -> SigSet {
    let mut handled = SigSet::all();
    // Do not intercept these signals. SIGCHLD concerns our own children. SIGTTIN and SIGTTOU suspend a background job
    // that uses its terminal, and must suspend all its processes.
    for kept in [named::SIGCHLD, named::SIGTTIN, named::SIGTTOU] {
        handled.remove(kept);
    }
    handled
}

/// Whether `signal` terminates a command that does not handle it.
pub(super) fn is_fatal(signal: Signal) -> bool {
    !HARMLESS.contains(&signal) && !runtime::child::was_ignored(signal.as_raw())
}

/// Blocks the signals in this thread, and in the threads and processes that it starts.
pub(super) fn block_all() -> io::Result<()> {
    Ok(list_handled().thread_block()?)
}

/// Performs the default action of SIGTSTP, so that a shell sees its job stop. Returns when the process continues.
pub(super) fn suspend_process() -> io::Result<()> {
    let stop = SigSet::from(named::SIGTSTP);
    named::raise(named::SIGTSTP)?;
    stop.thread_unblock()?;
    Ok(stop.thread_block()?)
}

/// Sleeps until `deadline`, or forever if it is `None`.
pub(super) async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// The signals that others send to this process.
pub(super) struct SignalInbox {
    signals: SignalFd,
    /// A copy of the descriptor, only for waiting. tokio's type for pipes can watch any descriptor without `unsafe`.
    readiness: pipe::Receiver,
}

impl SignalInbox {
    pub(super) fn new() -> io::Result<Self> {
        let signals = SignalFd::with_flags(&list_handled(), SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        Ok(Self { readiness: pipe::Receiver::from_owned_fd_unchecked(signals.as_fd().try_clone_to_owned()?)?, signals })
    }

    pub(super) async fn next(&self) -> Signal {
        while self.readiness.readable().await.is_ok() {
            if let Ok(signal) = self.readiness.try_io(|| self.take_waiting().ok_or(io::ErrorKind::WouldBlock.into())) {
                return signal;
            }
        }
        // Waiting fails only while the runtime shuts down.
        std::future::pending().await
    }

    fn take_waiting(&self) -> Option<Signal> {
        // Skip signals from this process: a failed write to stderr raises SIGPIPE or SIGXFSZ, which do not concern the
        // command.
        let mut waiting =
            std::iter::from_fn(|| self.signals.read_signal().ok()?).filter(|info| info.ssi_pid != std::process::id());
        waiting.find_map(|info| Signal::from_raw(info.ssi_signo.cast_signed()))
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum SignalEvent {
    Signal { signal: Signal, reached_group: bool },
    FrontDied,
}

/// Decides whether each signal was sent to the whole process group. It was if both the supervisor and its parent, the
/// front process, received it.
pub(super) struct SignalClassifier {
    own: SignalInbox,
    /// The front writes the number of each signal into this pipe. It is `None` once the front has died.
    relay: Option<pipe::Receiver>,
    unpaired: Unpaired,
}

impl SignalClassifier {
    pub(super) fn new(relay: File) -> io::Result<Self> {
        let own = SignalInbox::new()?;
        let relay = Some(pipe::Receiver::from_file(relay)?);
        Ok(Self { own, relay, unpaired: Unpaired::default() })
    }

    pub(super) fn is_pending(&self, signal: Signal) -> bool {
        self.unpaired.signals.iter().any(|pending| pending.signal == signal)
    }

    /// Records that the command has just started, so the signals received so far cannot have reached it.
    pub(super) fn record_command_start(&mut self) {
        while let Some(signal) = self.own.take_waiting() {
            self.unpaired.add(signal, false);
        }
        for pending in &mut self.unpaired.signals {
            pending.is_before_command = true;
        }
    }

    /// Waits for the next signal. This is safe to cancel.
    pub(super) async fn next(&mut self) -> SignalEvent {
        loop {
            let (signal, is_relayed) = tokio::select! {
                biased;
                signal = self.own.next() => (signal, false),
                Some(read) = async { Some(self.relay.as_mut()?.read_u8().await) } => {
                    let Some(signal) = read.ok().and_then(|number| Signal::from_raw(number.into())) else {
                        self.relay = None;
                        return SignalEvent::FrontDied;
                    };
                    (signal, true)
                }
                () = sleep_until(self.unpaired.find_first_due()) => {
                    match self.unpaired.take_due(tree::is_parent_stopped()) {
                        Some(signal) => return SignalEvent::Signal { signal, reached_group: false },
                        None => continue,
                    }
                }
            };

            if let Some(event) = self.unpaired.pair(signal, is_relayed) {
                return event;
            }
        }
    }
}

/// The signals that either the front process or the supervisor has received so far, but not both.
#[derive(Default)]
struct Unpaired {
    signals: Vec<PendingSignal>,
    /// When each signal number last reached both the front process and the supervisor.
    paired: BTreeMap<i32, Instant>,
}

struct PendingSignal {
    signal: Signal,
    is_relayed: bool,
    is_before_command: bool,
    /// Whether the whole process group received the same signal at about the same time, in which case the kernel would
    /// have merged the two. The `timeout` command sends signals this way.
    is_duplicate: bool,
    due: Instant,
}

impl Unpaired {
    /// Returns an event if both the front process and the supervisor have now received `signal`. Otherwise queues the
    /// signal.
    fn pair(&mut self, signal: Signal, is_relayed: bool) -> Option<SignalEvent> {
        if signal == Signal::CONT {
            // SIGCONT cancels a pending SIGTSTP, as it does in the kernel. Otherwise the command would be suspended
            // after the rest of the job has resumed.
            self.signals.retain(|pending| pending.signal != Signal::TSTP);
        }

        if let Some(index) =
            self.signals.iter().position(|pending| pending.signal == signal && pending.is_relayed != is_relayed)
        {
            self.paired.insert(signal.as_raw(), Instant::now());
            for pending in &mut self.signals {
                pending.is_duplicate |= pending.signal == signal;
            }
            let matched = self.signals.remove(index);
            return Some(SignalEvent::Signal { signal, reached_group: !matched.is_before_command });
        }

        self.add(signal, is_relayed);
        None
    }

    fn add(&mut self, signal: Signal, is_relayed: bool) {
        let due = Instant::now() + if is_relayed { WAIT_FOR_OWN } else { WAIT_FOR_RELAYED };
        let is_duplicate = self.paired.get(&signal.as_raw()).is_some_and(|moment| moment.elapsed() < WAIT_FOR_OWN);
        self.signals.push(PendingSignal { signal, is_relayed, is_before_command: false, is_duplicate, due });
    }

    fn find_first_due(&self) -> Option<Instant> {
        self.signals.iter().map(|pending| pending.due).min()
    }

    /// Removes the queued signal with the earliest deadline, and returns it if it must be forwarded to the command. A
    /// suspended front process cannot relay signals, so a signal that only the supervisor received stays queued until
    /// the front process resumes.
    fn take_due(&mut self, is_front_stopped: bool) -> Option<Signal> {
        let (index, first) = self.signals.iter_mut().enumerate().min_by_key(|(_, pending)| pending.due)?;
        if is_front_stopped && !first.is_relayed {
            first.due = Instant::now() + WAIT_FOR_RELAYED;
            return None;
        }

        let pending = self.signals.remove(index);
        if pending.is_duplicate { None } else { Some(pending.signal) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_sent_to_both_process_and_its_group_counts_once() {
        let mut unpaired = Unpaired::default();
        assert_eq!((unpaired.pair(Signal::TERM, true), unpaired.pair(Signal::TERM, true)), (None, None));
        assert_eq!(unpaired.pair(Signal::HUP, true), None);

        assert_eq!(
            unpaired.pair(Signal::TERM, false),
            Some(SignalEvent::Signal { signal: Signal::TERM, reached_group: true })
        );
        assert_eq!([unpaired.take_due(false), unpaired.take_due(false)], [None, Some(Signal::HUP)]);
    }
}
