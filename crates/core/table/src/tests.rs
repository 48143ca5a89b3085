use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use disk::RealDisk;
use proptest::prelude::*;
use seams::{
    Disk,
    sim::{DiskFaults, SimDisk, SimEntropy},
};
use state::{
    BucketSizes, ChainHead, Change, ChangeSet, Entries, Key, Keyspace, Layer, Propagated, ReadError, ReadMode,
    TypedKey, guard_reads, merge_entries,
};
use types::{Generation, NodeId, Position, Revision, SecretId, StoreId, UnixMillis, ValueId};

use crate::{Engine, Loader, Table, TableDir, TableOptions, derive_index_key};

/// Mixes resident and paged keys, and names that are prefixes of each other.
fn key(number: u8) -> Key {
    let store = StoreId::from_bytes([number % 3; 16]);
    let secret = SecretId::from_bytes([number; 16]);
    let typed = match number % 4 {
        0 => TypedKey::Value { secret, slot: state::ValueSlot::Id(ValueId::from_bytes([1; 16])) },
        1 => TypedKey::Secret { store, secret },
        2 => TypedKey::SecretName { store, name: "A".repeat(usize::from(number / 2)).parse().unwrap() },
        _ => TypedKey::Node { node: NodeId::new(number.into()) },
    };
    typed.encode()
}

/// The values with keys above 200 are large.
fn sample() -> Propagated {
    let record = |number: u8| (key(number), Bytes::from(vec![number; 48 + 10 * usize::from(number)]));
    Propagated::from_records(ChainHead::default(), (0..=255).map(record))
}

fn simulate(disk: &SimDisk, cache_bytes: u64) -> Arc<TableDir> {
    TableDir::new(Arc::new(disk.clone()), TableOptions { cache_bytes, run_bytes: 20_000, ..TableOptions::new("table") })
}

fn use_sled(dir: &Path) -> Arc<TableDir> {
    let engine = Engine::Sled;
    TableDir::new(Arc::new(RealDisk), TableOptions { engine, cache_bytes: 0, ..TableOptions::new(dir) })
}

fn store(dir: &TableDir, state: &Propagated) -> io::Result<Arc<Table>> {
    let records = read(state);
    dir.replace(
        Bytes::new(),
        |writer| records.iter().try_for_each(|(key, value)| writer.put(key, Some(value))),
        |_, ()| Ok(()),
    )
}

fn read(state: &Propagated) -> Vec<(Key, Bytes)> {
    state.read_all().collect::<Result<_, _>>().unwrap()
}

fn load(mut loader: Loader, state: &Propagated) -> Propagated {
    let buckets = state.buckets();
    for content in (0..state::BUCKETS).flat_map(|bucket| buckets.records(bucket)) {
        loader.put(content.key().clone(), content.as_bytes());
    }
    loader.finish(state.head())
}

#[derive(Clone, Debug)]
enum Step {
    /// The length of each key's new record, or `None` to delete it.
    Write(BTreeMap<u8, Option<usize>>),
    Freeze,
    Spill,
    Fold,
    FoldAndPreload,
    Restart,
    Snapshot,
}

fn any_step() -> impl Strategy<Value = Step> {
    let length = prop_oneof![8 => 1..3000_usize, 1 => 16_200..16_400_usize];
    prop_oneof![
        prop::collection::btree_map(0..96_u8, prop::option::weighted(0.7, length), 1..30).prop_map(Step::Write),
        prop::sample::select(vec![
            Step::Freeze,
            Step::Spill,
            Step::Fold,
            Step::FoldAndPreload,
            Step::Restart,
            Step::Snapshot
        ]),
    ]
}

fn make_change_set(state: &Propagated, lengths: &BTreeMap<u8, Option<usize>>) -> ChangeSet {
    let revision = state.position().revision.get() + 1;
    let change = |(number, length): (&u8, &Option<usize>)| Change {
        key: key(*number),
        value: length.map(|length| vec![revision as u8; length].into()),
    };
    let mut changes: Vec<_> = lengths.iter().map(change).collect();
    changes.sort_by(|one, other| one.key.cmp(&other.key));

    let position = Position::new(Generation::new(1), Revision::new(revision));
    ChangeSet::new(state.head().chain, position, UnixMillis::new(0), state.chain_hash(), changes)
}

