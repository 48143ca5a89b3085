//! Faults injected into a leader. They need no support from the server, so they are identical for etcd and Cinnabar.

use std::path::Path;

use launcher::{LinkFault, Namespaces};
use rustix::process::{Pid, Signal, kill_process};

use crate::process::{Peer, wait_until};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaderFault {
    Killed,
    Frozen,
    AllPacketsDropped,
    SyncsHang,
    SyncsAreSlow,
    LargePacketsDropped,
    SlowLinks,
}

pub(super) const FAULTS: [(LeaderFault, &str); 7] = [
    (LeaderFault::Killed, "leader killed"),
    (LeaderFault::Frozen, "leader frozen"),
    (LeaderFault::AllPacketsDropped, "all packets dropped"),
    (LeaderFault::SyncsHang, "syncs hang"),
    (LeaderFault::SyncsAreSlow, "syncs take 5 s"),
    (LeaderFault::LargePacketsDropped, "packets over 1,400 bytes dropped"),
    (LeaderFault::SlowLinks, "4 Mbit/s to each follower: import"),
];

pub(super) struct Target<'a> {
    pub(super) namespaces: &'a Namespaces,
    /// The nodes' host names, with the leader's first.
    pub(super) hosts: Vec<String>,
    pub(super) leader_pid: u32,
    pub(super) programs: &'a Path,
    pub(super) scratch: &'a Path,
}

impl LeaderFault {
    /// Whether the leader still sends heartbeats.
    pub(super) const fn is_partial(self) -> bool {
        !matches!(self, Self::Killed | Self::Frozen | Self::AllPacketsDropped)
    }
}

impl Target<'_> {
    /// Injects the fault and runs `measure`. Network faults are undone afterwards, so that the next cluster is
    /// unaffected.
    pub(super) async fn inject<T>(&self, fault: LeaderFault, measure: impl Future<Output = T>) -> T {
        match fault {
            LeaderFault::Killed => self.signal(Signal::KILL, measure).await,
            LeaderFault::Frozen => self.signal(Signal::STOP, measure).await,
            LeaderFault::AllPacketsDropped => self.isolate(measure).await,
            LeaderFault::SyncsHang => self.delay_syncs("600s", measure).await,
            LeaderFault::SyncsAreSlow => self.delay_syncs("5s", measure).await,
            LeaderFault::LargePacketsDropped => {
                self.impair_links(LinkFault::DropLargerThan { bytes: 1400 }, measure).await
            }
            LeaderFault::SlowLinks => self.impair_links(LinkFault::Throttle { kbit_per_second: 4000 }, measure).await,
        }
    }

    async fn signal<T>(&self, signal: Signal, measure: impl Future<Output = T>) -> T {
        kill_process(Pid::from_raw(self.leader_pid as i32).expect("a process id"), signal).expect("the leader runs");
        measure.await
    }

    async fn isolate<T>(&self, measure: impl Future<Output = T>) -> T {
        let leader = &self.hosts[0];
        let links = || self.hosts[1..].iter().flat_map(|follower| [(leader, follower), (follower, leader)]);

        for (from, to) in links() {
            self.namespaces.cut(from, to).expect("the link can be cut");
        }
        let measured = measure.await;
        for (from, to) in links() {
            self.namespaces.reconnect(from, to).expect("the link can be restored");
        }
        measured
    }

    async fn impair_links<T>(&self, fault: LinkFault, measure: impl Future<Output = T>) -> T {
        let followers = &self.hosts[1..];

        for follower in followers {
            self.namespaces.impair(&[&self.hosts[0]], follower, fault).expect("the link can be impaired");
        }
        let measured = measure.await;
        for follower in followers {
            self.namespaces.repair(follower).expect("the link can be restored");
        }
        measured
    }

    /// Delays the leader's fsync calls while `measure` runs. Uses strace, because a preloaded library would not affect
    /// etcd: Go issues system calls directly.
    async fn delay_syncs<T>(&self, delay: &str, measure: impl Future<Output = T>) -> T {
        let arguments =
            format!("-f -p {} -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter={delay}", self.leader_pid);
        let arguments: Vec<_> = arguments.split(' ').map(str::to_owned).collect();
        let log = self.scratch.join("strace.log");

        let mut strace = Peer::start(self.programs, "strace", &arguments, &log);
        wait_until("strace to attach", async || {
            strace.assert_running();
            let output = std::fs::read_to_string(&log).unwrap_or_default();
            if output.contains("attached") { Ok(()) } else { Err(output) }
        })
        .await;

        measure.await
    }
}
