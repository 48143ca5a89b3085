//! The Wing-Gong-Lowe linearizability search.
//!
//! The start and end events of all operations form one list, sorted by time. An operation can be linearized next if it
//! starts before the first remaining end event. The search applies it to the model's state and unlinks both of its
//! events. On reaching the end of an unapplied operation, it backtracks. Each combination of applied operations and
//! state is memoised, and never explored twice.

use std::{collections::HashSet, hash::Hash};

use super::NEVER;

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
struct Applied<State> {
    call: usize,
    /// List index of the call's start event.
    begin: usize,
    state_before: State,
}

/// Builds the event list. Also returns the list index of each call's end event.
fn build_list(calls: &[impl Operation]) -> (EventList, Vec<Option<usize>>) {
    let begins = calls.iter().enumerate().map(|(number, call)| (call.began(), Event::Begin(number)));
    let ends = calls.iter().enumerate().filter(|(_, call)| call.ended() != NEVER);
    let mut timed: Vec<(u64, Event)> =
        begins.chain(ends.map(|(number, call)| (call.ended(), Event::End(number)))).collect();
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
    let (mut list, ends) = build_list(calls);
    let predecessors = find_predecessors(calls);

    let mut remaining = ends.iter().flatten().count();
    let mut applied_bits = vec![0_u64; calls.len().div_ceil(64)];
    let mut tried: HashSet<(Vec<u64>, Call::State)> = HashSet::new();
    let mut path: Vec<Applied<Call::State>> = Vec::new();
    let mut state = Call::State::default();
    let mut index = 0;
    let mut furthest = 0;
    let mut stuck = None;

    while remaining > 0 {
        match list.next(index) {
            Some((at, Event::Begin(number))) => {
                index = at;
                if predecessors[number].is_some_and(|earlier| applied_bits[earlier / 64] & (1 << (earlier % 64)) == 0) {
                    continue;
                }
                let Some(after) = calls[number].step(state) else { continue };
                applied_bits[number / 64] |= 1 << (number % 64);
                if !tried.insert((applied_bits.clone(), after)) {
                    applied_bits[number / 64] &= !(1 << (number % 64));
                    continue;
                }

                // Linearize this call, and rescan from the head.
                path.push(Applied { call: number, begin: at, state_before: state });
                list.unlink(at);
                if let Some(end) = ends[number] {
                    list.unlink(end);
                    remaining -= 1;
                }
                state = after;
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
                state = last.state_before;
                index = last.begin;
            }
            // Any remaining operations got no response, so they may never have taken effect.
            None => return Ok(()),
        }
    }
    Ok(())
}
