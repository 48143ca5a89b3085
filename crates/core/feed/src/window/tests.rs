use state::{Change, Key, TypedKey};
use types::{AccountId, ChainId, Generation, UnixMillis};

use super::*;

const GENERATION: Generation = Generation::new(1);

fn at(revision: u64) -> Position {
    Position::new(GENERATION, Revision::new(revision))
}

fn state_root(revision: u64) -> Hash {
    Hash::from_bytes([revision as u8; 32])
}

fn key(revision: u64) -> Key {
    TypedKey::Account { account: AccountId::from_bytes([revision as u8; 16]) }.encode()
}

/// Builds a chain of change sets. Each has one change of `bytes` bytes.
fn chain(length: u64, bytes: usize) -> Vec<Arc<ChangeSet>> {
    let mut previous = Hash::ZERO;
    let next = |revision| {
        let change = Change { key: key(revision), value: Some(vec![0; bytes].into()) };
        let set = ChangeSet::new(ChainId::new(0), at(revision), UnixMillis::new(revision), previous, vec![change]);
        previous = set.hash;
        Arc::new(set)
    };
    (1..=length).map(next).collect()
}

fn point(set: &ChangeSet) -> SigningPoint {
    SigningPoint {
        position: set.header.position,
        chain_hash: set.hash,
        state_root: state_root(set.header.position.revision.get()),
        signer_set: 1,
    }
}

const START: SigningPoint =
    SigningPoint { position: at_zero(), chain_hash: Hash::ZERO, state_root: Hash::ZERO, signer_set: 1 };

const fn at_zero() -> Position {
    Position::new(Generation::new(0), Revision::new(0))
}

/// Creates a window and pushes `sets` into it in groups. `runs` has the size of each group.
fn window(limits: WindowLimits, sets: &[Arc<ChangeSet>], runs: &[usize]) -> Window {
    let mut window = Window::new(limits, START);
    let mut rest = sets;
    for run in runs {
        let (now, later) = rest.split_at(*run);
        window.push(now, point(&now[run - 1]), true);
        rest = later;
    }
    window
}

/// Summarises a result of [`Window::after`].
fn describe(after: &After) -> String {
    match after {
        After::Tail(tail) => {
            let sets: Vec<_> = tail.sets.iter().map(|set| ChangeSet::decode(set.clone()).unwrap()).collect();
            let revisions: Vec<String> = sets.iter().map(|set| set.position().revision.to_string()).collect();
            assert_eq!(
                tail.end.state_root,
                state_root(tail.end.position.revision.get()),
                "the end is where a root is known"
            );
            assert_eq!(sets.last().map(|set| set.hash), Some(tail.end.chain_hash));
            revisions.join(",")
        }
        After::Current => "current".into(),
        After::Behind => "behind".into(),
        After::Ahead => "ahead".into(),
        After::Fork => "fork".into(),
        After::OtherGeneration => "other generation".into(),
    }
}

#[test]
fn subscriber_position_determines_what_is_sent_next() {
    let sets = chain(9, 10);
    let limits = WindowLimits { sets_max: 5, chain_point_every: 2, ..WindowLimits::default() };
    let window = window(limits, &sets, &[2, 2, 1, 2, 2]);
    let hash = |revision: u64| if revision == 0 { Hash::ZERO } else { sets[revision as usize - 1].hash };
    let wrong = Hash::from_bytes([0xee; 32]);
    let other = Position::new(Generation::new(2), Revision::new(3));

    let cases = [
        ("the tip", at(9), hash(9), "current"),
        ("one behind, inside a run", at(8), hash(8), "9"),
        ("the window's first", at(5), hash(5), "6,7,8,9"),
        ("the one before the window, known by the first's previous hash", at(4), hash(4), "5,6,7,8,9"),
        ("older", at(3), hash(3), "behind"),
        ("older, at a mark", at(2), hash(2), "behind"),
        ("nothing held", Position::default(), Hash::ZERO, "behind"),
        ("newer", at(10), wrong, "ahead"),
        ("tip, other hash", at(9), wrong, "fork"),
        ("in the window, other hash", at(7), wrong, "fork"),
        ("just before the window, other hash", at(4), wrong, "fork"),
        ("older, other hash at a mark", at(2), wrong, "fork"),
        ("older, other hash between marks is not seen", at(3), wrong, "behind"),
        ("other generation", other, hash(3), "other generation"),
    ];
    for (case, position, hash, expected) in cases {
        assert_eq!(describe(&window.after(position, hash, usize::MAX)), expected, "{case}");
    }
    assert_eq!(window.entries.len(), 5);
}

