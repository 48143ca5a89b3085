//! The lane of faults for relays: they die, lose their tables and their disks' room, and lie.

use super::{EdgeFault, Lane};
use crate::{FAULTS, Lie, clock::until, tree::RELAYS};

const DEATHS: [EdgeFault; 6] = [
    EdgeFault::Crash,
    EdgeFault::LosePower,
    EdgeFault::Restart,
    EdgeFault::RestartAlone,
    EdgeFault::LoseTable,
    EdgeFault::FullDisk,
];

impl Lane<'_> {
    pub(super) async fn crash_all_relays(&self) {
        // A relay without a state feeds nobody.
        until(|| self.sim.relays().all(|relay| relay.status().is_some_and(|status| status.durable.is_some())), FAULTS)
            .await;
        self.sim.relays().for_each(|relay| self.sim.crash_edge(relay, &self.entropy));
        for relay in self.sim.relays() {
            self.sim.start_edge(relay).await;
        }
    }

    /// Lets a relay die and a relay lie in turn. The edge that relays gets its other faults in the lane of the edges.
    pub(crate) async fn relays(self) {
        let sim = self.sim;
        let relays: Vec<_> = sim.relays().map(|relay| relay.node).collect();
        while !relays.is_empty() && !self.over() {
            self.pause(2_000).await;
            let node = self.of(&RELAYS);
            let fault = DEATHS[self.draw(DEATHS.len() as u64) as usize];
            let Some(relay) = sim.relays().find(|relay| relay.node == node).cloned() else { return };
            sim.history.event(format_args!("fault: {fault:?} of relay {node}"));
            sim.history.count("faults of relays");
            self.strike_edge(fault, &relay, &mut None).await;

            self.pause(1_500).await;
            let node = self.of(&relays);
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
