//! The linearizability check and the order check must reject exactly the histories that no correct store can produce.

use proptest::prelude::*;
use types::{Generation, Position, Revision};

use super::{Call, History, Lookup, LookupOutcome, NEVER, Op, Outcome, wgl};

fn at(revision: u64) -> Position {
    Position::new(Generation::new(1), Revision::new(revision))
}

const fn create(value: u64) -> Op {
    Op::Create { value }
}

const fn set(value: u64) -> Op {
    Op::Set { value, expect: None }
}

const fn set_after(value: u64, version: u64) -> Op {
    Op::Set { value, expect: Some(version) }
}

fn written(version: u64, revision: u64) -> Outcome {
    Outcome::Written { version, position: at(revision) }
}

fn deleted(revision: u64) -> Outcome {
    Outcome::Deleted { position: at(revision) }
}

/// Builds a call on key 0.
fn call(began: u64, ended: u64, op: Op, outcome: Outcome) -> Call {
    Call { client: 0, key: 0, op, outcome, began, ended }
}

fn lost(began: u64, op: Op) -> Call {
    call(began, NEVER, op, Outcome::Unknown)
}

fn lookup(began: u64, ended: u64, demanded: Option<u64>, shown: LookupOutcome) -> Lookup {
    Lookup { edge: 1, key: 0, demanded: demanded.map(at), shown, began, ended }
}

fn value(value: u64, version: u64, revision: u64) -> LookupOutcome {
    LookupOutcome::Value { value, version, position: at(revision) }
}

/// Asserts that the linearizability check accepts `calls` if and only if `valid`.
fn assert_linearizable(calls: &[Call], valid: bool, what: &str) {
    let history = History { calls: calls.to_vec(), ..History::default() };
    assert_eq!(history.linearizable().is_ok(), valid, "{what}: {:?}", history.linearizable());
}

#[test]
fn search_does_not_try_every_subset_of_lost_writes() {
    for (seen, valid) in [(31, true), (62, false)] {
        let mut calls = vec![call(0, 1, create(0), written(1, 1)), call(100, 101, Op::Read, Outcome::Seen(seen))];
        calls.extend((2..62).map(|time| lost(time, set(time))));
        assert_linearizable(&calls, valid, "sixty lost writes");
    }
}

#[test]
fn search_accepts_linearizable_histories() {
    let creation = call(0, 1, create(10), written(1, 1));
    for (what, more) in [
        ("one after the other", vec![call(2, 3, set(11), written(2, 2)), call(4, 5, Op::Read, Outcome::Seen(2))]),
        (
            "a read beside a write sees the old",
            vec![call(2, 5, set(11), written(2, 2)), call(3, 4, Op::Read, Outcome::Seen(1))],
        ),
        (
            "a read beside a write sees the new",
            vec![call(2, 5, set(11), written(2, 2)), call(3, 4, Op::Read, Outcome::Seen(2))],
        ),
        (
            "two writes beside each other, in either order",
            vec![
                call(2, 5, set(11), written(3, 3)),
                call(3, 4, set(12), written(2, 2)),
                call(6, 7, Op::Read, Outcome::Seen(3)),
            ],
        ),
        ("a lost write that happened", vec![lost(2, set(11)), call(3, 4, Op::Read, Outcome::Seen(2))]),
        (
            "a lost write that happened late",
            vec![lost(2, set(11)), call(3, 4, Op::Read, Outcome::Seen(1)), call(5, 6, Op::Read, Outcome::Seen(2))],
        ),
        ("a lost write that never happened", vec![lost(2, set(11)), call(3, 4, set(12), written(2, 2))]),
        ("a lost deletion that happened", vec![lost(2, Op::Delete), call(3, 4, Op::Read, Outcome::Missing)]),
        (
            "of two that expect the same, one",
            vec![call(2, 5, set_after(11, 1), written(2, 2)), call(3, 6, set_after(12, 1), Outcome::Mismatch)],
        ),
        ("a second creation", vec![call(2, 3, create(11), Outcome::Exists)]),
        (
            "nothing after a deletion",
            vec![
                call(2, 3, Op::Delete, deleted(2)),
                call(4, 5, set(11), Outcome::Missing),
                call(6, 7, Op::Delete, Outcome::Missing),
            ],
        ),
    ] {
        assert_linearizable(&[vec![creation], more].concat(), true, what);
    }

    assert_linearizable(
        &[call(0, 3, create(10), written(1, 1)), call(1, 2, Op::Read, Outcome::Missing)],
        true,
        "missing beside its creation",
    );
    assert_linearizable(&[], true, "nothing");
}

