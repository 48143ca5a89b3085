//! The rules for atomic writes to a few names, which come and go.
//!
//! The model does not know what etags look like. A condition names the write whose etag the client sent, so an etag
//! that repeats shows as a condition that passed for another write.

use std::collections::{HashMap, HashSet};

use super::{
    NEVER,
    wgl::{self, Operation},
};

pub const NAMES: usize = 3;

/// For each name that exists: the number of the write that last put it.
pub type Contents = [Option<u64>; NAMES];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    None,
    Absent,
    WrittenBy(u64),
}

impl Condition {
    fn holds(self, content: Option<u64>) -> bool {
        match self {
            Self::None => true,
            Self::Absent => content.is_none(),
            Self::WrittenBy(write) => content == Some(write),
        }
    }
}

/// What a write does to one name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item {
    Untouched,
    Put(Condition),
    Delete(Condition),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Applied {
        created: [bool; NAMES],
    },
    /// A condition failed, or there was nothing to delete.
    Rejected,
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// `number` is unique in the history.
    Write {
        number: u64,
        items: [Item; NAMES],
        outcome: Outcome,
    },
    List(Contents),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    pub op: Op,
    pub began: u64,
    pub ended: u64,
}

fn apply(mut contents: Contents, number: u64, items: [Item; NAMES]) -> Option<Contents> {
    for (content, item) in contents.iter_mut().zip(items) {
        *content = match item {
            Item::Untouched => *content,
            Item::Put(condition) if condition.holds(*content) => Some(number),
            Item::Delete(condition) if condition.holds(*content) && content.is_some() => None,
            Item::Put(_) | Item::Delete(_) => return None,
        };
    }
    Some(contents)
}

/// Replaces the numbers that no call mentions. The search then takes all such values for the same.
const UNSEEN: u64 = u64::MAX;

/// Searches for an order of the calls, after using what the history reveals about its lost writes: one that a list
/// shows took effect before that list ended.
pub(super) fn check(calls: &[Call]) -> Result<(), Call> {
    let mut listed = HashMap::new();
    let mut expected = HashSet::new();
    for call in calls {
        match call.op {
            Op::List(contents) => contents.into_iter().flatten().for_each(|number| {
                let ended = listed.entry(number).or_insert(call.ended);
                *ended = call.ended.min(*ended);
            }),
            Op::Write { items, .. } => expected.extend(items.into_iter().filter_map(|item| match item {
                Item::Put(Condition::WrittenBy(number)) | Item::Delete(Condition::WrittenBy(number)) => Some(number),
                _ => None,
            })),
        }
    }

    let mut calls = calls.to_vec();
    for call in &mut calls {
        let Op::Write { number, outcome: Outcome::Unknown, .. } = &mut call.op else { continue };
        call.ended = listed.get(number).copied().unwrap_or(NEVER);
        if call.ended == NEVER && !expected.contains(number) {
            *number = UNSEEN;
        }
    }
    wgl::check(&calls)
}

impl Operation for Call {
    type State = Contents;

    fn began(&self) -> u64 {
        self.began
    }

    fn ended(&self) -> u64 {
        self.ended
    }

    fn is_interchangeable_with(&self, other: &Self) -> bool {
        [self.ended, other.ended] == [NEVER; 2] && self.op == other.op
    }