fn assert_same_scans(map: &Propagated, mut layered: Propagated, around: &Key) {
    layered.freeze_overlay();
    let whole = around.as_bytes();
    for (prefix, after) in [(&whole[..1], Some(whole)), (&whole[..17], None), (whole, None), (whole, Some(whole))] {
        let sources = layered.layers().iter().rev().map(|layer| layer.scan(prefix, after, ReadMode::Blocking));
        let mut expected = read(map);
        expected.retain(|(key, _)| key.as_bytes().starts_with(prefix) && Some(key.as_bytes()) > after);
        assert_eq!(merge_entries(sources.collect()).collect::<Result<Vec<_>, _>>(), Ok(expected));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn layered_state_equals_the_map(steps in prop::collection::vec(any_step(), 1..25), cache_bytes in 0..150_000_u64) {
        let disk = SimDisk::new();
        let dir = simulate(&disk, cache_bytes);
        let mut map = Propagated::empty();
        let mut layered = load(Loader::new(dir.scratch()), &map);
        let mut history = Vec::new();

        for step in steps {
            if !matches!(step, Step::Write(_)) {
                layered.freeze_overlay();
            }
            let count = layered.layers().len();
            match step {
                Step::Write(lengths) => {
                    let set = make_change_set(&map, &lengths);
                    let before = (map.clone(), layered.clone());
                    map.accept(&set).unwrap();
                    layered.accept(&set).unwrap();

                    let listed = before.1.list_changed_keys(&layered).unwrap();
                    prop_assert!(before.0.list_changed_keys(&map).unwrap().iter().all(|key| listed.contains(key)));
                }
                Step::Spill if count > 0 => {
                    layered.replace_layers(count - 1..count, dir.scratch().spill(layered.layers()).unwrap());
                }
                Step::Freeze | Step::Spill => {}
                Step::Fold | Step::FoldAndPreload => {
                    let table = store(&dir, &layered).unwrap();
                    table.take_over_from(layered.layers());
                    layered.replace_layers(0..count, table.clone());
                    if matches!(step, Step::FoldAndPreload) {
                        table.preload();
                    }
                }
                Step::Restart => {
                    store(&dir, &layered).unwrap();
                    layered = simulate(&disk, cache_bytes).open().unwrap().unwrap().load_state(map.head()).unwrap();
                }
                Step::Snapshot => layered = load(Loader::new(dir.scratch()), &map),
            }
            history.push((map.clone(), layered.clone()));
        }

        let mut sizes = BucketSizes::default();
        for (key, _) in read(&layered) {
            sizes.count(&key);
        }
        prop_assert_eq!(sizes.compute_root(layered.read_all()), Ok(map.state_root()));

        // Later steps must not have changed any earlier state.
        for (number, (map, layered)) in (0_u8..).zip(history) {
            prop_assert_eq!(read(&layered), read(&map));
            for key in (0..96).map(key) {
                prop_assert_eq!(layered.read_bytes(&key), map.read_bytes(&key));
            }
            assert_same_scans(&map, layered, &key(number * 4 + number % 3));
        }
    }
}

#[test]
fn table_that_fits_is_served_without_the_disk_except_for_large_values() {
    let disk = SimDisk::new();
    let bytes = store(&simulate(&disk, 0), &sample()).unwrap().bytes();
    let table = simulate(&disk, bytes).open().unwrap().unwrap();
    assert_eq!(table.get(&key(1), ReadMode::CachedOnly), Err(ReadError::NotCached));

    table.preload();
    table.get(&key(204), ReadMode::Blocking).unwrap();
    let state = table.load_state(ChainHead::default()).unwrap();
    let misses =
        (0..=255).filter(|number| guard_reads(ReadMode::CachedOnly, || state.read_bytes(&key(*number))).is_err());
    assert!(misses.eq((204..=255).step_by(4)));
}

/// Reads every record, and returns the bytes that stay cached.
fn fill_cache(table: &Table) -> usize {
    for number in 0..=255 {
        table.get(&key(number), ReadMode::Blocking).unwrap();
    }
    count_cached_bytes(table)
}

fn count_cached_bytes(table: &Table) -> usize {
    let cached = (0..=255).filter_map(|number| table.get(&key(number), ReadMode::CachedOnly).ok()??);
    cached.map(|value| value.len()).sum()
}

#[test]
fn small_cache_stays_within_its_size() {
    let bytes = fill_cache(&store(&simulate(&SimDisk::new(), 70_000), &sample()).unwrap());
    assert!((40_000..=70_000).contains(&bytes), "{bytes}");
}

#[test]
fn cache_shrinks_during_a_replacement_unless_the_table_fits() {
    for (cache_bytes, fits) in [(100_000, false), (400_000, true)] {
        let dir = simulate(&SimDisk::new(), cache_bytes);
        let table = store(&dir, &sample()).unwrap();
        let before = fill_cache(&table);

        let check_and_fail = |_: &Table, during| {
            assert!(if fits { during == before } else { (1..=25_000).contains(&during) }, "{during} of {before}");
            Err(io::Error::other("rejected"))
        };
        assert!(dir.replace(Bytes::new(), |_| Ok(count_cached_bytes(&table)), check_and_fail).is_err());
        assert!(fill_cache(&table) > 70_000);
    }
}

/// Stands among a table's predecessors, and calls a function before each step of its preload.
struct Probe<F>(F);

impl<F: Fn() + Send + Sync> Layer for Probe<F> {
    fn get(&self, _: &Key, _: ReadMode) -> Result<Option<Option<Bytes>>, ReadError> {
        Ok(None)
    }

    fn scan<'a>(&'a self, _: &'a [u8], _: Option<&'a [u8]>, _: ReadMode) -> Entries<'a> {
        Box::new(std::iter::empty())
    }

    fn bytes(&self) -> u64 {
        0
    }

    fn evict_below(&self, _: &[u8]) -> Vec<Bytes> {
        self.0();
        Vec::new()
    }
}