#[test]
fn search_rejects_non_linearizable_histories() {
    let creation = call(0, 1, create(10), written(1, 1));
    for (what, more) in [
        ("a stale read", vec![call(2, 3, set(11), written(2, 2)), call(4, 5, Op::Read, Outcome::Seen(1))]),
        (
            "a read of what was not yet written",
            vec![call(2, 3, Op::Read, Outcome::Seen(2)), call(4, 5, set(11), written(2, 2))],
        ),
        (
            "a read that goes back",
            vec![
                call(2, 9, set(11), written(2, 2)),
                call(3, 4, Op::Read, Outcome::Seen(2)),
                call(5, 6, Op::Read, Outcome::Seen(1)),
            ],
        ),
        (
            "an acknowledged write that is lost",
            vec![call(2, 3, set(11), written(2, 2)), call(4, 5, set(12), written(2, 3))],
        ),
        ("one write that counts twice", vec![call(2, 3, set(11), written(3, 3))]),
        (
            "two that expect the same, and both get it",
            vec![call(2, 5, set_after(11, 1), written(2, 2)), call(3, 6, set_after(12, 1), written(3, 3))],
        ),
        ("an expectation that is met, and rejected", vec![call(2, 3, set_after(11, 1), Outcome::Mismatch)]),
        ("an expectation that is not met, and ignored", vec![call(2, 3, set_after(11, 7), written(2, 2))]),
        ("two creations", vec![call(2, 3, create(11), written(1, 2))]),
        ("missing though it is there", vec![call(2, 3, Op::Read, Outcome::Missing)]),
        (
            "there though it was deleted",
            vec![call(2, 3, Op::Delete, deleted(2)), call(4, 5, Op::Read, Outcome::Seen(1))],
        ),
        (
            "a lost write that happened, and then did not",
            vec![lost(2, set(11)), call(3, 4, Op::Read, Outcome::Seen(2)), call(5, 6, Op::Read, Outcome::Seen(1))],
        ),
        ("a lost write that happened before it began", vec![call(2, 3, Op::Read, Outcome::Seen(2)), lost(4, set(11))]),
        ("a lost write that happened twice", vec![lost(2, set(11)), call(3, 4, Op::Read, Outcome::Seen(3))]),
    ] {
        assert_linearizable(&[vec![creation], more].concat(), false, what);
    }

    assert_linearizable(
        &[call(0, 1, Op::Read, Outcome::Seen(1)), call(2, 3, create(10), written(1, 1))],
        false,
        "there before it was made",
    );
}

/// Asserts that the order check accepts the history if and only if `valid`. Key 0 is bound at position 1.2.
fn assert_ordered(calls: &[Call], lookups: &[Lookup], valid: bool, what: &str) {
    let history =
        History { calls: calls.to_vec(), lookups: lookups.to_vec(), bound: vec![at(2)], ..History::default() };
    assert_eq!(history.ordered().is_ok(), valid, "{what}: {:?}", history.ordered());
}

/// Writes version 1 with value 10 at position 1.1, and version 2 with value 11 at 1.5.
fn two_versions() -> Vec<Call> {
    vec![call(0, 1, create(10), written(1, 1)), call(2, 3, set(11), written(2, 5))]
}

