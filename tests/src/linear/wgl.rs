//! Checks by search whether one key's operations are linearizable.
//!
//! The beginnings and ends of all operations stand in one list, sorted by time. An operation may come next if it began
//! before the first end that is left in the list. The search applies it to the key's state and removes its beginning
//! and its end. If it reaches the end of an operation that it has not applied, it goes back and tries another one. It
//! remembers each set of applied operations together with the state, and never tries the same combination twice.

use std::collections::HashSet;

use super::{Call, NEVER, Op, Outcome};

/// The state of the key: its version, or none if it does not exist.
type Key = Option<u64>;

const FIRST: u64 = 1;

/// Returns the state after an operation, or none if its response is wrong in the state `key`. An operation without a
/// response that would change nothing also gives none, because the search can leave it out.
fn step(key: Key, call: &Call) -> Option<Key> {
    let written = |version: u64| match call.outcome {
        Outcome::Written { version: told, .. } if told == version => Some(Some(version)),
        Outcome::Unknown => Some(Some(version)),
        _ => None,
    };
    match (call.op, key) {
        (Op::Create { .. }, None) => written(FIRST),
        (Op::Create { .. }, Some(_)) => (call.outcome == Outcome::Exists).then_some(key),
        (Op::Set { .. } | Op::Delete | Op::Read, None) => (call.outcome == Outcome::Missing).then_some(key),
        (Op::Set { expect: Some(expect), .. }, Some(current)) if expect != current => {
            (call.outcome == Outcome::Mismatch).then_some(key)
        }
        (Op::Set { .. }, Some(current)) => written(current + 1),
        (Op::Delete, Some(_)) => matches!(call.outcome, Outcome::Deleted { .. } | Outcome::Unknown).then_some(None),
        (Op::Read, Some(current)) => (call.outcome == Outcome::Seen(current)).then_some(key),
    }
}

/// An entry of the list. The number is that of the call.
#[derive(Clone, Copy)]
enum Event {
    Begin(usize),
    End(usize),
}

/// A linked list of events, so that an event can be removed and put back at once. Events have the places 1 and up.
/// Place 0 is the start.
struct List {
    events: Vec<Event>,
    before: Vec<usize>,
    behind: Vec<usize>,
}

impl List {
    fn next(&self, place: usize) -> Option<(usize, Event)> {
        let next = self.behind[place];
        self.events.get(next - 1).map(|event| (next, *event))
    }

    fn take_out(&mut self, place: usize) {
        let before = self.before[place];
        let behind = self.behind[place];
        self.behind[before] = behind;
        self.before[behind] = before;
    }

    fn put_back(&mut self, place: usize) {
        let before = self.before[place];
        let behind = self.behind[place];
        self.behind[before] = place;
        self.before[behind] = place;
    }
}

/// Builds the list, and returns the place of each call's end with it.
fn list(calls: &[Call]) -> (List, Vec<Option<usize>>) {
    let begins = calls.iter().enumerate().map(|(number, call)| (call.began, Event::Begin(number)));
    let ends = calls.iter().enumerate().filter(|(_, call)| call.outcome != Outcome::Unknown && call.ended != NEVER);
    let mut timed: Vec<(u64, Event)> =
        begins.chain(ends.map(|(number, call)| (call.ended, Event::End(number)))).collect();
    timed.sort_by_key(|(time, _)| *time);
    let mut ends = vec![None; calls.len()];
    for (place, (_, event)) in timed.iter().enumerate() {
        if let Event::End(number) = event {
            ends[*number] = Some(place + 1);
        }
    }
    let events: Vec<Event> = timed.into_iter().map(|(_, event)| event).collect();
    let count = events.len();
    // The last place marks the end of the list. It has links, but no event.
    let list = List {
        events,
        before: (0..=count + 1).map(|place| place.saturating_sub(1)).collect(),
        behind: (1..=count + 2).collect(),
    };
    (list, ends)
}

/// Succeeds if some order explains all answers. Otherwise the error is the call at which the longest attempt got stuck.
pub(super) fn check(calls: &[Call]) -> Result<(), Call> {
    // A read without a response says nothing.
    let calls: Vec<Call> =
        calls.iter().filter(|call| call.outcome != Outcome::Unknown || call.op != Op::Read).copied().collect();
    let (mut list, ends) = list(&calls);
    let mut left = ends.iter().flatten().count();
    let mut taken = vec![0_u64; calls.len().div_ceil(64)];
    let mut tried: HashSet<(Vec<u64>, Key)> = HashSet::new();
    // The applied operations: the call's number, the place of its beginning, and the state before it.
    let mut path: Vec<(usize, usize, Key)> = Vec::new();
    let mut key = None;
    let mut place = 0;
    let mut furthest = 0;
    let mut stuck = None;
    while left > 0 {
        match list.next(place) {
            Some((at, Event::Begin(number))) => {
                place = at;
                let Some(after) = step(key, &calls[number]) else { continue };
                taken[number / 64] |= 1 << (number % 64);
                if !tried.insert((taken.clone(), after)) {
                    taken[number / 64] &= !(1 << (number % 64));
                    continue;
                }
                path.push((number, at, key));
                list.take_out(at);
                if let Some(end) = ends[number] {
                    list.take_out(end);
                    left -= 1;
                }
                (key, place) = (after, 0);
            }
            Some((_, Event::End(number))) => {
                if stuck.is_none() || path.len() > furthest {
                    (furthest, stuck) = (path.len(), Some(calls[number]));
                }
                let Some((last, at, before)) = path.pop() else { return Err(stuck.unwrap_or(calls[number])) };
                if let Some(end) = ends[last] {
                    list.put_back(end);
                    left += 1;
                }
                list.put_back(at);
                taken[last / 64] &= !(1 << (last % 64));
                (key, place) = (before, at);
            }
            // Only operations without a response can be left here, and they need no explanation.
            None => return Ok(()),
        }
    }
    Ok(())
}
