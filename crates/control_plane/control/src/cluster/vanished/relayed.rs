//! Measures how long an edge behind a relay has been absent although it could have connected.
//!
//! Control nodes remember an edge's relay only in memory. If none does, the edge may be behind any node that can relay,
//! and its absence counts only while all of them are connected.

use std::{collections::BTreeMap, time::Duration};

use state::{
    RecordError, State,
    record::{AutoRemoval, NodeRole},
};
use types::{NodeId, UnixMillis};

use super::{ABSENCE_MIN, CHECK_INTERVAL, is_connected};
use crate::core::Core;

pub(super) struct RelayedAbsences {
    edges: BTreeMap<NodeId, Absence>,
    updated_at: Duration,
    started: UnixMillis,
}

#[derive(Clone, Copy, Default)]
struct Absence {
    total: Duration,
    /// The part of `total` since the path last failed.
    unbroken: Duration,
}

impl Absence {
    fn add(self, elapsed: Duration, has_path: bool) -> Self {
        if has_path {
            Self { total: self.total + elapsed, unbroken: self.unbroken + elapsed }
        } else {
            Self { unbroken: Duration::ZERO, ..self }
        }
    }

    /// An edge needs time to reconnect after its relay has returned.
    fn count(self) -> Duration {
        if self.unbroken >= ABSENCE_MIN { self.total } else { Duration::ZERO }
    }
}

impl RelayedAbsences {
    pub(super) fn new(core: &Core) -> Self {
        Self { edges: BTreeMap::new(), updated_at: core.clock.monotonic(), started: core.clock.wall() }
    }

    pub(super) fn update(&mut self, core: &Core) -> Result<(), RecordError> {
        let state = core.consensus.local_state();
        let now = core.clock.monotonic();
        // Nothing is known about a time in which this process was paused.
        let elapsed = (now - std::mem::replace(&mut self.updated_at, now)).min(2 * CHECK_INTERVAL);

        let removals: BTreeMap<_, _> = state.list_auto_removals()?.into_iter().collect();
        let mut all_connected = None;
        let mut edges = BTreeMap::new();
        for (node, removal) in &removals {
            if !matches!(removal, AutoRemoval::Unseen { .. }) || is_connected(core, *node) {
                continue;
            }

            let row = core.publisher.acks().row(*node).filter(|row| row.durable.is_some() || row.relay.is_some());
            let has_path = match (row.map(|row| row.relay), all_connected) {
                (Some(None), _) => continue,
                // A relay that was removed will never return.
                (Some(Some(relay)), _) => {
                    is_connected(core, relay) || state.node(relay)?.is_none_or(|record| record.revoked.is_some())
                }
                (None, Some(known)) => known,
                (None, None) => {
                    *all_connected.insert(are_possible_relays_connected(core, &state, &removals, self.started)?)
                }
            };
            edges.insert(*node, self.edges.get(node).copied().unwrap_or_default().add(elapsed, has_path));
        }
        self.edges = edges;
        Ok(())
    }

    /// Returns the part of an edge's absence that counts against it.
    pub(super) fn limit_absence(&self, node: NodeId, absence: Duration) -> Duration {
        self.edges.get(&node).map_or(absence, |relayed| relayed.count().min(absence))
    }
}

/// The registry does not say which edges relay. Those that may vanish are left out, or they would wait for each other.
/// So are those that joined after this process `started`, because it remembers their edges.
fn are_possible_relays_connected(
    core: &Core,
    state: &State,
    removals: &BTreeMap<NodeId, AutoRemoval>,
    started: UnixMillis,
) -> Result<bool, RecordError> {
    for node in state.each_node() {
        let (node, record) = node?;
        let may_relay = record.role != NodeRole::Control && record.revoked.is_none() && !removals.contains_key(&node);
        if may_relay && record.created < started && !is_connected(core, node) {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absence_pauses_while_the_relay_is_down_and_until_the_edge_could_reconnect() {
        let hour = Duration::from_secs(3600);
        let after_outage = Absence::default().add(hour, true).add(100 * hour, false);

        assert_eq!(after_outage.count(), Duration::ZERO);
        assert_eq!(after_outage.add(ABSENCE_MIN / 2, true).count(), Duration::ZERO);
        assert_eq!(after_outage.add(ABSENCE_MIN, true).count(), hour + ABSENCE_MIN);
    }
}