#[test]
fn order_check_accepts_consistent_histories() {
    let calls = two_versions();
    assert_ordered(&calls, &[], true, "two writes");
    assert_ordered(
        &calls,
        &[
            lookup(4, 5, None, value(10, 1, 4)),
            lookup(6, 7, None, value(11, 2, 5)),
            lookup(8, 9, Some(5), value(11, 2, 9)),
        ],
        true,
        "an edge that follows",
    );
    assert_ordered(
        &calls,
        &[lookup(4, 5, None, LookupOutcome::Absent), lookup(6, 7, Some(1), LookupOutcome::Absent)],
        true,
        "absent before it is bound",
    );

    let more = [calls.clone(), vec![lost(4, set(12))]].concat();
    assert_ordered(
        &more,
        &[lookup(5, 6, None, value(12, 3, 8)), lookup(7, 8, None, value(12, 3, 8))],
        true,
        "a lost write that is seen",
    );

    let gone = [calls, vec![call(4, 7, Op::Delete, deleted(8))]].concat();
    assert_ordered(
        &gone,
        &[lookup(5, 6, Some(5), LookupOutcome::Absent), lookup(8, 9, Some(8), LookupOutcome::Absent)],
        true,
        "absent once it is deleted",
    );

    assert_ordered(
        &[
            call(0, 5, create(10), written(1, 1)),
            call(1, 4, set(11), written(2, 2)),
            call(2, 3, set(12), written(3, 3)),
        ],
        &[],
        true,
        "writes beside each other",
    );
}

#[test]
fn order_check_rejects_inconsistent_histories() {
    let first = call(0, 1, create(10), written(1, 1));
    for (what, more) in [
        ("a later write at a lower position", call(2, 3, set(11), written(2, 0))),
        ("one position twice", call(2, 3, set(11), written(2, 1))),
        ("one version twice", call(2, 3, set(11), written(1, 2))),
        ("a version too many", call(2, 3, set(11), written(3, 2))),
    ] {
        assert_ordered(&[first, more], &[], false, what);
    }

    let calls = two_versions();
    let gone = [calls.clone(), vec![call(4, 5, Op::Delete, deleted(8))]].concat();
    assert_ordered(
        &[gone.clone(), vec![call(6, 7, set(12), written(3, 9))]].concat(),
        &[],
        false,
        "a version after the deletion",
    );

    for (what, shown) in [
        ("less than was demanded", value(10, 1, 4)),
        ("a value that nobody wrote", value(99, 2, 6)),
        ("another version's value", value(10, 2, 6)),
        ("an older version than its position has", value(10, 1, 6)),
        ("absent though it is there", LookupOutcome::Absent),
    ] {
        assert_ordered(&calls, &[lookup(6, 7, Some(5), shown)], false, what);
    }

    assert_ordered(&calls, &[lookup(6, 7, None, value(11, 2, 4))], false, "a newer version than its position has");
    assert_ordered(&gone, &[lookup(6, 7, None, value(11, 2, 8))], false, "what was deleted");
    assert_ordered(
        &calls,
        &[lookup(4, 5, None, value(11, 2, 6)), lookup(6, 7, None, value(11, 2, 5))],
        false,
        "an edge that goes back",
    );

    let rejected = [calls.clone(), vec![call(4, 5, set_after(12, 9), Outcome::Mismatch)]].concat();
    assert_ordered(&rejected, &[lookup(6, 7, None, value(12, 3, 9))], false, "a value that was rejected");

    let with_lost_write = [calls.clone(), vec![lost(4, set(12))]].concat();
    for (what, then) in
        [("one write as two versions", value(12, 4, 10)), ("one version with two values", value(11, 3, 10))]
    {
        assert_ordered(&with_lost_write, &[lookup(5, 6, None, value(12, 3, 9)), lookup(7, 8, None, then)], false, what);
    }

    assert_ordered(
        &[calls, vec![lost(8, set(12))]].concat(),
        &[lookup(4, 5, None, value(12, 3, 9))],
        false,
        "what is not written yet",
    );
}

/// The reference model: applies `op` to `key` and returns the correct response.
fn apply(key: &mut Option<u64>, op: Op, revision: u64) -> Outcome {
    match (op, *key) {
        (Op::Create { .. }, Some(_)) => Outcome::Exists,
        (Op::Create { .. }, None) => {
            *key = Some(1);
            written(1, revision)
        }
        (_, None) => Outcome::Missing,
        (Op::Set { expect: Some(expect), .. }, Some(current)) if expect != current => Outcome::Mismatch,
        (Op::Set { .. }, Some(current)) => {
            *key = Some(current + 1);
            written(current + 1, revision)
        }
        (Op::Delete, Some(_)) => {
            *key = None;
            deleted(revision)
        }
        (Op::Read, Some(current)) => Outcome::Seen(current),
    }
}

