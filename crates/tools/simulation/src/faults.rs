//! Fault injection. The seed determines which faults occur and when.
//!
//! A *lane* injects one fault after another. Four lanes run concurrently: for voters, the network, edges and relays.
//! Each starts with the faults that every seed must include. A focused run has a single lane, which repeats the faults
//! in its plan.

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
    clock::{elapsed, wait_until},
    disk::NodeDisk,
    edge::Edge,
    net::{LinkConditions, LinkLimits},
    operator::Step,
    plan::BYTES_PER_SECOND_MIN,
    runtime::lock,
    shape::EDGES,
    tamper::{Trick, tamper},
    voter::{Change, Voter},
};

/// A fault that a run can inject repeatedly, to provoke a specific deliberate bug.
#[derive(Clone, Copy, Debug)]
pub(crate) enum InjectedFault {
    Voter(VoterFault),
    Net(NetFault),
    Edge(EdgeFault),
    /// All relays crash and restart at the same moment, so each dials its preferred relay.
    CrashAllRelays,
}

/// A fault of one voter, or of all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoterFault {
    CrashLeader,
    Crash,
    /// The power fails, or only the process is killed, while the voter writes.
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
    /// The voter loses its disk, and is replaced by a voter with a new id.
    Replace,
    /// A healthy voter is replaced by a new voter.
    Swap,
    /// All voters crash simultaneously, as when a site loses power.
    CrashAll,
    Storage(StorageFault),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NetFault {
    CutLeaderOneWay,
    CutPair,
    CutPairOneWay,
    IsolateLeader,
    Isolate,
    /// The voters are partitioned into two groups.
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
    HungDisk,
    SetClock,
    Tamper,
    Revoke,
}

/// A sequence of faults, injected one at a time.
pub(super) struct Lane<'a> {
    sim: &'a Simulation,
    entropy: SimEntropy,
    /// Randomness for two choices: whether a failure mid-write is a power loss or a killed process, and whether the
    /// disks slow down before all voters lose power.
    kill_entropy: SimEntropy,
    earliest_end: Duration,
    /// Fault injection stops at this time, even if the run has had too few faults or writes.
    latest_end: Duration,
    has_enough_coverage: &'a (dyn Fn() -> bool + Sync),
}

