//! The demand for receipts. Unasked, a subscriber tells its position once a second, and a node behind a relay twice a
//! minute. So everything that needs fresh positions says so here.
//!
//! The demand is one position that only rises. Each control node tells the others its own, and asks its subscribers for
//! the highest of all.

use std::time::Duration;

use seams::timeout;
use types::Position;

use super::{
    Acks,
    moment::{Moment, since, to_moment},
    row::NodeReports,
};
use crate::changes::Changes;

/// Answers are on their way for about this long after a demand.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A page that shows positions waits at most this long for fresh ones.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// Two demands for such pages are this far apart for each node that must answer, so that pages cost at most a tenth of
/// a core.
const REFRESH_PAUSE_PER_NODE: Duration = Duration::from_millis(1);
const REFRESH_PAUSE_MIN: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Default)]
pub(super) struct Demand {
    /// The highest position that this process has wanted.
    own: Position,
    /// The highest position that any control node has wanted, and the time at which it rose.
    all: Position,
    raised: Option<Moment>,
    refresh: Option<Refresh>,
}

/// The last demand that came from a page.
#[derive(Clone, Copy)]
struct Refresh {
    position: Position,
    /// The demand before it. A node that has not even reported this is stuck, and no page waits for it.
    before: Position,
    answers_until: Moment,
    next_from: Moment,
}

impl Acks {
    /// Has all nodes, at every control node, report as soon as they hold `position`.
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

    /// Takes the demand of another control node. It is not passed on.
    pub fn want_for_other(&self, position: Position) {
        let now = self.now();
        let mut inner = self.lock();
        if position <= inner.demand.all {
            return;
        }
        (inner.demand.all, inner.demand.raised) = (position, Some(now));
        drop(inner);
        self.demand_changed.change(|()| ());
    }

    /// Does the same as [`Acks::want`], but only if a connected node is not known to hold `position`, and not too
    /// often.
    pub fn want_sparingly(&self, position: Position) {
        let now = self.now();
        let mut inner = self.lock();
        let Demand { all: before, refresh, .. } = inner.demand;
        if position <= before || refresh.is_some_and(|last| now < last.next_from) {
            return;
        }
        if !inner.rows.values().any(|row| owes_report(row, position)) {
            return;
        }
        let asked = inner.rows.values().filter(|row| row.is_connected()).count();
        let pause =
            REFRESH_PAUSE_PER_NODE.saturating_mul(u32::try_from(asked).unwrap_or(u32::MAX)).max(REFRESH_PAUSE_MIN);
        let answers_until = now.saturating_add(to_moment(REFRESH_TIMEOUT));
        let next_from = now.saturating_add(to_moment(pause));
        inner.demand.refresh = Some(Refresh { position, before, answers_until, next_from });
        drop(inner);
        self.want(position);
    }

    /// Brings the table up to date for a page that shows who holds `position`: asks sparingly, and waits a moment for
    /// the responses. It returns at once if no node needs to be asked. Safe to cancel.
    pub async fn refresh(&self, position: Position) {
        self.want_sparingly(position);
        let Some(asked) = self.lock().demand.refresh else { return };
        let rest = since(asked.answers_until, self.now());
        if !rest.is_zero() {
            let answered =
                self.wait_for_rows(|_, row, _| owes_report(row, asked.position) && row.durable() >= Some(asked.before));
            timeout(&*self.clock, rest, answered).await;
        }
    }

    /// Returns the highest position that any control node has wanted.
    pub fn wanted(&self) -> Position {
        self.lock().demand.all
    }

    /// Returns the highest position that this process has wanted, for the other control nodes.
    pub fn wanted_here(&self) -> Position {
        self.lock().demand.own
    }

    /// Tells if a question or its answers are on their way. Control nodes then tell each other without delay.
    pub fn is_in_demand(&self) -> bool {
        let now = self.now();
        self.lock().demand.raised.is_some_and(|raised| since(now, raised) < RESPONSE_TIMEOUT)
    }

    /// Returns a receiver that wakes whenever [`Acks::wanted`] rises.
    pub fn subscribe_demand(&self) -> Changes<()> {
        self.demand_changed.changes()
    }
}

fn owes_report(row: &NodeReports, position: Position) -> bool {
    row.is_connected() && row.durable() < Some(position)
}