#[test]
fn batch_ends_where_it_can_be_signed() {
    let sets = chain(8, 1000);
    let window = window(WindowLimits::default(), &sets, &[1, 3, 1, 1, 2]);
    let from = |revision: u64, bytes| describe(&window.after(at(revision), sets[revision as usize - 1].hash, bytes));
    let one = sets[0].encoded().len();

    assert_eq!(from(1, 0), "2,3,4", "at least up to the first such point");
    assert_eq!(from(1, 3 * one), "2,3,4");
    assert_eq!(from(1, 4 * one), "2,3,4,5");
    assert_eq!(from(1, 6 * one), "2,3,4,5,6", "a run that fits in part is left for the next batch");
    assert_eq!(from(2, 7 * one), "3,4,5,6,7,8");
    assert_eq!(
        describe(&window.after(Position::default(), Hash::ZERO, 0)),
        "1",
        "an empty subscriber starts at the first change set if the window has it"
    );
}

#[test]
fn newest_change_sets_can_exceed_the_byte_limit() {
    let sets = chain(8, 1000);
    let one = sets[0].encoded().len();
    let limits = WindowLimits { bytes_max: 3 * one, ..WindowLimits::default() };
    let window = window(limits, &sets, &[2, 2, 4]);

    assert_eq!((window.entries.len(), window.bytes()), (4, 4 * one), "one run is never cut");
    assert!(window.reaches(at(4), sets[3].hash));
    assert!(!window.reaches(at(3), sets[2].hash));
}

#[test]
fn expiry_shrinks_window_to_its_minimum_size() {
    let sets = chain(8, 1000);
    let limits = WindowLimits {
        bytes_kept: 2 * sets[0].encoded().len(),
        age_max: Duration::from_millis(10),
        ..WindowLimits::default()
    };
    let mut window = window(limits, &sets, &[4, 4]);

    for (now, left) in [(11, 8), (14, 5), (1000, 2)] {
        window.drop_old(UnixMillis::new(now));
        assert_eq!(window.entries.len(), left, "at {now} ms");
    }
    assert_eq!(describe(&window.after(at(6), sets[5].hash, 0)), "7,8");
}

/// Also checks that replacing the whole state empties the window.
#[test]
fn window_skips_replayed_change_sets() {
    let sets = chain(6, 10);
    let mut window = window(WindowLimits::default(), &sets[..4], &[4]);

    window.push(&sets[2..5], point(&sets[4]), true);
    assert_eq!((window.entries.len(), window.tip()), (5, point(&sets[4])), "replayed change sets are skipped");

    let far = SigningPoint {
        position: at(50),
        chain_hash: Hash::from_bytes([5; 32]),
        state_root: state_root(50),
        signer_set: 1,
    };
    window.push(&[], far, true);
    assert!(window.entries.is_empty());
    assert_eq!(describe(&window.after(at(5), sets[4].hash, 0)), "behind");
    assert_eq!(describe(&window.after(at(50), far.chain_hash, 0)), "current");
}

#[test]
fn old_fork_is_detected_after_restart() {
    let sets = chain(8, 10);
    let limits = WindowLimits { chain_point_every: 4, ..WindowLimits::default() };
    let chain_points: Vec<_> = window(limits, &sets, &[8]).chain_points().collect();
    assert_eq!(chain_points.iter().map(|(position, _)| position.revision.get()).collect::<Vec<_>>(), [4, 8]);

    let mut after = Window::new(limits, point(&sets[7]));
    assert_eq!(describe(&after.after(at(4), Hash::ZERO, 0)), "behind");

    after.restore_chain_points(chain_points);
    assert_eq!(describe(&after.after(at(4), Hash::from_bytes([1; 32]), 0)), "fork");
    assert_eq!(describe(&after.after(at(4), sets[3].hash, 0)), "behind");
}