/// How long to wait for an edge's stream to a voter to close or open. A partition may prevent either.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Limits how far a run with too few faults or writes is extended, as a multiple of its minimum duration.
const DURATION_FACTOR_MAX: u32 = 4;
/// How often a lane checks whether it can stop, once its minimum duration has passed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl<'a> Lane<'a> {
    /// Creates a lane with its own entropy. It runs for `duration_min`, and then until `has_enough_coverage` holds.
    pub(super) fn new(
        sim: &'a Simulation,
        seed: u64,
        duration_min: Duration,
        has_enough_coverage: &'a (dyn Fn() -> bool + Sync),
    ) -> Self {
        let entropy = SimEntropy::new(seed);
        let kill_entropy = SimEntropy::new(seed ^ 0x9_0000);
        Self {
            sim,
            entropy,
            kill_entropy,
            earliest_end: elapsed() + duration_min,
            latest_end: elapsed() + duration_min * DURATION_FACTOR_MAX,
            has_enough_coverage,
        }
    }

    fn is_finished(&self) -> bool {
        let now = elapsed();
        self.sim.history.violation().is_some()
            || now >= self.latest_end
            || now >= self.earliest_end && (self.has_enough_coverage)()
    }

    pub(super) async fn repeat(self, faults: &[InjectedFault]) {
        let mut faults = faults.iter().copied().cycle();
        while !self.is_finished() {
            self.pause(400).await;
            let Some(fault) = faults.next() else { continue };

            self.sim.history.event(format_args!("fault: {fault:?}"));
            match fault {
                InjectedFault::Voter(fault) => self.inject_voter_fault(fault).await,
                InjectedFault::Net(fault) => self.inject_network_fault(fault).await,
                InjectedFault::Edge(fault) => self.inject_edge_fault(fault, &self.random_edge(), &mut None).await,
                InjectedFault::CrashAllRelays => self.crash_all_relays().await,
            }
            self.sim.check_voters_running().await;
        }
    }

    pub(super) async fn voters(self) {
        let mut required = [VoterFault::CrashLeader, VoterFault::LosePower].into_iter();
        while !self.is_finished() {
            self.pause(900).await;
            let fault = required.next().unwrap_or_else(|| self.next_voter_fault());
            self.sim.history.event(format_args!("fault: {fault:?}"));
            self.inject_voter_fault(fault).await;
            self.sim.check_voters_running().await;
        }
    }

    pub(super) async fn network(self) {
        let mut required = [NetFault::CutPairOneWay, NetFault::IsolateLeader].into_iter();
        while !self.is_finished() {
            self.pause(900).await;
            let fault = required.next().unwrap_or_else(|| self.next_network_fault());
            self.sim.history.event(format_args!("fault: {fault:?}"));
            self.inject_network_fault(fault).await;
        }
    }

    pub(super) async fn edges(self) {
        let mut backup = None;
        let mut required = [EdgeFault::Crash, EdgeFault::LosePower].into_iter();
        while !self.is_finished() {
            self.pause(700).await;
            let fault = required.next().unwrap_or_else(|| self.next_edge_fault());
            let edge = self.random_edge();
            self.sim.history.event(format_args!("fault: {fault:?} of edge {}", edge.node));
            self.inject_edge_fault(fault, &edge, &mut backup).await;
        }
    }

    fn next_voter_fault(&self) -> VoterFault {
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

    fn next_network_fault(&self) -> NetFault {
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

    fn next_edge_fault(&self) -> EdgeFault {
        match self.draw(108) {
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
            96..104 => EdgeFault::HungDisk,
            _ => EdgeFault::Revoke,
        }
    }

    async fn inject_voter_fault(&self, fault: VoterFault) {
        let sim = self.sim;
        let running = sim.fleet.running();
        let Some(random_voter) = running.get(self.draw(running.len().max(1) as u64) as usize).cloned() else {
            // No voter is running, which happens only while one is starting. Wait for that voter.
            return self.pause(300).await;
        };
        let leader = sim.fleet.leader().map_or_else(|| random_voter.clone(), |(_, leader)| leader);
        let voter = if self.draw(2) == 0 { leader.clone() } else { random_voter };

        if running.iter().filter_map(|voter| voter.status()).any(|status| status.data_fault.is_some()) {
            sim.history.count("voter faults during a repair");
        }

        match fault {
            VoterFault::Storage(fault) => Box::pin(self.inject_storage_fault(fault, voter)).await,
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
                voter.disk.set_full(true);
                self.pause(1_200).await;
                voter.disk.set_full(false);
            }
            VoterFault::SetClock if sim.clocks_jump => {
                sim.history.count("clocks set");
                voter.skew.set(self.draw(8_000) as i64 - 4_000);
                sim.oracle.record_skew(voter.skew.ms());
                self.pause(1_500).await;
                voter.skew.set(0);
            }
            VoterFault::SetClock => {}
            VoterFault::CrashInSnapshot => {
                let next_chunk = sim.network.next_snapshot_chunk();
                if let Ok(Some(node)) = SimRuntime::timeout(Duration::from_millis(1_500), next_chunk).await
                    && let Some(voter) = sim.fleet.get(node)
                    && voter.is_running()
                {
                    sim.history.count("crashes in a snapshot");
                    self.crash(&voter).await;
                }
            }
            VoterFault::Replace => self.replace(&voter).await,
            VoterFault::Swap => self.swap(&voter).await,
            VoterFault::CrashAll => self.crash_all(&running).await,
        }
    }

    async fn crash_all(&self, running: &[Arc<Voter>]) {
        let sim = self.sim;
        sim.history.count("power cuts of all voters");

        if self.kill_entropy.number().is_multiple_of(2) {
            // Clients still get responses while the disks are slow. Every write acknowledged now must survive the power
            // cut.
            sim.history.count("power cuts of all voters while their disks were slow");
            for voter in running {
                voter.slow_disk(100 + self.draw(200) as u32);
            }
            self.pause(600).await;
        }

        for voter in running {
            sim.history.count("voter crashes");
            voter.crash(&self.entropy);
        }
        self.pause(500).await;

        for voter in running.iter().filter(|voter| !voter.is_removed()) {
            sim.start_voter(voter).await;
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
        self.wait_briefly(voter.disk.power_lost()).await;
        if self.draw_kill_only() {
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

    /// Loses a voter's disk and replaces the voter. Does nothing unless all voters are intact, because the cluster is
    /// not guaranteed to survive further losses.
    async fn replace(&self, voter: &Voter) {
        if !lock(&self.sim.pending_steps).is_empty() || !self.sim.list_unrepaired().is_empty() {
            return;
        }

        self.sim.history.count("voters' disks lost");
        self.sim.history.count("voter crashes");
        voter.crash(&self.entropy);
        voter.mark_removed();

        self.sim.queue_replacement(voter.node, false);
        self.pause(300).await;
    }

    async fn swap(&self, voter: &Voter) {
        if lock(&self.sim.pending_steps).is_empty() {
            self.sim.history.count("voters swapped");
            self.try_hasty_removal(voter).await;
            self.sim.queue_replacement(voter.node, true);
        }
        self.pause(300).await;
    }

    async fn inject_network_fault(&self, fault: NetFault) {
        let sim = self.sim;
        let network = &self.sim.network;

        let voters: Vec<NodeId> = sim.fleet.alive().iter().map(|voter| voter.node).collect();
        let one = self.pick_node(&voters);
        let leader = sim.fleet.leader().map_or(one, |(_, leader)| leader.node);
        let others: Vec<NodeId> = voters.iter().copied().filter(|voter| *voter != one).collect();
        let other = self.pick_node(&others);
        let edge = self.pick_node(&sim.edges.iter().map(|edge| edge.node).collect::<Vec<_>>());
        let upstreams = sim.upstreams();

        // Each cut blocks one direction: `(from, to)`.
        let mut cuts = Vec::new();
        match fault {
            NetFault::CutLeaderOneWay => {
                let is_outbound = self.draw(2) == 0;
                let rest = voters.iter().copied().filter(|voter| *voter != leader);
                cuts.extend(rest.map(|voter| if is_outbound { (leader, voter) } else { (voter, leader) }));
            }
            NetFault::CutPair => cuts.extend([(one, other), (other, one)]),
            NetFault::CutPairOneWay => cuts.push((one, other)),
            NetFault::IsolateLeader | NetFault::Isolate => {
                let isolated = if fault == NetFault::Isolate { one } else { leader };
                cuts.extend(
                    voters
                        .iter()
                        .filter(|voter| **voter != isolated)
                        .flat_map(|voter| [(isolated, *voter), (*voter, isolated)]),
                );
            }
            NetFault::Split => {
                let (left, right): (Vec<NodeId>, Vec<NodeId>) = voters.iter().partition(|_| self.draw(2) == 0);
                cuts.extend(left.iter().flat_map(|a| right.iter().flat_map(move |b| [(*a, *b), (*b, *a)])));
            }
            NetFault::CutEdge => {
                let upstream = self.pick_node(&upstreams);
                cuts.extend([(edge, upstream), (upstream, edge)]);
            }
            NetFault::CutEdgeOneWay => {
                let is_upward = self.draw(2) == 0;
                cuts.extend(
                    upstreams.iter().map(|upstream| if is_upward { (edge, *upstream) } else { (*upstream, edge) }),
                );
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

        for (from, to) in &cuts {
            network.cut(*from, *to, true);
        }
        if fault != NetFault::Sever {
            self.pause(2_200).await;
        }

        for (from, to) in &cuts {
            network.cut(*from, *to, false);
        }
        network.set_conditions(LinkConditions::default());
        network.limit_links(LinkLimits::None);
    }

    async fn inject_edge_fault(&self, fault: EdgeFault, edge: &Arc<Edge>, backup: &mut Option<(NodeId, NodeDisk)>) {
        let sim = self.sim;
        match fault {
            EdgeFault::Crash => {
                sim.crash_edge(edge, &self.entropy);
                self.pause(500).await;
            }
            EdgeFault::LosePower => self.cut_edge_power(edge).await,
            EdgeFault::Restart => {
                sim.history.count("edges restarted");
                edge.stop().await;
                self.pause(500).await;
            }
            EdgeFault::RestartAlone => self.restart_edge_alone(edge).await,
            EdgeFault::LoseTable => {
                sim.history.count("tables lost");
                sim.crash_edge(edge, &self.entropy);
                edge.lose_table();
            }
            EdgeFault::LoseLog => {
                sim.history.count("edges' logs lost");
                sim.crash_edge(edge, &self.entropy);
                edge.lose_log();
                self.restart_after_data_loss(edge).await;
            }
            EdgeFault::LoseDisk => {
                sim.history.count("edges' disks lost");
                sim.crash_edge(edge, &self.entropy);
                edge.lose_disk();
                self.restart_after_data_loss(edge).await;
            }
            EdgeFault::Backup => {
                *backup = Some((edge.node, edge.backup()));
            }
            EdgeFault::Restore => {
                let Some((node, image)) = backup.take() else { return };
                let Some(edge) = sim.edges.iter().find(|edge| edge.node == node) else { return };
                sim.history.count("edges restored from a backup");
                sim.crash_edge(edge, &self.entropy);
                edge.restore(image);
                self.restart_after_data_loss(edge).await;
            }
            EdgeFault::FullDisk => {
                sim.history.count("full disks");
                edge.disk().set_full(true);
                self.pause(1_500).await;
                edge.disk().set_full(false);
            }
            EdgeFault::HungDisk => {
                sim.history.count("hung disks");
                edge.disk().set_hung(true);
                self.pause(8_000).await;
                edge.disk().set_hung(false);
            }
            EdgeFault::SetClock if sim.clocks_jump => {
                sim.history.count("clocks set");
                edge.skew.set(self.draw(8_000) as i64 - 4_000);
                sim.oracle.record_skew(edge.skew.ms());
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
                    edge.mark_revoked();
                    *lock(&sim.revoke) = Some(edge.node);
                }
            }
        }

        sim.start_edge(edge).await;
    }

    async fn cut_edge_power(&self, edge: &Arc<Edge>) {
        let sim = self.sim;
        sim.history.count("power lost while writing");
        let disk = edge.disk();
        disk.lose_power_after(self.draw(40));
        self.wait_briefly(disk.power_lost()).await;

        if self.draw_kill_only() {
            sim.fleet.note_acknowledgements();
            edge.kill();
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

    /// Restarts an edge with no voter reachable, and checks that it still starts. Relays stay reachable, and an edge
    /// that is itself a relay keeps serving.
    async fn restart_edge_alone(&self, edge: &Arc<Edge>) {
        let sim = self.sim;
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

    /// Starts an edge that may have lost acknowledged data.
    ///
    /// Simulated voters do not share edge status, so two extra steps are needed. First, the edge connects to the voter
    /// that received its newest acknowledgement, which must raise the `went_back` alert. Then the edge's old
    /// acknowledgements are cleared on all voters.
    async fn restart_after_data_loss(&self, edge: &Edge) {
        let sim = self.sim;
        let alerts_before = sim.alerts.went_back();
        sim.expects_alerts.store(true, Ordering::Relaxed);

        // Break the relays' streams, to drop any reports from before the data loss that are still in flight.
        sim.sever_relays();

        let acks = sim.fleet.running().into_iter().filter_map(|voter| Some((voter.node, voter.acks()?)));
        let known = acks.filter_map(|(voter, acks)| Some((acks.row(edge.node)?.durable?, voter, acks)));
        let newest = known.max_by_key(|(durable, voter, _)| (*durable, *voter));
        if let Some((acknowledged, voter, acks)) = newest
            && !edge.may_be_revoked()
        {
            let row = || acks.row(edge.node);
            // The old stream must close first.
            let disconnected = wait_until(|| row().is_none_or(|row| !row.connected), RECONNECT_TIMEOUT).await;

            sim.network.dial_only(edge.node, Some(voter));
            sim.start_edge(edge).await;

            let held = edge.status().and_then(|status| status.durable);
            if disconnected && held < Some(acknowledged) {
                let reconnected =
                    wait_until(|| row().is_some_and(|row| row.connected && row.durable.is_some()), RECONNECT_TIMEOUT)
                        .await;
                if sim.alerts.went_back() > alerts_before {
                    sim.history.count("edges said to have lost what they acknowledged");
                } else if reconnected {
                    let message = format_args!(
                        "edge {} came back with {held:?}, and {voter}, which knew of {acknowledged}, said nothing",
                        edge.node
                    );
                    sim.history.violated("P8", message);
                }
            }

            sim.network.dial_only(edge.node, None);
        }

        sim.network.sever(edge.node);
        sim.fleet.forget(edge.node);
        for relay in sim.relays().filter_map(|relay| relay.relay()) {
            relay.acks().forget(edge.node);
        }
        sim.oracle.on_edge_forgotten(edge.node);

        sim.justified_alerts.fetch_add(sim.alerts.went_back() - alerts_before, Ordering::Relaxed);
        sim.expects_alerts.store(false, Ordering::Relaxed);
    }

    fn random_edge(&self) -> Arc<Edge> {
        self.sim.edges[self.draw(EDGES.len() as u64) as usize].clone()
    }

    fn pick_node(&self, nodes: &[NodeId]) -> NodeId {
        nodes.get(self.draw(nodes.len().max(1) as u64) as usize).copied().unwrap_or_default()
    }

    /// Waits for an event that may never occur, with a random timeout.
    async fn wait_briefly(&self, event: impl Future<Output = ()> + Send) {
        let timeout = Duration::from_millis(1 + self.draw(800));
        let _ = SimRuntime::timeout(timeout, event).await;
    }

    /// Asks to remove one of three voters just after another has crashed. That would cost the quorum.
    async fn try_hasty_removal(&self, removed: &Voter) {
        let others: Vec<_> = self.sim.fleet.alive().into_iter().filter(|other| other.node != removed.node).collect();
        let [asked, crashed] = &others[..] else { return };
        if !crashed.is_running() || !self.sim.list_unrepaired().is_empty() {
            return;
        }

        self.sim.history.count("voter crashes");
        self.sim.history.count("removals right after a crash");
        crashed.crash(&self.entropy);
        asked.change(Change::Remove(removed.node)).await;

        let has_left = asked.status().is_some_and(|status| status.voters.iter().all(|(node, _)| *node != removed.node));
        assert!(!has_left || crashed.is_running(), "voter {} was removed beside a dead one", removed.node);
        self.sim.start_voter(crashed).await;
    }

    /// Randomly chooses between killing only the process (true, one time in three) and a power loss. After a kill,
    /// unsynced writes stay visible.
    fn draw_kill_only(&self) -> bool {
        self.kill_entropy.number().is_multiple_of(3)
    }

    fn draw(&self, below: u64) -> u64 {
        self.entropy.number() % below
    }

    /// Sleeps for a random time, and wakes early when fault injection ends. Sleeping on would prolong the run, and
    /// simulating the additional writes is expensive.
    async fn pause(&self, max_ms: u64) {
        let end = elapsed() + Duration::from_micros(1 + self.draw(max_ms * 1_000));
        while elapsed() < end && !self.is_finished() {
            SimRuntime::sleep(end.min(self.earliest_end.max(elapsed() + POLL_INTERVAL)) - elapsed()).await;
        }
    }
}

impl Simulation {
    /// Queues the operator steps that replace `old` with a new voter.
    fn queue_replacement(&self, old: NodeId, stop_old: bool) {
        let new = self.create_voter();
        let mut pending_steps = lock(&self.pending_steps);
        pending_steps.extend([Step::Start(new), Step::Register(new), Step::Sign(new)]);
        pending_steps.extend([Change::Add(new), Change::Promote(new), Change::Remove(old)].map(Step::Change));
        if stop_old {
            pending_steps.push_back(Step::End(old));
        }
    }
}
