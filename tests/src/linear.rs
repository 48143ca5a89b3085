//! A linearizability checker: could a correct store have returned the responses that concurrent clients received?
//!
//! A [`Recorder`] logs the start and end of each request. All clients share one counter as a logical clock, so its
//! timestamps respect real-time order. Two independent checks then run on the [`History`]:
//!
//! - [`History::linearizable`] checks each key separately. It searches for an order in which every operation takes
//!   effect between its start and its end, and which explains every response. The search is exact (Wing and Gong 1993,
//!   with Lowe's memoisation, 2017). Its cost grows with concurrency; up to eight clients per key are practical. An
//!   operation without a response may have taken effect at any time after its start, or never.
//! - [`History::ordered`] checks all keys together, at about the cost of a sort. Values are unique and every write has
//!   a position, so the write order is known. It must agree with real time and with each key's versions. An edge must
//!   return the state at the position that it reports, never regress, and honour the requested minimum position.
//!
//! **Invariants**
//! 1. There are no false positives. A missing response, or an error unrelated to the key, is never a violation.
//! 2. This module uses nothing from the product except [`Position`].
//!
//! A [`Call`]'s key may be created only once. Atomic writes, which also delete names and create them again, use keys of
//! their own: [`store`] has the rules by which the same search checks them.

mod key;
mod order;
pub mod store;
#[cfg(test)]
mod tests;
mod wgl;

use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicU64, Ordering},
};

use types::Position;

/// The end time of an operation that got no response.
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
        /// If set, the write is a check-and-set against this version.
        expect: Option<u64>,
    },
    Delete,
    /// Reads the current version. Control nodes never return values.
    Read,
}

/// The response of a control node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Written {
        version: u64,
        position: Position,
    },
    Deleted {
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
    /// There was no response, or an indeterminate one.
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
    /// [`NEVER`] if the outcome is unknown.
    pub ended: u64,
}

/// The response of an edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupOutcome {
    Value {
        value: u64,
        version: u64,
        /// The position of the state that the value was read from.
        position: Position,
    },
    /// The key is not bound, or its secret was deleted.
    Absent,
}

/// One lookup at an edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lookup {
    /// The edge that served the lookup. Its position must never decrease, across all clients.
    pub edge: u32,
    pub key: u32,
    /// The position that the edge must have reached to serve this lookup.
    pub demanded: Option<Position>,
    /// The edge's response. Lookups that fail for a reason unrelated to the key are not recorded.
    pub shown: LookupOutcome,
    pub began: u64,
    pub ended: u64,
}

/// The time at which a request was sent. [`Recorder::begin`] returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Began(u64);

/// All requests and their responses.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Operations at control nodes.
    pub calls: Vec<Call>,
    /// Atomic writes and lists at control nodes.
    pub store_calls: Vec<store::Call>,
    /// Lookups at edges.
    pub lookups: Vec<Lookup>,
    /// The position at which each key was bound, indexed by key.
    pub bound: Vec<Position>,
}

/// Describes why no correct store could have produced a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub String);

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl History {
    /// Runs both checks and returns the first violation.
    pub fn verify(&self) -> Result<(), Violation> {
        self.ordered()?;
        self.linearizable()
    }

    /// Checks that some order of each key's operations explains all responses. The error names a key and an offending
    /// call.
    pub fn linearizable(&self) -> Result<(), Violation> {
        let mut keys: Vec<u32> = self.calls.iter().map(|call| call.key).collect();
        keys.sort_unstable();
        keys.dedup();

        for key in keys {
            let calls: Vec<Call> = self.calls.iter().filter(|call| call.key == key).copied().collect();
            wgl::check(&calls)
                .map_err(|stuck| Violation(format!("key {key} is not linearizable: nothing explains {stuck:?}")))?;
        }
        store::check(&self.store_calls).map_err(|stuck| {
            let earlier = self.store_calls.iter().filter(|call| call.began <= stuck.ended);
            let earlier = Vec::from_iter(earlier.map(|call| format!("{call:?}"))).join("\n");
            Violation(format!("the store is not linearizable: nothing explains {stuck:?} after\n{earlier}"))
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
    pub fn record_call(&self, client: u32, key: u32, op: Op, Began(began): Began, outcome: Outcome) {
        let ended = if outcome == Outcome::Unknown { NEVER } else { self.tick() };
        self.with_history(|history| history.calls.push(Call { client, key, op, outcome, began, ended }));
    }

    /// Records an atomic write or a list.
    pub fn record_store_call(&self, Began(began): Began, op: store::Op) {
        let ended = self.tick();
        self.with_history(|history| history.store_calls.push(store::Call { op, began, ended }));
    }

    /// Records the response of an edge.
    pub fn record_lookup(
        &self,
        edge: u32,
        key: u32,
        demanded: Option<Position>,
        Began(began): Began,
        shown: LookupOutcome,
    ) {
        let ended = self.tick();
        self.with_history(|history| history.lookups.push(Lookup { edge, key, demanded, shown, began, ended }));
    }

    /// Records the position at which the next key was bound. Call this once per key, in key order.
    pub fn bound(&self, position: Position) {
        self.with_history(|history| history.bound.push(position));
    }

    /// Counts the completed or abandoned operations at control nodes.
    pub fn calls(&self) -> usize {
        self.with_history(|history| history.calls.len())
    }

    /// Returns a copy of the history so far.
    pub fn history(&self) -> History {
        self.with_history(|history| history.clone())
    }

    fn with_history<T>(&self, work: impl FnOnce(&mut History) -> T) -> T {
        work(&mut self.history.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
