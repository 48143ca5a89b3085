//! Finds out which signals the command has not got yet.
//!
//! A terminal, `kill %1` and systemd signal the front, the supervisor and the command alike. `kill PID` and
//! `docker stop` signal only the front. The kernel does not tell a process which of these happened. So the front relays
//! each signal to the supervisor, which compares:
//!
//! | who got it | meaning |
//! |---|---|
//! | both, at the same time | it went to the whole group, so the command has it |
//! | only one of them | it must be passed on |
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

/// A signal to the front waits this long for its twin. The kernel signals a group at once, but systemd signals one
/// process after the other.
const WAIT_FOR_OWN: Duration = Duration::from_millis(100);
/// A signal to the supervisor waits longer, because a busy machine may not run the front at once.
const WAIT_FOR_RELAYED: Duration = Duration::from_millis(500);

/// These signals end no program.
const HARMLESS: [Signal; 4] = [Signal::WINCH, Signal::URG, Signal::CONT, Signal::TSTP];

fn list_handled() -> SigSet {
    let mut handled = SigSet::all();
    // SIGCHLD is about our own children. The other two stop a background job that uses its terminal, and must stop all
    // of it.
    for kept in [named::SIGCHLD, named::SIGTTIN, named::SIGTTOU] {
        handled.remove(kept);
    }
    handled
}

/// Blocks the signals in this thread, and in the threads and processes that it starts.
pub(super) fn block_all() -> io::Result<()> {
    Ok(list_handled().thread_block()?)
}

pub(super) fn unblock_all() -> io::Result<()> {
    Ok(list_handled().thread_unblock()?)
}

/// Lets SIGTSTP take its usual course, so that a shell sees its job stop. Returns when the process continues.
pub(super) fn suspend_process() -> io::Result<()> {
    let stop = SigSet::from(named::SIGTSTP);
    named::raise(named::SIGTSTP)?;
    stop.thread_unblock()?;
    Ok(stop.thread_block()?)
}

