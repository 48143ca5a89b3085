//! A node's last readings of the other voters' clocks.

use std::time::Duration;

use types::{NodeId, to_millis};

use super::agreement::{Reading, Stamps, TOLERANCE, Verdict, compare_clock};
use crate::members::Membership;

/// The latest readings of the other clocks, and the stamps that this node has issued.
#[derive(Default)]
pub(crate) struct ClockReadings {
    pub(crate) started_at: Duration,
    votes: bool,
    /// The other voters.
    pub(crate) nodes: Vec<NodeId>,
    /// The clock readings of `nodes`, in the same order. All come from the same round, because a stale reading could
    /// confirm a clock that has gone wrong since.
    pub(crate) others: Vec<Option<Reading>>,
    /// The local clock's offset just before the other voters' clocks were last read.
    pub(crate) own_offset_at_reading: Option<i64>,
    pub(crate) stamps: Stamps,
    /// The monotonic time at which this node's clock began to disagree with the other voters' clocks.
    pub(crate) wrong_since: Option<Duration>,
    /// Whether the wrong clock has been logged.
    pub(crate) is_reported: bool,
    pub(crate) transfer_attempted_at: Option<Duration>,
    /// The number of consecutive polling rounds in which this node reached a quorum, but no peer requested this node's
    /// clock. A high count suggests that peers cannot connect to this node.
    pub(crate) rounds_without_inbound: u32,
    pub(crate) has_warned_unreachable: bool,
}

impl ClockReadings {
    pub(crate) fn new(started_at: Duration) -> Self {
        Self { started_at, ..Self::default() }
    }

    /// Stores the current voters and what was read from them.
    pub(crate) fn store(&mut self, me: NodeId, members: &Membership, read: &[(NodeId, Option<Reading>)]) {
        let reading_of = |node| read.iter().find(|row| row.0 == node).and_then(|row| row.1);
        self.votes = members.votes(me);
        self.nodes = members.voters.iter().map(|(node, _)| *node).filter(|node| *node != me).collect();
        self.others = self.nodes.iter().map(|node| reading_of(*node)).collect();
    }

    pub(crate) fn compare_own_clock(&self, own: i64) -> Verdict {
        let has_jumped = self.own_offset_at_reading.is_some_and(|then| then.abs_diff(own) > to_millis(TOLERANCE));
        match compare_clock(own, self.votes, &self.others) {
            Verdict::Agrees if has_jumped && !self.others.is_empty() => Verdict::Unknown,
            verdict => verdict,
        }
    }

    /// Lists the voters that responded in the last round.
    pub(crate) fn list_responders(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().zip(&self.others).filter(|(_, reading)| reading.is_some()).map(|(node, _)| *node)
    }

    /// Returns the voters whose clocks agree with this offset.
    pub(crate) fn agreeing_voters(&self, with: i64) -> Vec<NodeId> {
        let rows = self.nodes.iter().zip(&self.others);
        rows.filter(|(_, read)| read.is_some_and(|read| read.agrees_with(with, Duration::ZERO)))
            .map(|(node, _)| *node)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId::new(1);

    fn members(voters: &[u64]) -> Membership {
        Membership {
            voters: voters.iter().map(|node| (NodeId::new(*node), String::new())).collect(),
            ..Membership::default()
        }
    }

    fn read(node: u64, offset: i64) -> (NodeId, Option<Reading>) {
        (NodeId::new(node), Some(Reading { offset, uncertainty: Duration::ZERO }))
    }

    #[test]
    fn clock_comparison_uses_latest_readings_of_current_voters() {
        let mut readings = ClockReadings::new(Duration::ZERO);
        assert_eq!(readings.compare_own_clock(0), Verdict::Unknown, "no membership yet");

        readings.store(ME, &members(&[1]), &[]);
        assert_eq!(readings.compare_own_clock(0), Verdict::Agrees, "alone");

        readings.store(ME, &members(&[1, 2, 3]), &[read(2, 0), read(3, 10)]);
        assert_eq!(readings.compare_own_clock(9_000), Verdict::Differs { quorum: 0 });
        assert_eq!(readings.agreeing_voters(0), [NodeId::new(2), NodeId::new(3)]);

        readings.store(ME, &members(&[1, 2, 3]), &[(NodeId::new(2), None), read(3, 10)]);
        assert_eq!(readings.compare_own_clock(0), Verdict::Agrees);
        assert_eq!(readings.compare_own_clock(9_000), Verdict::Split);

        readings.store(ME, &members(&[1, 2]), &[read(3, 10)]);
        assert_eq!(readings.compare_own_clock(0), Verdict::Unknown);

        readings.store(ME, &members(&[2]), &[read(2, 0)]);
        assert_eq!(readings.compare_own_clock(9_000), Verdict::Differs { quorum: 0 }, "a learner");
    }

    #[test]
    fn local_clock_jump_invalidates_earlier_peer_readings() {
        let mut readings = ClockReadings::new(Duration::ZERO);
        readings.store(ME, &members(&[1, 2, 3]), &[read(2, 9_000), read(3, 0)]);
        readings.own_offset_at_reading = Some(0);
        assert_eq!(readings.compare_own_clock(400), Verdict::Agrees);
        assert_eq!(readings.compare_own_clock(9_000), Verdict::Unknown, "2 may have been set right at the same moment");

        readings.own_offset_at_reading = Some(9_000);
        assert_eq!(readings.compare_own_clock(9_000), Verdict::Agrees);

        readings.store(ME, &members(&[1]), &[]);
        assert_eq!(readings.compare_own_clock(0), Verdict::Agrees, "alone");
    }
}
