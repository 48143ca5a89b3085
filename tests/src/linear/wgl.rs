//! The Wing-Gong-Lowe linearizability search.
//!
//! An operation can be linearized next if it starts before every remaining one has ended. The search applies it to the
//! model's state, and backtracks at a dead end. Each combination of applied operations and state is explored once.
//!
//! A *lost* operation has no response, so it can be applied at any later time. A slow cluster loses dozens, which have
//! too many subsets to try. So they are tried last, and a point is skipped if it was reached with only some of them.

use std::{
    collections::{BTreeMap, HashMap},
    hash::Hash,
};

use super::NEVER;

/// How many completed calls one lost call costs in a point's rank. At a dead end, the search thus reorders the last few
/// completed calls before it combines more lost ones.
const LOST_PENALTY: i64 = 6;

/// An operation with its response, and the rules of the object that it works on.
pub(super) trait Operation: Copy {
    type State: Copy + Default + Eq + Hash;

    fn began(&self) -> u64;

    /// [`NEVER`] if there was no response.
    fn ended(&self) -> u64;

    /// Returns the next state, or `None` if the response is impossible in `state`. A no-op without a response also
    /// returns `None`, because the search can omit it.
    fn step(&self, state: Self::State) -> Option<Self::State>;

    /// Whether both have no response, and the same effect in every state.
    fn is_interchangeable_with(&self, _other: &Self) -> bool {
        false
    }
}

/// A set of calls, by their indexes.
#[derive(Clone, PartialEq, Eq, Hash)]
struct CallSet(Vec<u64>);

impl CallSet {
    fn contains(&self, call: usize) -> bool {
        self.0[call / 64] & (1 << (call % 64)) != 0
    }

    fn insert(&mut self, call: usize) {
        self.0[call / 64] |= 1 << (call % 64);
    }

    fn count(&self) -> u32 {
        self.0.iter().map(|bits| bits.count_ones()).sum()
    }

    fn is_subset(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(own, others)| own & !others == 0)
    }
}

/// The calls that have been applied, and the state after them.
#[derive(Clone)]
struct Point<State> {
    completed: CallSet,
    lost: CallSet,
    state: State,
}

impl<State> Point<State> {
    fn has_applied(&self, call: usize) -> bool {
        self.completed.contains(call) || self.lost.contains(call)
    }

    /// The point with the highest rank is explored next.
    fn rank(&self) -> i64 {
        i64::from(self.completed.count()) - LOST_PENALTY * i64::from(self.lost.count())
    }
}

/// For each call, finds the last one that began earlier and could take its place. Trying such calls only in order saves
/// the search from trying all their subsets.
fn find_predecessors<Call: Operation>(calls: &[Call]) -> Vec<Option<usize>> {
    let lost: Vec<_> = calls.iter().enumerate().filter(|(_, call)| call.ended() == NEVER).collect();
    let find = |call: &Call| {
        let earlier =
            lost.iter().filter(|(_, other)| other.began() < call.began() && other.is_interchangeable_with(call));
        earlier.max_by_key(|(_, other)| other.began()).map(|(number, _)| *number)
    };
    calls.iter().map(find).collect()
}

/// Succeeds if some order explains all responses. Otherwise returns the call that blocked the longest attempt.
pub(super) fn check<Call: Operation>(calls: &[Call]) -> Result<(), Call> {
    let mut calls = calls.to_vec();
    calls.sort_by_key(Call::ended);
    let predecessors = find_predecessors(&calls);
    let first_lost = calls.partition_point(|call| call.ended() != NEVER);

    let none = CallSet(vec![0; calls.len().div_ceil(64)]);
    let start = Point { completed: none.clone(), lost: none, state: Call::State::default() };
    let mut pending = BTreeMap::from([((start.rank(), 0), start)]);
    let mut found = 0_usize;
    let mut reached: HashMap<_, Vec<CallSet>> = HashMap::new();
    let mut longest = (0, 0);

    while let Some((_, point)) = pending.pop_last() {
        // Lost calls may never have taken effect, so they need not be applied.
        let Some(due) = (0..first_lost).find(|&call| !point.has_applied(call)) else { return Ok(()) };
        longest = longest.max((point.completed.count(), due));

        // Among points of equal rank, the one that is found last is explored first.
        for call in (due..calls.len()).rev() {
            let may_be_next = calls[call].began() <= calls[due].ended()
                && !point.has_applied(call)
                && predecessors[call].is_none_or(|earlier| point.has_applied(earlier));
            if !may_be_next {
                continue;
            }
            let Some(state) = calls[call].step(point.state) else { continue };

            let mut next = Point { state, ..point.clone() };
            if call < first_lost { &mut next.completed } else { &mut next.lost }.insert(call);
            let earlier = reached.entry((next.completed.clone(), state)).or_default();
            if !earlier.iter().any(|lost| lost.is_subset(&next.lost)) {
                earlier.push(next.lost.clone());
                found += 1;
                pending.insert((next.rank(), found), next);
            }
        }
    }
    Err(calls[longest.1])
}
