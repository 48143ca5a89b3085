//! Checks whether a correct store could have given the responses that concurrent clients received.
//!
//! A [`Recorder`] writes down when each request began and when its response came. All clients share one counter as
//! their clock, so an operation that ended before another began really came first. Two independent checks then judge
//! the [`History`]:
//!
//! - [`History::linearizable`] looks at each key alone. It searches for an order of all operations, each between its
//!   beginning and its end, that explains every answer. The search is exact (Wing and Gong 1993, with Lowe's memory of
//!   tried states, 2017). Its cost grows with the number of operations that overlap, and up to eight clients on one key
//!   are affordable. An operation without a response may have happened at any time after its beginning, or never.
//! - [`History::ordered`] looks at all keys together and takes little more time than sorting. Every value is unique and
//!   every write has a position, so the order of the writes is known. This order must agree with real time and with
//!   each key's versions. An edge must show the state at the position that it names, must never go back, and must have
//!   reached the position that was demanded.
//!
//! **Invariants**
//! 1. A history is rejected only if no correct store could have given it. A missing answer, or a rejection that says
//!    nothing about the key, never counts against the store.
//! 2. This module does not depend on the product. It uses only its [`Position`].
//!
//! **Limit**: a history may create each key only once. A test that deletes a name and creates it again must use another
//! key for the new secret, because it is another secret to the product too.

mod order;
#[cfg(test)]
mod tests;
mod wgl;

use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicU64, Ordering},
};

use types::Position;

/// The end of an operation that was never answered.
pub const NEVER: u64 = u64::MAX;

/// A request to a control node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Creates the key with a first value.
    Create {
        /// Unique among all values of the history.
        value: u64,
    },
    /// Sets a new value.
    Set {
        /// Unique among all values of the history.
        value: u64,
        /// With a version, this is a check-and-set: the write is done only if this version is current.
        expect: Option<u64>,
    },
    Delete,
    /// Reads the current version. Control nodes never show values.
    Read,
}

/// The response of a control node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Written {
        /// The version that the new value got.
        version: u64,
        /// Its place in the order of all changes.
        position: Position,
    },
    Deleted {
        /// Its place in the order of all changes.
        position: Position,
    },
    /// The read returned this version.
    Seen(u64),
    /// The key does not exist.
    Missing,
    /// The key exists already, so it cannot be created.
    Exists,
    /// The check-and-set expected a version that is not the current one.
    Mismatch,
    /// No response came, or the response leaves open whether the operation happened.
    Unknown,
}

/// One operation of one client at a control node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    pub client: u32,
    pub key: u32,
    pub op: Op,
    pub outcome: Outcome,
    pub began: u64,
    /// It is [`NEVER`] if the outcome is unknown.
    pub ended: u64,
}

/// The response of an edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown {
    Value {
        value: u64,
        version: u64,
        /// The position of the state that the value was read from.
        position: Position,
    },
    /// The edge said that nothing is bound under the key, or that the secret was deleted.
    Absent,
}

/// One lookup at an edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lookup {
    /// The position of an edge must never go back, whichever client asks.
    pub edge: u32,
    pub key: u32,
    /// The edge may answer only if it has reached this position.
    pub demanded: Option<Position>,
    /// Rejections that say nothing about the key are not recorded.
    pub shown: Shown,
    pub began: u64,
    pub ended: u64,
}

/// The time at which a request was sent. [`Recorder::begin`] returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Began(u64);

/// All requests and their answers.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Operations at control nodes.
    pub calls: Vec<Call>,
    /// Lookups at edges.
    pub lookups: Vec<Lookup>,
    /// For each key, in the order of their numbers: the position from which on an edge can look it up.
    pub bound: Vec<Position>,
}

/// The reason why no correct store could have given a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub String);

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl History {
    /// Runs both checks and returns the first violation.
    pub fn judge(&self) -> Result<(), Violation> {
        self.ordered()?;
        self.linearizable()
    }

    /// Checks that some order of each key's operations explains all answers. The error names the key and a call that no
    /// order explains.
    pub fn linearizable(&self) -> Result<(), Violation> {
        let mut keys: Vec<u32> = self.calls.iter().map(|call| call.key).collect();
        keys.sort_unstable();
        keys.dedup();
        keys.into_iter().try_for_each(|key| {
            let calls: Vec<Call> = self.calls.iter().filter(|call| call.key == key).copied().collect();
            wgl::check(&calls)
                .map_err(|stuck| Violation(format!("key {key} is not linearizable: nothing explains {stuck:?}")))
        })
    }

    /// Checks that positions, versions, real time and the responses of edges agree. The error names operations that
    /// contradict each other.
    pub fn ordered(&self) -> Result<(), Violation> {
        order::check(self)
    }
}

/// Records a history while a test runs. Clones share the history and the clock.
#[derive(Clone, Debug, Default)]
pub struct Recorder {
    now: Arc<AtomicU64>,
    history: Arc<Mutex<History>>,
}

impl Recorder {
    /// Returns the current time. Call this before the request is sent.
    pub fn begin(&self) -> Began {
        Began(self.tick())
    }

    fn tick(&self) -> u64 {
        self.now.fetch_add(1, Ordering::SeqCst)
    }

    /// Records the response of a control node, or that none came.
    pub fn answered(&self, client: u32, key: u32, op: Op, Began(began): Began, outcome: Outcome) {
        let ended = if outcome == Outcome::Unknown { NEVER } else { self.tick() };
        self.with(|history| history.calls.push(Call { client, key, op, outcome, began, ended }));
    }

    /// Records the response of an edge.
    pub fn shown(&self, edge: u32, key: u32, demanded: Option<Position>, Began(began): Began, shown: Shown) {
        let ended = self.tick();
        self.with(|history| history.lookups.push(Lookup { edge, key, demanded, shown, began, ended }));
    }

    /// Records the position from which on the next key can be looked up. Call this once for each key, in the order of
    /// their numbers.
    pub fn bound(&self, position: Position) {
        self.with(|history| history.bound.push(position));
    }

    /// Counts the operations at control nodes that were answered or given up.
    pub fn calls(&self) -> usize {
        self.with(|history| history.calls.len())
    }

    /// Returns a copy of the history so far.
    pub fn history(&self) -> History {
        self.with(|history| history.clone())
    }

    fn with<T>(&self, work: impl FnOnce(&mut History) -> T) -> T {
        work(&mut self.history.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
