//! The faults that strike a leader. They need nothing from the program, so etcd and Cinnabar get exactly the same.

use std::path::Path;

use bench::launcher::{LinkFault, Namespaces};
use rustix::process::{Pid, Signal, kill_process};

use crate::process::{Peer, until};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Killed,
    Frozen,
    AllPacketsDropped,
    SyncsHang,
    SyncsAreSlow,
    LargePacketsDropped,
    SlowLinks,
}

pub(super) const FAULTS: [(Fault, &str); 7] = [
    (Fault::Killed, "leader killed"),
    (Fault::Frozen, "leader frozen"),
    (Fault::AllPacketsDropped, "all packets dropped"),
    (Fault::SyncsHang, "syncs hang"),
    (Fault::SyncsAreSlow, "syncs take 5 s"),
    (Fault::LargePacketsDropped, "packets over 1,400 bytes dropped"),
    (Fault::SlowLinks, "4 Mbit/s to each follower: import"),
];

pub(super) struct Target<'a> {
    pub(super) namespaces: &'a Namespaces,
    /// The leader's host comes first.
    pub(super) hosts: Vec<String>,
    pub(super) leader_pid: u32,
    pub(super) programs: &'a Path,
    pub(super) scratch: &'a Path,
}

impl Fault {
    /// Tells whether the leader still sends heartbeats.
    pub(super) const fn is_partial(self) -> bool {
        !matches!(self, Self::Killed | Self::Frozen | Self::AllPacketsDropped)
    }
}

impl Target<'_> {
    /// Runs `measure` under the fault, and leaves the network intact for the next cluster.
    pub(super) async fn strike<T>(&self, fault: Fault, measure: impl Future<Output = T>) -> T {
        match fault {
            Fault::Killed => self.signal(Signal::KILL, measure).await,
            Fault::Frozen => self.signal(Signal::STOP, measure).await,
            Fault::AllPacketsDropped => self.isolate(measure).await,
            Fault::SyncsHang => self.delay_syncs("600s", measure).await,
            Fault::SyncsAreSlow => self.delay_syncs("5s", measure).await,
            Fault::LargePacketsDropped => self.impair_links(LinkFault::DropLargerThan { bytes: 1400 }, measure).await,
            Fault::SlowLinks => self.impair_links(LinkFault::Throttle { kbit_per_second: 4000 }, measure).await,
        }
    }

    async fn signal<T>(&self, signal: Signal, measure: impl Future<Output = T>) -> T {
        kill_process(Pid::from_raw(self.leader_pid as i32).expect("a process id"), signal).expect("the leader runs");
        measure.await
    }

    async fn isolate<T>(&self, measure: impl Future<Output = T>) -> T {
        let leader = &self.hosts[0];
        let links = || self.hosts[1..].iter().flat_map(|follower| [(leader, follower), (follower, leader)]);

        links().for_each(|(from, to)| self.namespaces.cut(from, to).expect("the link can be cut"));
        let measured = measure.await;
        links().for_each(|(from, to)| self.namespaces.reconnect(from, to).expect("the link can be restored"));
        measured
    }

    async fn impair_links<T>(&self, fault: LinkFault, measure: impl Future<Output = T>) -> T {
        let followers = &self.hosts[1..];

        followers.iter().for_each(|follower| {
            self.namespaces.impair(&[&self.hosts[0]], follower, fault).expect("the link can be impaired")
        });
        let measured = measure.await;
        followers.iter().for_each(|follower| self.namespaces.repair(follower).expect("the link can be restored"));
        measured
    }

    /// Go makes its own system calls, so a preloaded library would not reach etcd.
    async fn delay_syncs<T>(&self, delay: &str, measure: impl Future<Output = T>) -> T {
        let arguments =
            format!("-f -p {} -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter={delay}", self.leader_pid);
        let arguments: Vec<_> = arguments.split(' ').map(str::to_owned).collect();
        let log = self.scratch.join("strace.log");

        let mut strace = Peer::start(self.programs, "strace", &arguments, &log);
        until("strace to attach", async || {
            strace.must_run();
            let output = std::fs::read_to_string(&log).unwrap_or_default();
            if output.contains("attached") { Ok(()) } else { Err(output) }
        })
        .await;
        measure.await
    }
}