#[test]
fn preload_keeps_every_record_cached_but_not_twice() {
    let small = |number: u8| (key(number), Bytes::from(vec![number; 2000]));
    let mut expected = Propagated::from_records(ChainHead::default(), (0..=255).map(small));
    let dir = simulate(&SimDisk::new(), 450_000);
    let old = store(&dir, &expected).unwrap();
    old.preload();

    let mut state = old.load_state(expected.head()).unwrap();
    let changes = (0..=255).step_by(5).map(|number| (number, (number % 3 > 0).then_some(1500)));
    let set = make_change_set(&expected, &changes.collect());
    expected.accept(&set).unwrap();
    state.accept(&set).unwrap();
    state.freeze_overlay();
    let new = store(&dir, &state).unwrap();

    let mut paged = read(&expected);
    paged.retain(|(key, _)| Keyspace::is_paged(key.as_bytes()));
    let steps = Arc::new(AtomicUsize::new(0));
    let check = {
        let old = old.clone();
        let new = new.clone();
        let steps = steps.clone();
        move || {
            let prefixes: Vec<u8> = (0..=255).filter(|number| Keyspace::is_paged(&[*number])).collect();
            let scanned = prefixes.chunks(1).flat_map(|prefix| new.scan(prefix, None, ReadMode::CachedOnly));
            assert!(merge_entries(vec![Box::new(scanned)]).eq(paged.iter().cloned().map(Ok)));
            for (key, value) in &paged {
                assert_eq!(new.get(key, ReadMode::CachedOnly), Ok(Some(Some(value.clone()))));
            }
            assert!(count_cached_pages(&old) + count_cached_pages(&new) <= old.index.pages.len());
            steps.fetch_add(1, Ordering::Relaxed);
        }
    };
    new.take_over_from(&[state.layers(), &[Arc::new(Probe(check))]].concat());
    new.preload();

    assert!(steps.load(Ordering::Relaxed) > 20);
    assert_eq!(Arc::strong_count(&steps), 1, "the predecessors are released");
}

fn count_cached_pages(table: &Table) -> usize {
    (0..table.index.pages.len()).filter(|number| table.cache.get(*number).is_some()).count()
}

/// Returns whether the table was found to be corrupt.
fn assert_right_or_unreadable(dir: &TableDir, expected: &Propagated) -> bool {
    let Ok(Some(table)) = dir.open() else { return true };
    for (key, value) in read(expected) {
        let found = table.get(&key, ReadMode::Blocking);
        assert!(found == Ok(Some(Some(value))) || found == Err(ReadError::Failed), "{key:?}");
    }
    assert_eq!(dir.open().is_err(), table.describe_failure().is_some());
    table.describe_failure().is_some()
}

#[test]
fn every_changed_byte_is_noticed() {
    let disk = SimDisk::new();
    let state = sample();
    store(&simulate(&disk, 0), &state).unwrap();

    for path in disk.files() {
        let len = disk.read(&path).unwrap().len();
        for offset in (0..len as u64).step_by(len / 100) {
            disk.corrupt(&path, offset, 1).unwrap();
            assert!(assert_right_or_unreadable(&simulate(&disk, 1 << 20), &state), "{path:?} at {offset}");
            disk.corrupt(&path, offset, 1).unwrap();
        }
    }
    assert!(!assert_right_or_unreadable(&simulate(&disk, 0), &state));
}

