//! The fault lane for relays: they crash, lose their tables, run out of disk space and act maliciously.

use super::{EdgeFault, Lane};
use crate::{FAULT_DURATION, Lie, clock::wait_until, tree::RELAYS};

const RELAY_FAULTS: [EdgeFault; 6] = [
    EdgeFault::Crash,
    EdgeFault::LosePower,
    EdgeFault::Restart,
    EdgeFault::RestartAlone,
    EdgeFault::LoseTable,
    EdgeFault::FullDisk,
];

impl Lane<'_> {
    pub(super) async fn crash_all_relays(&self) {
        // Wait until every relay has a replica, because it cannot serve subscribers without one.
        wait_until(
            || self.sim.relays().all(|relay| relay.status().is_some_and(|status| status.durable.is_some())),
            FAULT_DURATION,
        )
        .await;

        for relay in self.sim.relays() {
            self.sim.crash_edge(relay, &self.entropy);
        }
        for relay in self.sim.relays() {
            self.sim.start_edge(relay).await;
        }
    }

    /// Injects relay faults, alternating between a failing relay and a malicious one. The edge that doubles as a relay
    /// also gets the ordinary edge faults, from another lane.
    pub(crate) async fn relays(self) {
        let sim = self.sim;
        let relays: Vec<_> = sim.relays().map(|relay| relay.node).collect();

        while !relays.is_empty() && !self.is_finished() {
            self.pause(2_000).await;
            let node = self.pick_node(&RELAYS);
            let fault = RELAY_FAULTS[self.draw(RELAY_FAULTS.len() as u64) as usize];
            let Some(relay) = sim.relays().find(|relay| relay.node == node).cloned() else { return };
            sim.history.event(format_args!("fault: {fault:?} of relay {node}"));
            sim.history.count("faults of relays");
            self.inject_edge_fault(fault, &relay, &mut None).await;

            self.pause(1_500).await;
            let node = self.pick_node(&relays);
            let lie = Lie::ALL[self.draw(Lie::ALL.len() as u64) as usize];
            if !sim.network.is_lying(node) {
                sim.history.event(format_args!("fault: relay {node} {lie:?}"));
                sim.history.count("times of a relay that lies");
                sim.begin_lie(node, lie, self.draw(u64::MAX));
                self.pause(4_000).await;
                sim.network.end_lie(node);
            }
        }
    }
}