/// Sleeps until `moment`, or for ever.
pub(super) async fn sleep_until(moment: Option<Instant>) {
    match moment {
        Some(moment) => tokio::time::sleep_until(moment).await,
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
        // A failed write to stderr raises SIGPIPE or SIGXFSZ in the name of this process. That is nothing to the
        // command.
        let mut waiting =
            std::iter::from_fn(|| self.signals.read_signal().ok()?).filter(|info| info.ssi_pid != std::process::id());
        waiting.find_map(|info| Signal::from_raw(info.ssi_signo.cast_signed()))
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    Signal { signal: Signal, reached_group: bool },
    FrontDied,
}

/// Sorts the signals of the front and the supervisor into those that reached the group and those that did not.
pub(super) struct SignalSorter {
    own: SignalInbox,
    /// The front writes the number of each signal into this pipe. It is `None` once the front has died.
    relay: Option<pipe::Receiver>,
    unpaired: Unpaired,
    /// Bit `n - 1` is set if signal `n` was ignored at the start.
    ignored: u64,
}

impl SignalSorter {
    pub(super) fn new(relay: File) -> io::Result<Self> {
        let own = SignalInbox::new()?;
        let relay = Some(pipe::Receiver::from_file(relay)?);
        Ok(Self { own, relay, unpaired: Unpaired::default(), ignored: tree::read_ignored_signals()? })
    }

    /// Tells if this signal ends a command that does not handle it.
    pub(super) fn is_fatal(&self, signal: Signal) -> bool {
        !HARMLESS.contains(&signal) && self.ignored >> (signal.as_raw() - 1) & 1 == 0
    }

    pub(super) fn is_sorting(&self, signal: Signal) -> bool {
        self.unpaired.singles.iter().any(|one| one.signal == signal)
    }

    /// Notes that the signals that have come so far cannot have reached the command, because it has only just been
    /// started.
    pub(super) fn note_new_command(&mut self) {
        while let Some(signal) = self.own.take_waiting() {
            self.unpaired.add(signal, false);
        }
        self.unpaired.singles.iter_mut().for_each(|one| one.is_before_command = true);
    }

    /// Waits for the next signal. This is safe to cancel.
    pub(super) async fn next(&mut self) -> Arrival {
        loop {
            let (signal, is_relayed) = tokio::select! {
                biased;
                signal = self.own.next() => (signal, false),
                Some(read) = async { Some(self.relay.as_mut()?.read_u8().await) } => {
                    let Some(signal) = read.ok().and_then(|number| Signal::from_raw(number.into())) else {
                        self.relay = None;
                        return Arrival::FrontDied;
                    };
                    (signal, true)
                }
                () = sleep_until(self.unpaired.find_first_due()) => match self.unpaired.take_due(tree::is_parent_stopped()) {
                    Some(signal) => return Arrival::Signal { signal, reached_group: false },
                    None => continue,
                },
            };
            if let Some(arrival) = self.unpaired.pair(signal, is_relayed) {
                return arrival;
            }
        }
    }
}

/// The signals that only one of the two processes has got so far.
#[derive(Default)]
struct Unpaired {
    singles: Vec<Single>,
    /// The moment at which each signal was last paired, by its number.
    paired: BTreeMap<i32, Instant>,
}

struct Single {
    signal: Signal,
    is_relayed: bool,
    is_before_command: bool,
    /// The group got the same signal at about the same time, and the kernel would have merged the two. `timeout`
    /// signals like this.
    is_echo: bool,
    due: Instant,
}

impl Unpaired {
    /// Returns the signal if its twin has come before. Otherwise it lets the signal wait for its twin.
    fn pair(&mut self, signal: Signal, is_relayed: bool) -> Option<Arrival> {
        if signal == Signal::CONT {
            // The kernel drops a waiting stop, too. Otherwise the command would stop after the others have continued.
            self.singles.retain(|one| one.signal != Signal::TSTP);
        }
        if let Some(twin) = self.singles.iter().position(|one| one.signal == signal && one.is_relayed != is_relayed) {
            self.paired.insert(signal.as_raw(), Instant::now());
            self.singles.iter_mut().for_each(|one| one.is_echo |= one.signal == signal);
            return Some(Arrival::Signal { signal, reached_group: !self.singles.remove(twin).is_before_command });
        }
        self.add(signal, is_relayed);
        None
    }

    fn add(&mut self, signal: Signal, is_relayed: bool) {
        let due = Instant::now() + if is_relayed { WAIT_FOR_OWN } else { WAIT_FOR_RELAYED };
        let is_echo = self.paired.get(&signal.as_raw()).is_some_and(|moment| moment.elapsed() < WAIT_FOR_OWN);
        self.singles.push(Single { signal, is_relayed, is_before_command: false, is_echo, due });
    }

    fn find_first_due(&self) -> Option<Instant> {
        self.singles.iter().map(|one| one.due).min()
    }

    /// Removes the signal that is due first, and returns it if it must be passed on. A stopped front relays nothing, so
    /// the supervisor's own signals wait until it continues.
    fn take_due(&mut self, is_front_stopped: bool) -> Option<Signal> {
        let (index, first) = self.singles.iter_mut().enumerate().min_by_key(|(_, one)| one.due)?;
        if is_front_stopped && !first.is_relayed {
            first.due = Instant::now() + WAIT_FOR_RELAYED;
            return None;
        }
        Some(self.singles.remove(index)).filter(|one| !one.is_echo).map(|one| one.signal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_to_both_front_and_group_counts_once() {
        let mut unpaired = Unpaired::default();
        assert_eq!((unpaired.pair(Signal::TERM, true), unpaired.pair(Signal::TERM, true)), (None, None));
        assert_eq!(unpaired.pair(Signal::HUP, true), None);
        assert_eq!(
            unpaired.pair(Signal::TERM, false),
            Some(Arrival::Signal { signal: Signal::TERM, reached_group: true })
        );
        assert_eq!([unpaired.take_due(false), unpaired.take_due(false)], [None, Some(Signal::HUP)]);
    }
}