#[test]
fn damaged_sled_never_returns_a_wrong_or_missing_record() {
    let state = sample();
    let mut noticed = 0;
    for case in 0..12 {
        let dir = tempfile::tempdir().unwrap();
        store(&use_sled(dir.path()), &state).unwrap();

        let file = dir.path().join("1/db");
        std::fs::File::open(&file).unwrap().lock().unwrap();
        let mut bytes = std::fs::read(&file).unwrap();
        let offset = case * 30_011;
        if case % 3 == 0 {
            bytes.truncate(offset)
        } else {
            bytes[offset] ^= 4
        }
        std::fs::write(&file, bytes).unwrap();
        noticed += usize::from(assert_right_or_unreadable(&use_sled(dir.path()), &state));
    }
    assert!(noticed >= 8, "{noticed}");
}

#[test]
fn replaced_sled_is_deleted_but_stays_readable() {
    let temp = tempfile::tempdir().unwrap();
    let dir = use_sled(temp.path());
    let largest = |number| (key(number), Bytes::from(vec![number; state::limits::RECORD_BYTES_MAX]));
    let first = Propagated::from_records(ChainHead::default(), (0..40).map(largest));

    let old = store(&dir, &first).unwrap();
    assert_eq!(RealDisk.list(&temp.path().join("1/blobs")).unwrap(), [""; 0]);
    store(&dir, &sample()).unwrap();
    assert_eq!(RealDisk.list(temp.path()).unwrap(), ["2", "index"]);
    assert!(old.read_all().eq(first.read_all()));
    assert!(!assert_right_or_unreadable(&use_sled(temp.path()), &sample()));
}

#[test]
fn table_of_another_node_is_ignored() {
    let disk = SimDisk::new();
    store(&simulate(&disk, 0), &sample()).unwrap();
    let options = TableOptions { index_key: derive_index_key(b"other"), ..TableOptions::new("table") };
    assert!(TableDir::new(Arc::new(disk), options).open().unwrap().is_none());
}

#[test]
fn table_is_given_up_after_two_crashes_while_opening() {
    let disk = SimDisk::new();
    store(&simulate(&disk, 0), &sample()).unwrap();
    for _ in 0..3 {
        simulate(&disk, 0).open().unwrap().unwrap();
    }

    disk.replace(Path::new("table/opening"), b"xx").unwrap();
    assert!(simulate(&disk, 0).open().is_err());
}

#[test]
fn failed_replacement_keeps_the_old_table() {
    let disk = SimDisk::new();
    let state = sample();
    store(&simulate(&disk, 0), &state).unwrap();
    let files = disk.files();

    disk.set_faults(DiskFaults { capacity: Some(state.bytes() * 3 / 2), ..DiskFaults::default() });
    assert!(store(&simulate(&disk, 0), &state).is_err());
    assert_eq!(disk.files(), files);
    disk.crash(&SimEntropy::new(1));
    assert!(!assert_right_or_unreadable(&simulate(&disk, 0), &state));
}

#[test]
fn snapshot_on_a_full_disk_stays_in_memory_up_to_a_limit() {
    let disk = SimDisk::new();
    disk.set_faults(DiskFaults { capacity: Some(0), ..DiskFaults::default() });
    let mut scratch = simulate(&disk, 0).scratch();
    assert_eq!(read(&load(Loader::new(scratch.clone()), &sample())), read(&sample()));

    scratch.memory_bytes_max = 100_000;
    let state = load(Loader::new(scratch), &sample());
    assert_eq!(state.read_bytes(&key(1)), Err(ReadError::Failed));
    assert_eq!(state.read_bytes(&key(3)), sample().read_bytes(&key(3)));
}

#[test]
fn memory_without_room_for_large_values_keeps_all_other_records() {
    let expected = sample();
    let mut scratch = simulate(&SimDisk::new(), 0).scratch().without_disk();
    scratch.complete_bytes_max = 0;
    let received = load(Loader::new(scratch.clone()), &expected);

    let table = store(&simulate(&SimDisk::new(), 0), &expected).unwrap();
    let mut followed = table.load_state(ChainHead::default()).unwrap();
    followed.replace_layers(0..1, scratch.omit_large_values(&*table).unwrap());

    for state in [received, followed] {
        let is_lost = |number: &u8| state.read_bytes(&key(*number)) != expected.read_bytes(&key(*number));
        let lost: Vec<u8> = (0..=255).filter(is_lost).collect();
        assert!(!lost.is_empty() && lost.iter().all(|number| *number > 200 && number % 4 == 0), "{lost:?}");
        assert!(lost.iter().all(|number| state.read_bytes(&key(*number)) == Err(ReadError::Failed)));
        assert!(state.layers().iter().all(|layer| layer.describe_failure().is_none()));
    }
}
