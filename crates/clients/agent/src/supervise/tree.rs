//! A child and all processes that it starts.
//!
//! This process is a subreaper: it adopts every orphaned descendant, whatever its session or group. The tree is
//! therefore exactly the descendants listed in `/proc`, and it is empty when no child is left to reap.
//!
//! The tree is stopped from the top, so that a server can let its workers finish their jobs. The child is signalled
//! first, and any other process when its parent has exited. No process is signalled twice. Only after a deadline do all
//! receive SIGTERM, and SIGKILL follows after [`KILL_DELAY`]. A leftover that ignores the signal will never stop, so
//! there is always a deadline once only such processes are left.

use std::{
    cell::RefCell,
    collections::{BTreeMap, HashSet},
    fs, io,
    path::Path,
    rc::Rc,
    time::Duration,
};

use cli_core::Output;
use rustix::{
    io::Errno,
    process::{self, Pid, Signal, WaitOptions, WaitStatus},
};
use tokio::{
    signal::unix::{self, SignalKind},
    sync::oneshot,
    time::Instant,
};

/// The deadline for whatever is left of a command that has exited or failed. It also reaches the child of a shell script
/// with a `trap`, which the shell runs only after that child has exited.
pub(super) const DEFAULT_DEADLINE: Duration = Duration::from_secs(20);
pub(super) const KILL_DELAY: Duration = Duration::from_secs(10);
/// How often to scan for new orphans while stopping. The kernel sends no notification for them.
const SWEEP_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct ProcessTree {
    exits: unix::Signal,
    out: Output,
    /// The deadline of a stop that is not for new values.
    grace: Duration,
    run: Run,
    pub(super) helper_exits: HelperExits,
}

/// Passes on the exit status of one other child, such as a health check, because the tree reaps all children.
#[derive(Clone, Default)]
pub(super) struct HelperExits(Rc<RefCell<Option<Helper>>>);

struct Helper {
    id: Pid,
    exit: oneshot::Sender<WaitStatus>,
}

impl HelperExits {
    pub(super) fn watch(&self, id: Pid) -> oneshot::Receiver<WaitStatus> {
        let (exit, receiver) = oneshot::channel();
        self.0.replace(Some(Helper { id, exit }));
        receiver
    }

    fn notify(&self, id: Pid, status: WaitStatus) {
        if let Some(helper) = self.0.borrow_mut().take_if(|helper| helper.id == id) {
            // The receiver is gone if the helper has timed out.
            let _ = helper.exit.send(status);
        }
    }
}

/// The state of one child and its descendants.
#[derive(Default)]
struct Run {
    /// `None` once the child has been reaped, because its PID may then be reused.
    child: Option<Pid>,
    status: Option<WaitStatus>,
    /// The processes that have already been asked to stop.
    terminated: HashSet<Pid>,
    /// The processes that were not ignoring SIGTERM when the stop began. One that does so later is already draining.
    listening: HashSet<Pid>,
    /// The other descendants that were ignoring the signal that they got.
    deaf: HashSet<Pid>,
    /// Whether `exec` itself has received SIGTERM.
    is_leaving: bool,
    /// The signal that asks a process to stop. It is set once the tree is stopping.
    stop_signal: Option<Signal>,
    next_sweep: Option<Instant>,
    /// When to send SIGTERM even to processes whose parents are still running.
    grace_end: Option<Instant>,
    kill_at: Option<Instant>,
    is_killing: bool,
}

impl ProcessTree {
    pub(super) fn new(out: Output, stop_timeout: Option<Duration>) -> io::Result<Self> {
        process::set_child_subreaper(Some(process::getpid()))?;
        Ok(Self {
            exits: unix::signal(SignalKind::child())?,
            out,
            grace: stop_timeout.unwrap_or(DEFAULT_DEADLINE),
            run: Run::default(),
            helper_exits: HelperExits::default(),
        })
    }

    pub(super) fn watch_child(&mut self, child: Pid) {
        self.run = Run { child: Some(child), ..Run::default() };
    }

    pub(super) fn child_status(&self) -> Option<WaitStatus> {
        self.run.status
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.run.stop_signal.is_some()
    }

    /// Sends a signal to the child, unless the child got it as a member of this process's group.
    pub(super) fn pass_signal(&mut self, signal: Signal, reached_group: bool) {
        let Some(child) = self.run.child else { return };
        if reached_group && is_in_own_group(child) {
            return;
        }

        if signal == Signal::TERM {
            self.run.terminated.insert(child);
        }
        // This may fail if the child has switched to another user.
        let _ = process::kill_process(child, signal);
    }