/// Returns true if any permutation of the calls explains all responses. Calls without a response may be omitted.
fn brute_force(calls: &[Call], key: Option<u64>, remaining: &mut Vec<usize>) -> bool {
    if remaining.iter().all(|number| calls[*number].outcome == Outcome::Unknown) {
        return true;
    }

    for index in 0..remaining.len() {
        let call = calls[remaining[index]];
        // A call cannot be next if another remaining call ended before it began.
        if remaining.iter().any(|other| calls[*other].ended < call.began) {
            continue;
        }

        let mut after = key;
        let observed = call.outcome;
        let expected = apply(&mut after, call.op, 0);
        let same = match (observed, expected) {
            (Outcome::Unknown, _) => true,
            (Outcome::Written { version, .. }, Outcome::Written { version: other, .. }) => version == other,
            (Outcome::Deleted { .. }, Outcome::Deleted { .. }) => true,
            (observed, expected) => observed == expected,
        };

        let number = remaining.remove(index);
        let explained = same && brute_force(calls, after, remaining);
        remaining.insert(index, number);
        if explained {
            return true;
        }
    }
    false
}

fn ops() -> impl Strategy<Value = Op> {
    prop_oneof![
        2 => Just(create(0)),
        3 => Just(set(0)),
        3 => (1_u64..4).prop_map(|version| set_after(0, version)),
        1 => Just(Op::Delete),
        3 => Just(Op::Read),
    ]
}

/// Generates valid histories, then drops some responses and falsifies up to two.
fn histories() -> impl Strategy<Value = Vec<Call>> {
    let one = (ops(), 0_u64..30, 0_u64..12, 0_u64..12, prop::bool::weighted(0.15));
    let wrong_outcome = (
        0_usize..7,
        prop_oneof![
            Just(Outcome::Missing),
            Just(Outcome::Mismatch),
            Just(Outcome::Exists),
            (1_u64..5).prop_map(Outcome::Seen),
            (1_u64..5).prop_map(|version| written(version, 0)),
        ],
    );

    (prop::collection::vec(one, 1..8), prop::collection::vec(wrong_outcome, 0..3)).prop_map(
        |(parts, wrong_outcomes)| {
            let mut order: Vec<usize> = (0..parts.len()).collect();
            order.sort_by_key(|number| parts[*number].1 + parts[*number].2);

            let mut calls = vec![lost(0, Op::Read); parts.len()];
            let mut key = None;
            for number in order {
                let (op, began, before, after, is_lost) = parts[number];
                let outcome = apply(&mut key, op, 0);
                // Mix in the call's index to make all timestamps distinct.
                let time = |time: u64, end: u64| time * 100 + 2 * number as u64 + end;
                calls[number] = if is_lost {
                    lost(time(began, 0), op)
                } else {
                    call(time(began, 0), time(began + before + after, 1), op, outcome)
                };
            }

            for (number, outcome) in wrong_outcomes {
                if let Some(call) = calls.get_mut(number).filter(|call| call.outcome != Outcome::Unknown) {
                    call.outcome = outcome;
                }
            }
            calls
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn linearizability_search_agrees_with_brute_force(calls in histories()) {
        let mut all: Vec<usize> = (0..calls.len()).collect();
        prop_assert_eq!(wgl::check(&calls).is_ok(), brute_force(&calls, None, &mut all));
    }
}

/// Eight clients run several hundred operations on one key, and some responses are lost.
#[test]
fn linearizability_search_terminates_with_eight_concurrent_clients() {
    let mut calls = Vec::new();
    let mut key = None;
    for round in 0..60_u64 {
        for client in 0..8_u64 {
            let op = match (round + client) % 4 {
                _ if round == 0 && client == 0 => create(0),
                0 | 1 => set(0),
                2 => set_after(0, round),
                _ => Op::Read,
            };
            let outcome = apply(&mut key, op, 0);
            let began = round * 100 + client;
            let ended = round * 100 + 50 + (client * 5) % 8;
            calls.push(if (round * 8 + client) % 41 == 7 { lost(began, op) } else { call(began, ended, op, outcome) });
        }
    }

    assert_linearizable(&calls, true, "a long history");

    let last = calls.iter_mut().rfind(|call| call.op == Op::Read && call.outcome != Outcome::Unknown).unwrap();
    let Outcome::Seen(version) = &mut last.outcome else { panic!("a read sees a version") };
    *version -= 20;
    assert_linearizable(&calls, false, "a long history with one stale read at its end");
}
