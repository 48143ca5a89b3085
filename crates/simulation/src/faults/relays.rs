//! The lane of faults for relays: they die, lose their tables and their disks' room, and lie.

use super::{EdgeFault, Lane};
use crate::{FAULTS, Lie, clock::until, tree::RELAYS};

const DEATHS: [EdgeFault; 6] =
    [EdgeFault::Crash, EdgeFault::LosePower, EdgeFault::Restart, EdgeFault::RestartAlone, EdgeFault::LoseTable, EdgeFault::FullDisk];

impl Lane<'_> {
    pub(super) async fn crash_all_relays(&self) {
        // A relay without a state feeds nobody.
        until(|| self.world.relays().all(|relay| relay.status().is_some_and(|status| status.durable.is_some())), FAULTS).await;
        self.world.relays().for_each(|relay| self.world.crash_edge(relay, &self.entropy));
        for relay in self.world.relays() {
            self.world.start_edge(relay).await;
        }
    }

    /// Lets a relay die and a relay lie in turn. The edge that relays gets its other faults in the lane of the edges.
    pub(crate) async fn relays(self) {
        let world = self.world;
        let relays: Vec<_> = world.relays().map(|relay| relay.node).collect();
        while !relays.is_empty() && !self.over() {
            self.pause(2_000).await;
            let (node, fault) = (self.of(&RELAYS), DEATHS[self.draw(DEATHS.len() as u64) as usize]);
            let Some(relay) = world.relays().find(|relay| relay.node == node).cloned() else { return };
            world.history.event(format_args!("fault: {fault:?} of relay {node}"));
            world.history.count("faults of relays");
            self.strike_edge(fault, &relay, &mut None).await;

            self.pause(1_500).await;
            let (node, lie) = (self.of(&relays), Lie::ALL[self.draw(Lie::ALL.len() as u64) as usize]);
            if !world.network.is_lying(node) {
                world.history.event(format_args!("fault: relay {node} {lie:?}"));
                world.history.count("times of a relay that lies");
                world.begin_lie(node, lie, self.draw(u64::MAX));
                self.pause(4_000).await;
                world.network.end_lie(node);
            }
        }
    }
}