    fn step(&self, before: Contents) -> Option<Contents> {
        let (after, outcome) = match self.op {
            Op::List(listed) => return (listed == before).then_some(before),
            Op::Write { number, items, outcome } => (apply(before, number, items), outcome),
        };

        match outcome {
            Outcome::Unknown => after,
            Outcome::Rejected => after.is_none().then_some(before),
            Outcome::Applied { created } => after.filter(|after| {
                (0..NAMES).all(|name| created[name] == (before[name].is_none() && after[name].is_some()))
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use seams::{Entropy, sim::SimEntropy};

    use super::*;

    const CREATED: Outcome = Outcome::Applied { created: [true; NAMES] };
    const APPLIED: Outcome = Outcome::Applied { created: [false; NAMES] };

    fn write(number: u64, item: Item, outcome: Outcome) -> Op {
        Op::Write { number, items: [item; NAMES], outcome }
    }

    fn is_possible_in_turn(ops: &[Op]) -> bool {
        let calls = (0..).zip(ops).map(|(turn, &op)| Call { op, began: 2 * turn, ended: 2 * turn + 1 });
        check(&calls.collect::<Vec<_>>()).is_ok()
    }

    #[test]
    fn condition_from_before_a_recreation_must_fail() {
        for (written_by, outcome, is_possible) in
            [(1, APPLIED, false), (1, Outcome::Rejected, true), (3, APPLIED, true), (3, Outcome::Rejected, false)]
        {
            let ops = [
                write(1, Item::Put(Condition::Absent), CREATED),
                write(2, Item::Delete(Condition::None), APPLIED),
                write(3, Item::Put(Condition::None), CREATED),
                write(4, Item::Put(Condition::WrittenBy(written_by)), outcome),
            ];
            assert_eq!(is_possible_in_turn(&ops), is_possible, "{ops:?}");
        }
    }

    #[test]
    fn write_without_a_response_applies_whole_or_not_at_all() {
        let lost = write(1, Item::Put(Condition::None), Outcome::Unknown);
        assert!(is_possible_in_turn(&[lost, Op::List([None; NAMES]), Op::List([Some(1); NAMES])]));
        assert!(!is_possible_in_turn(&[lost, Op::List([Some(1), None, Some(1)])]));
    }

    #[test]
    fn search_does_not_try_every_subset_of_lost_writes() {
        let mut ops =
            Vec::from_iter((1..=40).map(|number| write(number, Item::Put(Condition::None), Outcome::Unknown)));
        ops.extend([Op::List([None; NAMES]), Op::List([Some(40); NAMES]), Op::List([Some(1); NAMES])]);
        assert!(is_possible_in_turn(&ops));

        ops.push(Op::List([Some(40); NAMES]));
        assert!(!is_possible_in_turn(&ops));
    }

    /// Eight calls overlap at any time. A third of the writes lose their response, and half of those have no effect.
    fn generate_slow_history(seed: u64) -> Vec<Call> {
        let entropy = SimEntropy::new(seed);
        let choose = |count: u64| entropy.number() % count;
        let mut contents = Contents::default();
        let mut generate_op = |number| {
            if choose(3) == 0 {
                return Op::List(contents);
            }
            let items = contents.map(|content| match choose(12) {
                0..=2 => Item::Put(Condition::None),
                3 => Item::Put(content.map_or(Condition::Absent, Condition::WrittenBy)),
                4 | 5 => Item::Delete(Condition::None),
                _ => Item::Untouched,
            });

            let after = apply(contents, number, items);
            let fate = choose(6);
            let is_request_lost = fate == 0;
            let is_reply_lost = fate == 1;
            let outcome = match after {
                _ if is_request_lost || is_reply_lost => Outcome::Unknown,
                Some(after) => Outcome::Applied {
                    created: std::array::from_fn(|name| contents[name].is_none() && after[name].is_some()),
                },
                None => Outcome::Rejected,
            };
            if !is_request_lost {
                contents = after.unwrap_or(contents);
            }
            Op::Write { number, items, outcome }
        };

        let call = |turn| Call { op: generate_op(turn), began: turn - choose(8), ended: turn + choose(8) };
        (8..400).map(call).collect()
    }

    #[test]
    fn search_terminates_with_many_lost_writes_among_concurrent_clients() {
        for seed in 0..4 {
            assert_eq!(check(&generate_slow_history(seed)), Ok(()), "{seed}");
        }
    }

    #[test]
    fn lost_write_cannot_be_listed_before_it_began() {
        let lost = write(1, Item::Put(Condition::None), Outcome::Unknown);
        assert!(!is_possible_in_turn(&[Op::List([Some(1); NAMES]), lost]));
    }
}
