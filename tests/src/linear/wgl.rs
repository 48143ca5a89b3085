//! The Wing-Gong-Lowe linearizability search for one key.
//!
//! The start and end events of all operations form one list, sorted by time. An operation can be linearized next if it
//! starts before the first remaining end event. The search applies it to the key's state and unlinks both of its
//! events. On reaching the end of an unapplied operation, it backtracks. Each combination of applied operations and
//! state is memoised, and never explored twice.

use std::collections::HashSet;

use super::{Call, NEVER, Op, Outcome};

/// The key's version, or `None` if it does not exist.
type KeyState = Option<u64>;

const FIRST_VERSION: u64 = 1;

/// Returns the state after `call`, or `None` if its response is impossible in state `key`. A no-op without a response
/// also returns `None`, because the search can omit it.
fn step(key: KeyState, call: &Call) -> Option<KeyState> {
    let written = |version: u64| match call.outcome {
        Outcome::Written { version: returned, .. } if returned == version => Some(Some(version)),
        Outcome::Unknown => Some(Some(version)),
        _ => None,
    };

    match (call.op, key) {
        (Op::Create { .. }, None) => written(FIRST_VERSION),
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

/// The start or end of the call with this index.
#[derive(Clone, Copy)]
enum Event {
    Begin(usize),
    End(usize),
}

/// A doubly linked list, so that events can be unlinked and restored in constant time. Index 0 is the head sentinel,
/// and events start at 1.
struct EventList {
    events: Vec<Event>,
    previous: Vec<usize>,
    next: Vec<usize>,
}

impl EventList {
    fn next(&self, index: usize) -> Option<(usize, Event)> {
        let next = self.next[index];
        self.events.get(next - 1).map(|event| (next, *event))
    }

    fn unlink(&mut self, index: usize) {
        let previous = self.previous[index];
        let next = self.next[index];
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    fn relink(&mut self, index: usize) {
        let previous = self.previous[index];
        let next = self.next[index];
        self.next[previous] = index;
        self.previous[next] = index;
    }
}

/// An operation that the search has linearized, with the information needed to undo it.
struct Applied {
    call: usize,
    /// List index of the call's start event.
    begin: usize,
    state_before: KeyState,
}

/// Builds the event list. Also returns the list index of each call's end event.
fn build_list(calls: &[Call]) -> (EventList, Vec<Option<usize>>) {
    let begins = calls.iter().enumerate().map(|(number, call)| (call.began, Event::Begin(number)));
    let ends = calls.iter().enumerate().filter(|(_, call)| call.outcome != Outcome::Unknown && call.ended != NEVER);
    let mut timed: Vec<(u64, Event)> =
        begins.chain(ends.map(|(number, call)| (call.ended, Event::End(number)))).collect();
    timed.sort_by_key(|(time, _)| *time);

    let mut ends = vec![None; calls.len()];
    for (index, (_, event)) in timed.iter().enumerate() {
        if let Event::End(number) = event {
            ends[*number] = Some(index + 1);
        }
    }

    let events: Vec<Event> = timed.into_iter().map(|(_, event)| event).collect();
    let count = events.len();
    // The last index is the tail sentinel, which has links but no event.
    let list = EventList {
        events,
        previous: (0..=count + 1).map(|index| index.saturating_sub(1)).collect(),
        next: (1..=count + 2).collect(),
    };
    (list, ends)
}

/// Succeeds if some order explains all responses. Otherwise returns the call that blocked the longest attempt.
pub(super) fn check(calls: &[Call]) -> Result<(), Call> {
    // Drop reads that got no response, because they fit any order.
    let calls: Vec<Call> =
        calls.iter().filter(|call| call.outcome != Outcome::Unknown || call.op != Op::Read).copied().collect();
    let (mut list, ends) = build_list(&calls);

    let mut remaining = ends.iter().flatten().count();
    let mut applied_bits = vec![0_u64; calls.len().div_ceil(64)];
    let mut tried: HashSet<(Vec<u64>, KeyState)> = HashSet::new();
    let mut path: Vec<Applied> = Vec::new();
    let mut key = None;
    let mut index = 0;
    let mut furthest = 0;
    let mut stuck = None;

    while remaining > 0 {
        match list.next(index) {
            Some((at, Event::Begin(number))) => {
                index = at;
                let Some(after) = step(key, &calls[number]) else { continue };
                applied_bits[number / 64] |= 1 << (number % 64);
                if !tried.insert((applied_bits.clone(), after)) {
                    applied_bits[number / 64] &= !(1 << (number % 64));
                    continue;
                }

                // Linearize this call, and rescan from the head.
                path.push(Applied { call: number, begin: at, state_before: key });
                list.unlink(at);
                if let Some(end) = ends[number] {
                    list.unlink(end);
                    remaining -= 1;
                }
                key = after;
                index = 0;
            }
            Some((_, Event::End(number))) => {
                if stuck.is_none() || path.len() > furthest {
                    furthest = path.len();
                    stuck = Some(calls[number]);
                }

                // Backtrack: undo the latest call, and resume the scan after its start.
                let Some(last) = path.pop() else { return Err(stuck.unwrap_or(calls[number])) };
                if let Some(end) = ends[last.call] {
                    list.relink(end);
                    remaining += 1;
                }
                list.relink(last.begin);
                applied_bits[last.call / 64] &= !(1 << (last.call % 64));
                key = last.state_before;
                index = last.begin;
            }
            // Any remaining operations got no response, so they may never have taken effect.
            None => return Ok(()),
        }
    }
    Ok(())
}