    /// Propagates an external SIGTERM to the whole tree. Plans no SIGKILL, because the sender decides how long
    /// the child may take.
    pub(super) fn spread_termination(&mut self, reached_group: bool) {
        self.run.is_leaving = true;
        if self.run.child.is_none() {
            self.begin_stopping(Signal::TERM, Some(self.grace));
        }

        if reached_group {
            // The members of this process group have already received SIGTERM. If systemd sent it, processes in other
            // groups have received it too. Those are therefore signalled only once their parent has exited.
            let members = list_descendants().into_iter().map(|entry| entry.id).filter(|id| is_in_own_group(*id));
            self.run.terminated.extend(members);
        } else {
            self.run.grace_end.get_or_insert(Instant::now() + self.grace);
            self.terminate();
        }
        self.run.next_sweep = Some(Instant::now() + SWEEP_INTERVAL);
    }

    /// Starts stopping all processes. Without a `deadline`, they may take any time.
    pub(super) fn stop_all(&mut self, signal: Signal, deadline: Option<Duration>) {
        let listening = list_descendants().into_iter().filter(|entry| !has_signal(entry.ignored, Signal::TERM));
        self.run.listening.extend(listening.map(|entry| entry.id));
        self.begin_stopping(signal, deadline);
        self.terminate();
    }

    /// Stops all processes, because the command must not outlive `exec`.
    pub(super) fn abandon(&mut self) {
        self.stop_all(Signal::TERM, Some(self.grace));
    }

    /// Waits until a process exits or a scan for orphans is due. Once the child exits, the other processes are stopped
    /// too. Returns the child's status when no process is left. This is safe to cancel.
    pub(super) async fn advance(&mut self, may_sweep: bool) -> Option<WaitStatus> {
        let sweep = if may_sweep { self.run.next_sweep } else { None };
        let is_empty = tokio::select! {
            biased;
            _ = self.exits.recv() => self.reap_children(),
            () = tokio::time::sleep_until(sweep.unwrap_or_else(Instant::now)), if sweep.is_some() => self.sweep(),
        };
        if is_empty { self.run.status } else { None }
    }

    fn begin_stopping(&mut self, signal: Signal, deadline: Option<Duration>) {
        let now = Instant::now();
        self.run.stop_signal.get_or_insert(signal);
        self.run.next_sweep = Some(now + SWEEP_INTERVAL);
        if let Some(deadline) = deadline
            && self.run.kill_at.is_none()
        {
            self.run.grace_end.get_or_insert(now + deadline);
            self.run.kill_at = Some(now + deadline + KILL_DELAY);
        }
    }

    /// Reaps all exited children. Returns true if no child is left.
    fn reap_children(&mut self) -> bool {
        loop {
            match process::wait(WaitOptions::NOHANG) {
                Ok(Some((id, status))) if Some(id) == self.run.child => {
                    self.run.child = None;
                    self.run.status = Some(status);
                    if !self.is_stopping() || self.run.is_leaving {
                        self.begin_stopping(Signal::TERM, Some(self.grace));
                    }
                }
                Ok(Some((id, status))) => self.helper_exits.notify(id, status),
                Err(Errno::INTR) => {}
                Ok(None) => return false,
                Err(_) => return true,
            }
        }
    }

    /// Signals new orphans, or sends SIGKILL to all processes when that is due. Returns true if no process that
    /// can be killed is left.
    fn sweep(&mut self) -> bool {
        self.run.next_sweep = Some(Instant::now() + SWEEP_INTERVAL);
        if self.run.kill_at.is_none_or(|at| Instant::now() < at) {
            self.terminate();
            return false;
        }

        if !self.run.is_killing {
            self.run.is_killing = true;
            self.out.warn("the command's processes did not exit after SIGTERM; killing them");
        }

        let living = list_descendants()
            .into_iter()
            .filter(|entry| entry.state != 'Z' || entry.has_threads)
            .map(|entry| entry.id);
        let killed = living.chain(self.run.child).filter(|id| process::kill_process(*id, Signal::KILL).is_ok()).count();
        if killed > 0 || self.run.child.is_some() {
            return false;
        }

        if !self.reap_children() {
            self.out.warn("cannot stop the command's remaining processes: they belong to another user");
        }
        true
    }

    /// Signals the direct children, and all descendants when the grace period ends. Sends SIGCONT to suspended
    /// processes.
    fn terminate(&mut self) {
        // Signal all descendants only once, when the grace period ends. A process that starts later may be cleaning up
        // for its parent.
        let is_grace_over = self.run.grace_end.take_if(|end| *end <= Instant::now()).is_some();
        if is_grace_over {
            self.out.warn("the command's processes did not exit in time; sending SIGTERM to all of them");
            if self.run.stop_signal.is_some_and(|signal| signal != Signal::TERM) {
                self.run.stop_signal = Some(Signal::TERM);
                self.run.terminated.clear();
            }
        }
        let processes = list_descendants();
        let signal = self.run.stop_signal.unwrap_or(Signal::TERM);

        // Signal the child separately, because `/proc` may hide processes.
        if let Some(child) = self.run.child
            && self.run.terminated.insert(child)
        {
            let _ = process::kill_process(child, signal);
        }

        // A parent that is deaf will not stop its children either.
        let mut deaf_dirs = HashSet::new();
        for entry in &processes {
            let is_due = entry.is_child || is_grace_over || deaf_dirs.contains(&entry.parent_dir);
            if is_due && self.run.terminated.insert(entry.id) {
                // The user's signal is meant for a server behind a wrapper, not for any helper.
                let signal = if has_signal(entry.handled, signal) { signal } else { Signal::TERM };
                if has_signal(entry.ignored, signal) && !self.run.listening.contains(&entry.id) {
                    self.run.deaf.insert(entry.id);
                }
                let _ = process::kill_process(entry.id, signal);
            }
            if self.run.deaf.contains(&entry.id) {
                deaf_dirs.insert(&entry.dir);
            }
        }

        let is_gone = |entry: &Process| entry.state == 'Z' && !entry.has_threads;
        if !deaf_dirs.is_empty() && processes.iter().all(|entry| deaf_dirs.contains(&entry.dir) || is_gone(entry)) {
            self.begin_stopping(signal, Some(self.grace));
        }

        for stopped in processes.iter().filter(|entry| entry.state == 'T') {
            let _ = process::kill_process(stopped.id, Signal::CONT);
        }
    }
}

