//! Draws the faults of a run and their times from the seed. There are four lanes of faults that run side by side. Each
//! lane begins with the kinds of fault that every seed must have. A focused run has only one lane, which repeats the
//! faults of its plan.

mod relays;
mod storage;

use std::{sync::Arc, sync::atomic::Ordering, time::Duration};

use openraft::AsyncRuntime;
use seams::{Entropy, sim::SimEntropy};
use sim_runtime::SimRuntime;
use types::NodeId;

pub(crate) use self::storage::StorageFault;
use super::{
    Simulation,
    clock::{elapsed, until},
    edge::{Backup, Edge},
    net::{LinkConditions, LinkLimits},
    operator::Step,
    plan::BYTES_PER_SECOND_MIN,
    runtime::lock,
    shape::EDGES,
    tamper::{Trick, tamper},
    voter::{Change, Voter},
};

/// A fault that a focused run repeats.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    Voter(VoterFault),
    Net(NetFault),
    Edge(EdgeFault),
    /// All relays crash and start at the same moment, so each calls the one that it prefers.
    CrashAllRelays,
}

/// A fault of one voter, or of all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoterFault {
    CrashLeader,
    Crash,
    /// The power goes while the voter writes, or only its process dies.
    LosePower,
    Restart,
    Transfer,
    Snapshot,
    SlowDisk,
    HungDisk,
    FullDisk,
    SetClock,
    /// The process dies while it receives a snapshot from the leader.
    CrashInSnapshot,
    /// The disk is gone, and another voter takes its place under a new id.
    Replace,
    /// Another voter takes the place of this one while it still works.
    Swap,
    /// All voters crash at once, as when a site loses power.
    CrashAll,
    Storage(StorageFault),
}

/// A fault of the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NetFault {
    CutLeaderOneWay,
    CutPair,
    CutPairOneWay,
    IsolateLeader,
    Isolate,
    /// Two groups of voters hear nothing of each other.
    Split,
    CutEdge,
    CutEdgeOneWay,
    IsolateEdge,
    Sever,
    Loss,
    Slow,
    Throttle,
    DropLargeAtLeader,
}

/// A fault of an edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EdgeFault {
    Crash,
    LosePower,
    Restart,
    RestartAlone,
    LoseTable,
    LoseLog,
    LoseDisk,
    Backup,
    Restore,
    FullDisk,
    SetClock,
    Tamper,
    Revoke,
}

/// One lane of faults.
pub(super) struct Lane<'a> {
    sim: &'a Simulation,
    entropy: SimEntropy,
    /// Draws if the system dies with a process that is killed while it writes, and if disks are slow before all voters
    /// lose power.
    kills: SimEntropy,
    until: Duration,
    /// The lane ends by this time, even if too little has happened.
    latest: Duration,
    enough: &'a (dyn Fn() -> bool + Sync),
}

/// A voter must hear from an edge within this time. The edge may be cut off from it meanwhile.
const HEARD_MAX: Duration = Duration::from_secs(3);

