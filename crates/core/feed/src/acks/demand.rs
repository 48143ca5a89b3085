//! The demand for acknowledgements. By default, a subscriber reports its position once a second, and a node behind a
//! relay twice a minute. Callers that need fresher positions request them here.
//!
//! The *demand* is the highest position that nodes are requested to acknowledge. It only increases. Each control node
//! sends its own demand to the other control nodes, and the highest demand of any of them to its subscribers.
//!
//! Subscribers acknowledge every change up to 16 revisions past the demand (`serve/up.rs`).

use std::time::Duration;

use seams::timeout;
use types::Position;

use super::{
    Acks,
    moment::{Moment, since, to_moment},
    row::NodeReports,
};
use crate::changes::Changes;

/// How long responses are expected to keep arriving after acknowledgements were requested.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a status page waits for nodes to report their current positions.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum time between two requests for acknowledgements by status pages is this value times the number of nodes
/// that must respond. That limits the load to a tenth of a CPU core.
const REFRESH_PAUSE_PER_NODE: Duration = Duration::from_millis(1);
const REFRESH_PAUSE_MIN: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Default)]
pub(super) struct Demand {
    /// The highest position for which this process has requested acknowledgements.
    own: Position,
    /// The highest position for which any control node has requested acknowledgements. It last increased at
    /// `raised_at`.
    all: Position,
    raised_at: Option<Moment>,
    refresh: Option<Refresh>,
}

/// The last request for acknowledgements that a status page made.
#[derive(Clone, Copy)]
struct Refresh {
    position: Position,
    /// The previously requested position. A node that has not even reported that one is stuck, so status pages do not
    /// wait for it.
    before: Position,
    deadline: Moment,
    next_allowed_at: Moment,
}

impl Acks {
    /// Requests that all nodes, on every control node, report as soon as they hold `position`.
    pub fn want(&self, position: Position) {
        let mut inner = self.lock();
        if position <= inner.demand.own {
            return;
        }

        inner.demand.own = position;
        drop(inner);

        self.want_for_other(position);
        self.own_changed.change(|version| *version = version.wrapping_add(1));
    }

    /// Records that another control node requests acknowledgements of `position`. The request is passed to local
    /// subscribers, but not to other control nodes.
    pub fn want_for_other(&self, position: Position) {
        let now = self.now();
        let mut inner = self.lock();
        if position <= inner.demand.all {
            return;
        }

        inner.demand.all = position;
        inner.demand.raised_at = Some(now);
        drop(inner);

        self.demand_changed.change(|()| ());
    }

    /// Like [`Acks::want`], but rate limited, and skipped if all connected nodes are known to hold `position`.
    pub fn want_sparingly(&self, position: Position) {
        let now = self.now();
        let mut inner = self.lock();
        let Demand { all: before, refresh, .. } = inner.demand;
        if position <= before || refresh.is_some_and(|last| now < last.next_allowed_at) {
            return;
        }
        if !inner.rows.values().any(|row| owes_report(row, position)) {
            return;
        }

        let connected = inner.rows.values().filter(|row| row.is_connected()).count();
        let pause =
            REFRESH_PAUSE_PER_NODE.saturating_mul(u32::try_from(connected).unwrap_or(u32::MAX)).max(REFRESH_PAUSE_MIN);
        let deadline = now.saturating_add(to_moment(REFRESH_TIMEOUT));
        let next_allowed_at = now.saturating_add(to_moment(pause));
        inner.demand.refresh = Some(Refresh { position, before, deadline, next_allowed_at });
        drop(inner);

        self.want(position);
    }

    /// Brings the table up to date for a status page that shows which nodes hold `position`. Calls
    /// [`Acks::want_sparingly`], and waits briefly for any outstanding responses. Safe to cancel.
    pub async fn refresh(&self, position: Position) {
        self.want_sparingly(position);
        let Some(refresh) = self.lock().demand.refresh else { return };

        let remaining = since(refresh.deadline, self.now());
        if !remaining.is_zero() {
            let all_responded = self
                .wait_for_rows(|_, row, _| owes_report(row, refresh.position) && row.durable() >= Some(refresh.before));
            timeout(&*self.clock, remaining, all_responded).await;
        }
    }

    /// Returns the highest position for which any control node has requested acknowledgements.
    pub fn wanted(&self) -> Position {
        self.lock().demand.all
    }

    /// Returns the highest position for which this process has requested acknowledgements. The caller sends it to the
    /// other control nodes.
    pub fn wanted_here(&self) -> Position {
        self.lock().demand.own
    }

    /// Whether acknowledgements were requested so recently that they may still be arriving. Control nodes then exchange
    /// reports without delay.
    pub fn is_in_demand(&self) -> bool {
        let now = self.now();
        self.lock().demand.raised_at.is_some_and(|raised_at| since(now, raised_at) < RESPONSE_TIMEOUT)
    }

    /// Returns a receiver that wakes whenever [`Acks::wanted`] rises.
    pub fn subscribe_demand(&self) -> Changes<()> {
        self.demand_changed.changes()
    }
}

fn owes_report(row: &NodeReports, position: Position) -> bool {
    row.is_connected() && row.durable() < Some(position)
}