const fn has_signal(mask: u64, signal: Signal) -> bool {
    mask >> (signal.as_raw() - 1) & 1 == 1
}

fn is_in_own_group(id: Pid) -> bool {
    // Use `nix`, because `rustix` cannot express the id 0 of a group whose leader is outside this PID namespace.
    nix::unistd::getpgid(Some(nix::unistd::Pid::from_raw(id.as_raw_pid()))) == Ok(nix::unistd::getpgrp())
}

struct Process {
    /// The id in this process's PID namespace.
    id: Pid,
    /// The name of its directory in `/proc`. It differs from the id if `/proc` was mounted in an outer namespace.
    dir: String,
    parent_dir: String,
    /// Whether it is a direct child of this process, started or adopted.
    is_child: bool,
    state: char,
    /// Whether the process has threads besides its main thread. It appears as a zombie once the main thread has exited,
    /// even if others are still running.
    has_threads: bool,
    /// The signals that it catches, or blocks in order to wait for them.
    handled: u64,
    /// The signals that the kernel discards for it.
    ignored: u64,
}

/// Lists the descendants of this process. Parents come before their children.
fn list_descendants() -> Vec<Process> {
    let Ok(own) = Status::read("self") else { return Vec::new() };
    let depth = own.list_ids().count().saturating_sub(1);

    let mut by_parent: BTreeMap<String, Vec<Process>> = BTreeMap::new();
    let dirs =
        fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    for dir in dirs.filter(|name| name.starts_with(|first: char| first.is_ascii_digit())) {
        // Skip a process that has exited since `/proc` was listed.
        let Ok(status) = Status::read(&dir) else { continue };
        let Some(id) = status.list_ids().nth(depth).and_then(|id| Pid::from_raw(id.parse().ok()?)) else { continue };
        let is_child = status.field("PPid") == own.field("Tgid");
        let has_threads = status.field("Threads") != "1";
        let [caught, blocked, ignored] = ["SigCgt", "SigBlk", "SigIgn"].map(|name| status.read_mask(name));
        let handled = caught | blocked;
        let ignored = ignored & !blocked;
        let parent_dir = status.field("PPid").to_owned();
        let process = Process { id, dir, parent_dir, is_child, state: status.state(), has_threads, handled, ignored };
        by_parent.entry(process.parent_dir.clone()).or_default().push(process);
    }

    // Walk the tree breadth first.
    let mut found = by_parent.remove(own.field("Tgid")).unwrap_or_default();
    let mut next = 0;
    while let Some(parent) = found.get(next) {
        found.extend(by_parent.remove(&parent.dir).unwrap_or_default());
        next += 1;
    }
    found
}

pub(super) fn is_parent_stopped() -> bool {
    Status::read("self").and_then(|own| Status::read(own.field("PPid"))).is_ok_and(|parent| parent.state() == 'T')
}

/// The text of `/proc/ID/status`.
struct Status(String);

impl Status {
    fn read(dir: &str) -> io::Result<Self> {
        // Decode lossily, because a process name need not be UTF-8.
        Ok(Self(String::from_utf8_lossy(&fs::read(Path::new("/proc").join(dir).join("status"))?).into_owned()))
    }

    fn field(&self, name: &str) -> &str {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default().trim()
    }

    fn read_mask(&self, name: &str) -> u64 {
        u64::from_str_radix(self.field(name), 16).unwrap_or(0)
    }

    fn state(&self) -> char {
        self.field("State").chars().next().unwrap_or_default()
    }

    /// Lists the process's PID in each nested namespace, starting with the namespace of `/proc`. Some sandboxes provide
    /// only one PID.
    fn list_ids(&self) -> impl Iterator<Item = &str> {
        let ids = self.field("NSpid");
        let ids = if ids.is_empty() { self.field("Tgid") } else { ids };
        ids.split_whitespace()
    }
}

pub(super) fn list_children() -> HashSet<Pid> {
    list_descendants().into_iter().filter(|entry| entry.is_child).map(|entry| entry.id).collect()
}