/// If too little has happened, the faults go on for up to this many times their usual length.
const LONGEST: u32 = 4;
/// After its usual length, a lane checks in this interval if it is over.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl<'a> Lane<'a> {
    /// Creates a lane with randomness of its own. It goes on for `least`, and then until `enough` has happened.
    pub(super) fn new(sim: &'a Simulation, seed: u64, least: Duration, enough: &'a (dyn Fn() -> bool + Sync)) -> Self {
        let entropy = SimEntropy::new(seed);
        let kills = SimEntropy::new(seed ^ 0x9_0000);
        Self { sim, entropy, kills, until: elapsed() + least, latest: elapsed() + least * LONGEST, enough }
    }

    fn over(&self) -> bool {
        let now = elapsed();
        self.sim.history.violation().is_some() || now >= self.latest || now >= self.until && (self.enough)()
    }

    pub(super) async fn repeat(self, faults: &[Fault]) {
        let mut faults = faults.iter().copied().cycle();
        while !self.over() {
            self.pause(400).await;
            let Some(fault) = faults.next() else { continue };
            self.sim.history.event(format_args!("fault: {fault:?}"));
            match fault {
                Fault::Voter(fault) => self.strike_voter(fault).await,
                Fault::Net(fault) => self.strike_network(fault).await,
                Fault::Edge(fault) => self.strike_edge(fault, &self.edge(), &mut None).await,
                Fault::CrashAllRelays => self.crash_all_relays().await,
            }
            self.sim.still_up().await;
        }
    }

    pub(super) async fn voters(self) {
        let mut first = [VoterFault::CrashLeader, VoterFault::LosePower].into_iter();
        while !self.over() {
            self.pause(900).await;
            let fault = first.next().unwrap_or_else(|| self.next_of_voters());
            self.sim.history.event(format_args!("fault: {fault:?}"));
            self.strike_voter(fault).await;
            self.sim.still_up().await;
        }
    }

    pub(super) async fn network(self) {
        let mut first = [NetFault::CutPairOneWay, NetFault::IsolateLeader].into_iter();
        while !self.over() {
            self.pause(900).await;
            let fault = first.next().unwrap_or_else(|| self.next_of_network());
            self.sim.history.event(format_args!("fault: {fault:?}"));
            self.strike_network(fault).await;
        }
    }

    pub(super) async fn edges(self) {
        let mut backup = None;
        let mut first = [EdgeFault::Crash, EdgeFault::LosePower].into_iter();
        while !self.over() {
            self.pause(700).await;
            let fault = first.next().unwrap_or_else(|| self.next_of_edges());
            let edge = self.edge();
            self.sim.history.event(format_args!("fault: {fault:?} of edge {}", edge.node));
            self.strike_edge(fault, &edge, &mut backup).await;
        }
    }

    fn next_of_voters(&self) -> VoterFault {
        match self.draw(150) {
            0..14 => VoterFault::CrashLeader,
            14..24 => VoterFault::Crash,
            24..40 => VoterFault::LosePower,
            40..47 => VoterFault::Restart,
            47..54 => VoterFault::Transfer,
            54..59 if self.sim.clocks_jump => VoterFault::SetClock,
            54..59 => VoterFault::Snapshot,
            59..66 => VoterFault::SlowDisk,
            66..72 => VoterFault::FullDisk,
            72..78 => VoterFault::SetClock,
            78..84 => VoterFault::CrashInSnapshot,
            84..90 => VoterFault::Replace,
            90..95 => VoterFault::Swap,
            95..100 => VoterFault::CrashAll,
            100..110 => VoterFault::HungDisk,
            _ => VoterFault::Storage(self.next_storage_fault()),
        }
    }

    fn next_of_network(&self) -> NetFault {
        match self.draw(112) {
            0..10 => NetFault::CutLeaderOneWay,
            10..20 => NetFault::CutPair,
            20..30 => NetFault::CutPairOneWay,
            30..38 => NetFault::IsolateLeader,
            38..46 => NetFault::Isolate,
            46..54 => NetFault::Split,
            54..62 => NetFault::CutEdge,
            62..72 => NetFault::CutEdgeOneWay,
            72..78 => NetFault::IsolateEdge,
            78..86 => NetFault::Sever,
            86..94 => NetFault::Loss,
            94..100 => NetFault::Throttle,
            100..106 => NetFault::DropLargeAtLeader,
            _ => NetFault::Slow,
        }
    }

    fn next_of_edges(&self) -> EdgeFault {
        match self.draw(100) {
            0..14 => EdgeFault::Crash,
            14..34 => EdgeFault::LosePower,
            34..42 => EdgeFault::Restart,
            42..50 => EdgeFault::RestartAlone,
            50..54 => EdgeFault::LoseTable,
            54..58 => EdgeFault::LoseLog,
            58..62 => EdgeFault::LoseDisk,
            62..70 => EdgeFault::Backup,
            70..77 => EdgeFault::Restore,
            77..83 => EdgeFault::FullDisk,
            83..88 => EdgeFault::SetClock,
            88..96 => EdgeFault::Tamper,
            _ => EdgeFault::Revoke,
        }
    }

    async fn strike_voter(&self, fault: VoterFault) {
        let sim = self.sim;
        let running = sim.fleet.running();
        let Some(somebody) = running.get(self.draw(running.len().max(1) as u64) as usize).cloned() else {
            // Nobody runs only while a start is under way.
            return self.pause(300).await;
        };
        let leader = sim.fleet.leader().map_or_else(|| somebody.clone(), |(_, leader)| leader);
        let voter = if self.draw(2) == 0 { leader.clone() } else { somebody };
        if running.iter().filter_map(|voter| voter.status()).any(|status| status.data_fault.is_some()) {
            sim.history.count("voter faults during a repair");
        }
        match fault {
            VoterFault::Storage(fault) => Box::pin(self.strike_storage(fault, voter)).await,
            VoterFault::CrashLeader => self.crash(&leader).await,
            VoterFault::Crash => self.crash(&voter).await,
            VoterFault::LosePower => self.lose_power(&voter).await,
            VoterFault::Restart => {
                sim.history.count("voters restarted");
                voter.stop().await;
                self.pause(600).await;
                sim.start_voter(&voter).await;
            }
            VoterFault::Transfer => {
                sim.history.count("leadership transfers");
                leader.transfer().await;
            }
            VoterFault::Snapshot => {
                sim.history.count("snapshots asked for");
                voter.snapshot().await;
            }
            VoterFault::SlowDisk => {
                sim.history.count("slow disks");
                voter.slow_disk(10 + self.draw(200) as u32);
                self.pause(1_500).await;
                voter.slow_disk(1);
            }
            VoterFault::HungDisk => {
                sim.history.count("hung disks");
                voter.disk.set_hung(true);
                self.pause(6_000).await;
                voter.disk.set_hung(false);
            }
            VoterFault::FullDisk => {
                sim.history.count("full disks");
                voter.may_stop.store(true, Ordering::Relaxed);
                voter.disk.full(true);
                self.pause(1_200).await;
                voter.disk.full(false);
            }
            VoterFault::SetClock if sim.clocks_jump => {
                sim.history.count("clocks set");
                voter.skew.set(self.draw(8_000) as i64 - 4_000);
                sim.oracle.skewed(voter.skew.ms());
                self.pause(1_500).await;
                voter.skew.set(0);
            }
            VoterFault::SetClock => {}
            VoterFault::CrashInSnapshot => {
                let under_way = sim.network.snapshot_under_way();
                let got = SimRuntime::timeout(Duration::from_millis(1_500), under_way).await;
                if let Some(voter) =
                    got.ok().flatten().and_then(|node| sim.fleet.get(node)).filter(|voter| voter.is_running())
                {
                    sim.history.count("crashes in a snapshot");
                    self.crash(&voter).await;
                }
            }
            VoterFault::Replace => self.replace(&voter).await,
            VoterFault::Swap => self.swap(&voter).await,
            VoterFault::CrashAll => {
                sim.history.count("power cuts of all voters");
                if self.kills.number().is_multiple_of(2) {
                    // Clients still get answers while the disks are slow. Everything that is acknowledged now must
                    // survive the power cut.
                    sim.history.count("power cuts of all voters while their disks were slow");
                    running.iter().for_each(|voter| voter.slow_disk(100 + self.draw(200) as u32));
                    self.pause(600).await;
                }
                for voter in &running {
                    sim.history.count("voter crashes");
                    voter.crash(&self.entropy);
                }
                self.pause(500).await;
                for voter in running.iter().filter(|voter| !voter.is_gone()) {
                    sim.start_voter(voter).await;
                }
            }
        }
    }

    async fn crash(&self, voter: &Voter) {
        self.sim.history.count("voter crashes");
        voter.crash(&self.entropy);
        self.pause(800).await;
        self.sim.start_voter(voter).await;
    }

    async fn lose_power(&self, voter: &Voter) {
        self.sim.history.count("voter crashes");
        self.sim.history.count("power lost while writing");
        voter.may_stop.store(true, Ordering::Relaxed);
        voter.disk.lose_power_after(self.draw(60));
        self.at_the_latest(voter.disk.power_lost()).await;
        if self.only_killed() {
            voter.kill();
        } else {
            voter.crash(&self.entropy);
        }
        if self.draw(3) == 0 {
            // Cut the power again while the voter recovers.
            voter.disk.lose_power_after(self.draw(12));
            let _ = voter.start().await;
            voter.crash(&self.entropy);
        }
        self.pause(600).await;
        self.sim.start_voter(voter).await;
    }

    /// Replaces a voter whose disk is lost. It does so only while all voters are whole, because no cluster promises to
    /// survive more.
    async fn replace(&self, voter: &Voter) {
        if !lock(&self.sim.todo).is_empty() || !self.sim.list_unrepaired().is_empty() {
            return;
        }
        self.sim.history.count("voters' disks lost");
        self.sim.history.count("voter crashes");
        voter.crash(&self.entropy);
        voter.leave();
        self.sim.substitute(voter.node, false);
        self.pause(300).await;
    }

    async fn swap(&self, voter: &Voter) {
        if lock(&self.sim.todo).is_empty() {
            self.sim.history.count("voters swapped");
            self.sim.substitute(voter.node, true);
        }
        self.pause(300).await;
    }

    async fn strike_network(&self, fault: NetFault) {
        let sim = self.sim;
        let network = &self.sim.network;
        let voters: Vec<NodeId> = sim.fleet.alive().iter().map(|voter| voter.node).collect();
        let one = self.of(&voters);
        let leader = sim.fleet.leader().map_or(one, |(_, leader)| leader.node);
        let others: Vec<NodeId> = voters.iter().copied().filter(|voter| *voter != one).collect();
        let other = self.of(&others);
        let edge = self.of(&sim.edges.iter().map(|edge| edge.node).collect::<Vec<_>>());
        let upstreams = sim.upstreams();
        let mut cuts = Vec::new();
        match fault {
            NetFault::CutLeaderOneWay => {
                let out = self.draw(2) == 0;
                let rest = voters.iter().copied().filter(|voter| *voter != leader);
                cuts.extend(rest.map(|voter| if out { (leader, voter) } else { (voter, leader) }));
            }
            NetFault::CutPair => cuts.extend([(one, other), (other, one)]),
            NetFault::CutPairOneWay => cuts.push((one, other)),
            NetFault::IsolateLeader | NetFault::Isolate => {
                let alone = if fault == NetFault::Isolate { one } else { leader };
                cuts.extend(
                    voters.iter().filter(|voter| **voter != alone).flat_map(|voter| [(alone, *voter), (*voter, alone)]),
                );
            }
            NetFault::Split => {
                let (left, right): (Vec<NodeId>, Vec<NodeId>) = voters.iter().partition(|_| self.draw(2) == 0);
                cuts.extend(left.iter().flat_map(|a| right.iter().flat_map(move |b| [(*a, *b), (*b, *a)])));
            }
            NetFault::CutEdge => {
                let upstream = self.of(&upstreams);
                cuts.extend([(edge, upstream), (upstream, edge)]);
            }
            NetFault::CutEdgeOneWay => {
                let up = self.draw(2) == 0;
                cuts.extend(upstreams.iter().map(|upstream| if up { (edge, *upstream) } else { (*upstream, edge) }));
            }
            NetFault::IsolateEdge => {
                cuts.extend(upstreams.iter().flat_map(|upstream| [(edge, *upstream), (*upstream, edge)]))
            }
            NetFault::Throttle => {
                network.limit_links(LinkLimits::BytesPerSecond(BYTES_PER_SECOND_MIN / (1 + self.draw(8))))
            }
            NetFault::DropLargeAtLeader => network.limit_links(LinkLimits::BlackHoleAt(leader)),
            NetFault::Sever => network.sever(edge),
            NetFault::Loss => network.set_conditions(LinkConditions { loss_percent: 2 + self.draw(20), slow: 0 }),
            NetFault::Slow => network.set_conditions(LinkConditions { loss_percent: 0, slow: 1 + self.draw(8) }),
        }
        sim.history.count(match fault {
            NetFault::CutLeaderOneWay | NetFault::CutPairOneWay | NetFault::CutEdgeOneWay => "cuts one way",
            NetFault::CutPair | NetFault::Split | NetFault::CutEdge => "partial partitions",
            NetFault::IsolateLeader | NetFault::Isolate | NetFault::IsolateEdge => "isolations",
            NetFault::Sever => "streams broken",
            NetFault::Throttle => "times of low bandwidth",
            NetFault::DropLargeAtLeader => "times of size-dependent loss",
            NetFault::Loss => "times of loss",
            NetFault::Slow => "times of delay",
        });
        cuts.iter().for_each(|(from, to)| network.cut(*from, *to, true));
        if fault != NetFault::Sever {
            self.pause(2_200).await;
        }
        cuts.iter().for_each(|(from, to)| network.cut(*from, *to, false));
        network.set_conditions(LinkConditions::default());
        network.limit_links(LinkLimits::None);
    }

    async fn strike_edge(&self, fault: EdgeFault, edge: &Arc<Edge>, backup: &mut Option<(NodeId, Backup)>) {
        let sim = self.sim;
        match fault {
            EdgeFault::Crash => {
                sim.crash_edge(edge, &self.entropy);
                self.pause(500).await;
            }
            EdgeFault::LosePower => {
                sim.history.count("power lost while writing");
                let disk = edge.disk();
                disk.lose_power_after(self.draw(40));
                self.at_the_latest(disk.power_lost()).await;
                if self.only_killed() {
                    sim.fleet.note_acknowledgements();
                    edge.kill(&self.entropy);
                } else {
                    sim.crash_edge(edge, &self.entropy);
                }
                if self.draw(3) == 0 {
                    edge.disk().lose_power_after(self.draw(12));
                    let _ = edge.start().await;
                    sim.crash_edge(edge, &self.entropy);
                }
                self.pause(500).await;
            }
            EdgeFault::Restart => {
                sim.history.count("edges restarted");
                edge.stop().await;
                self.pause(500).await;
            }
            EdgeFault::RestartAlone => {
                // The edge must start alone, with no voter in reach. Relays still answer, and a relay still serves.
                sim.history.count("edges restarted alone");
                let voters: Vec<NodeId> = sim.fleet.alive().iter().map(|voter| voter.node).collect();
                let cut = |cut| {
                    for voter in &voters {
                        sim.network.cut(edge.node, *voter, cut);
                        sim.network.cut(*voter, edge.node, cut);
                    }
                };
                cut(true);
                self.pause(500).await;
                sim.crash_edge(edge, &self.entropy);
                sim.start_edge(edge).await;
                self.pause(1_000).await;
                cut(false);
            }
            EdgeFault::LoseTable => {
                sim.history.count("tables lost");
                sim.crash_edge(edge, &self.entropy);
                edge.lose_table();
            }
            EdgeFault::LoseLog => {
                sim.history.count("edges' logs lost");
                sim.crash_edge(edge, &self.entropy);
                edge.lose_log();
                self.comes_back_with_less(edge).await;
            }
            EdgeFault::LoseDisk => {
                sim.history.count("edges' disks lost");
                sim.crash_edge(edge, &self.entropy);
                edge.lose_disk();
                self.comes_back_with_less(edge).await;
            }
            EdgeFault::Backup => {
                *backup = Some((edge.node, edge.backup()));
            }
            EdgeFault::Restore => {
                let Some((node, copy)) = backup.take() else { return };
                let Some(edge) = sim.edges.iter().find(|edge| edge.node == node) else { return };
                sim.history.count("edges restored from a backup");
                sim.crash_edge(edge, &self.entropy);
                edge.restore(copy);
                self.comes_back_with_less(edge).await;
            }
            EdgeFault::FullDisk => {
                sim.history.count("full disks");
                edge.disk().full(true);
                self.pause(1_500).await;
                edge.disk().full(false);
            }
            EdgeFault::SetClock if sim.clocks_jump => {
                sim.history.count("clocks set");
                edge.skew.set(self.draw(8_000) as i64 - 4_000);
                sim.oracle.skewed(edge.skew.ms());
            }
            EdgeFault::SetClock => {}
            EdgeFault::Tamper => {
                sim.history.count("times of somebody in the middle");
                let trick = Trick::ALL[self.draw(Trick::ALL.len() as u64) as usize];
                sim.network.tamper(edge.node, Some(tamper(trick, self.entropy.number(), sim.history.clone())));
                self.pause(2_000).await;
                sim.network.tamper(edge.node, None);
            }
            EdgeFault::Revoke => {
                let revoked = sim.edges.iter().filter(|edge| edge.may_be_revoked()).count();
                if revoked == 0 && !edge.may_be_revoked() {
                    edge.revoke();
                    *lock(&sim.revoke) = Some(edge.node);
                }
            }
        }
        sim.start_edge(edge).await;
    }

    /// Starts an edge that may hold less than it has acknowledged. The voter that knows of the newest acknowledgement
    /// hears from the edge first, and must raise the alarm. Then all voters forget the old acknowledgements. Real
    /// voters tell each other about their edges, but those of a run do not.
    async fn comes_back_with_less(&self, edge: &Edge) {
        let sim = self.sim;
        let raised = sim.alarms.went_back();
        sim.expects_alarms.store(true, Ordering::Relaxed);
        // Reports from before the loss may still be on their way through the tree.
        sim.sever_relays();
        let acks = sim.fleet.running().into_iter().filter_map(|voter| Some((voter.node, voter.acks()?)));
        let known = acks.filter_map(|(voter, acks)| Some((acks.row(edge.node)?.durable?, voter, acks)));
        let most = known.max_by_key(|(durable, voter, _)| (*durable, *voter));
        if let Some((acknowledged, voter, acks)) = most.filter(|_| !edge.may_be_revoked()) {
            let row = || acks.row(edge.node);
            // The old stream must end first.
            let over = until(|| row().is_none_or(|row| !row.connected), HEARD_MAX).await;
            sim.network.dial_only(edge.node, Some(voter));
            sim.start_edge(edge).await;
            let held = edge.status().and_then(|status| status.durable);
            if over && held < Some(acknowledged) {
                let heard = until(|| row().is_some_and(|row| row.connected && row.durable.is_some()), HEARD_MAX).await;
                if sim.alarms.went_back() > raised {
                    sim.history.count("edges said to have lost what they acknowledged");
                } else if heard {
                    let what = format_args!(
                        "edge {} came back with {held:?}, and {voter}, which knew of {acknowledged}, said nothing",
                        edge.node
                    );
                    sim.history.violated("P8", what);
                }
            }
            sim.network.dial_only(edge.node, None);
        }
        sim.network.sever(edge.node);
        sim.fleet.forget(edge.node);
        sim.relays().filter_map(|relay| relay.relay()).for_each(|relay| relay.acks().forget(edge.node));
        sim.oracle.edge_forgotten(edge.node);
        sim.justified.fetch_add(sim.alarms.went_back() - raised, Ordering::Relaxed);
        sim.expects_alarms.store(false, Ordering::Relaxed);
    }

    fn edge(&self) -> Arc<Edge> {
        self.sim.edges[self.draw(EDGES.len() as u64) as usize].clone()
    }

    fn of(&self, nodes: &[NodeId]) -> NodeId {
        nodes.get(self.draw(nodes.len().max(1) as u64) as usize).copied().unwrap_or_default()
    }

    /// Waits for an event that may never come.
    async fn at_the_latest(&self, event: impl Future<Output = ()> + Send) {
        let longest = Duration::from_millis(1 + self.draw(800));
        let _ = SimRuntime::timeout(longest, event).await;
    }

    /// Returns true one time in three. Then only the process is killed. Its writes stay visible, though they are not
    /// durable yet.
    fn only_killed(&self) -> bool {
        self.kills.number().is_multiple_of(3)
    }

    fn draw(&self, below: u64) -> u64 {
        self.entropy.number() % below
    }

    /// Waits for a random time, but only until the lane is over. Otherwise the last fault of one lane would keep a
    /// quiet cluster writing for seconds, which is the costliest part of a run.
    async fn pause(&self, longest_ms: u64) {
        let end = elapsed() + Duration::from_micros(1 + self.draw(longest_ms * 1_000));
        while elapsed() < end && !self.over() {
            SimRuntime::sleep(end.min(self.until.max(elapsed() + POLL_INTERVAL)) - elapsed()).await;
        }
    }
}

impl Simulation {
    /// Plans the steps by which a new voter takes the place of another.
    fn substitute(&self, old: NodeId, ends: bool) {
        let new = self.one_more_voter();
        let mut todo = lock(&self.todo);
        todo.extend([Step::Start(new), Step::Register(new), Step::Sign(new)]);
        todo.extend([Change::Add(new), Change::Promote(new), Change::Remove(old)].map(Step::Change));
        if ends {
            todo.push_back(Step::End(old));
        }
    }
}
