use std::collections::BTreeMap;

use proptest::prelude::*;
use seams::{Table, TableError};
use state::{ChainHead, ChangeSet, Content, Key, Propagated, TypedKey, record_hash};
use storage::MemTable;
use types::{ChainId, Generation, Position, Revision, SecretId, UnixMillis, ValueId};

use super::*;

fn key(number: u8) -> Key {
    TypedKey::Value { secret: SecretId::from_bytes([number; 16]), value: ValueId::from_bytes([number; 16]) }.encode()
}

/// Stores values above ten bytes in a table.
struct Fixture {
    values: Arc<Values>,
    table: MemTable,
    number: u64,
}

impl Fixture {
    fn new() -> Self {
        let values = Values::new(10);
        let table = MemTable::new();
        values.attach(Some(table.reader()));
        Self { values, table, number: 0 }
    }

    fn hold(&self, number: u8, value: &'static [u8]) -> Content {
        let backend: Arc<dyn LargeValues> = self.values.clone();
        Content::new(&key(number), Bytes::from_static(value), Some(&backend))
    }

    /// Writes new values to the table, and removes those that have no handle.
    fn write(&mut self) {
        while let Some(batch) = self.values.take_fresh(self.number + 1) {
            self.number += 1;
            self.table.write(&batch).unwrap();
        }
        self.values.release_written(self.number);
        if let Some(batch) = self.values.take_unreferenced() {
            self.number += 1;
            self.table.write(&batch).unwrap();
        }
    }

    fn stored(&self) -> usize {
        let mut count = 0;
        let count_one = &mut |_: &[u8], _: &[u8]| -> Result<(), TableError> {
            count += 1;
            Ok(())
        };
        self.table.scan(count_one).unwrap();
        count
    }
}

const LONG: &[u8] = b"a value of more than ten bytes";

#[test]
fn value_is_read_from_memory_until_written() {
    let mut fixture = Fixture::new();
    let content = fixture.hold(1, LONG);
    assert_eq!((content.inline(), content.len()), (None, LONG.len()));
    assert_eq!(fixture.values.memory_bytes(), LONG.len() as u64);
    assert_eq!((content.bytes(&key(1)).unwrap(), fixture.stored()), (Bytes::from_static(LONG), 0));

    // The writer has the value now, but has not written it.
    let batch = fixture.values.take_fresh(1).unwrap();
    assert_eq!((content.bytes(&key(1)).unwrap(), fixture.values.fresh_bytes()), (Bytes::from_static(LONG), 0));

    fixture.table.write(&batch).unwrap();
    fixture.values.release_written(1);
    assert_eq!((content.bytes(&key(1)).unwrap(), fixture.values.memory_bytes()), (Bytes::from_static(LONG), 0));
    assert!(fixture.values.read_error().is_none());
}

#[test]
fn small_values_and_other_records_stay_inline() {
    let fixture = Fixture::new();
    assert!(fixture.hold(1, b"ten bytes!").inline().is_some());

    let backend: Arc<dyn LargeValues> = fixture.values.clone();
    assert!(Content::new(&TypedKey::Settings.encode(), Bytes::from_static(LONG), Some(&backend)).inline().is_some());
}

#[test]
fn dropping_last_handle_removes_the_value() {
    let mut fixture = Fixture::new();
    let one = fixture.hold(1, LONG);
    let other = fixture.hold(1, LONG);
    fixture.write();

    drop(one);
    fixture.write();
    assert_eq!((fixture.stored(), other.bytes(&key(1)).unwrap()), (1, Bytes::from_static(LONG)));

    drop(other);
    fixture.write();
    assert_eq!(fixture.stored(), 0);
}

#[test]
fn value_dropped_before_queueing_is_never_written() {
    let mut fixture = Fixture::new();
    drop(fixture.hold(1, LONG));
    fixture.write();
    assert_eq!((fixture.stored(), fixture.values.memory_bytes(), fixture.number), (0, 0, 0));
}

#[test]
fn new_handle_cancels_removal_of_value() {
    let mut fixture = Fixture::new();
    let first = fixture.hold(1, LONG);
    fixture.write();
    drop(first);

    // The value waits for its removal and then gets a new handle. It is written once more, and not removed.
    let again = fixture.hold(1, LONG);
    assert_eq!(again.bytes(&key(1)).unwrap(), LONG);
    fixture.write();
    assert_eq!((fixture.stored(), again.bytes(&key(1)).unwrap()), (1, Bytes::from_static(LONG)));
}

#[test]
fn requeued_value_stays_in_memory_until_rewritten() {
    let mut fixture = Fixture::new();
    let first = fixture.hold(1, LONG);
    let put = fixture.values.take_fresh(1).unwrap();
    drop(first);
    let removed = fixture.values.take_unreferenced().unwrap();
    let again = fixture.hold(1, LONG);
    let put_again = fixture.values.take_fresh(3).unwrap();

    fixture.table.write(&put).unwrap();
    fixture.values.release_written(1);
    fixture.table.write(&removed).unwrap();
    fixture.values.release_written(2);
    assert_eq!(again.bytes(&key(1)).unwrap(), LONG, "in the table it is gone at this moment");

    fixture.table.write(&put_again).unwrap();
    fixture.values.release_written(3);
    assert_eq!((again.bytes(&key(1)).unwrap(), fixture.values.memory_bytes()), (Bytes::from_static(LONG), 0));
}

#[test]
fn missing_or_altered_value_is_reported_as_corrupt() {
    for change in [None, Some(b"another value of as many bytes".to_vec())] {
        let mut fixture = Fixture::new();
        let content = fixture.hold(1, LONG);
        fixture.write();

        let leaf = record_hash(&key(1), LONG);
        fixture.table.write(&TableBatch { writes: vec![(table_key(&leaf), change)] }).unwrap();

        assert!(content.bytes(&key(1)).is_err());
        assert!(fixture.values.read_error().is_some());
    }
}

#[test]
fn value_cannot_be_read_under_another_key() {
    let mut fixture = Fixture::new();
    let content = fixture.hold(1, LONG);
    fixture.write();
    assert!(content.bytes(&key(2)).is_err());
}

#[test]
fn read_failure_after_close_is_not_corruption() {
    let mut fixture = Fixture::new();
    let content = fixture.hold(1, LONG);
    fixture.write();

    fixture.values.mark_closed();
    assert!(content.bytes(&key(1)).is_ok());

    fixture.values.attach(Some(MemTable::new().reader()));
    assert!(content.bytes(&key(1)).is_err());
    assert!(fixture.values.read_error().is_none());
}

#[test]
fn table_reset_loses_only_already_written_values() {
    let mut fixture = Fixture::new();
    let written = fixture.hold(1, LONG);
    fixture.write();
    let waiting = fixture.hold(2, LONG);
    drop(fixture.values.take_fresh(7));

    fixture.table = MemTable::new();
    assert!(!fixture.values.reset(Some(fixture.table.reader())), "one value was only in the old table");

    drop(written);
    assert!(fixture.values.reset(Some(fixture.table.reader())));
    fixture.number = 7;
    fixture.write();
    assert_eq!((fixture.stored(), waiting.bytes(&key(2)).unwrap()), (1, Bytes::from_static(LONG)));
}

fn set(state: &Propagated, changes: &BTreeMap<u8, Option<Vec<u8>>>) -> ChangeSet {
    let revision = state.position().revision.next().unwrap();
    let changes = changes
        .iter()
        .map(|(number, value)| state::Change { key: key(*number), value: value.clone().map(Bytes::from) });
    let position = Position::new(Generation::new(1), revision);
    ChangeSet::new(ChainId::new(0), position, UnixMillis::new(revision.get()), state.chain_hash(), changes.collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// A state with its large values in the table has the same state roots and records as a state with all values in
    /// memory, regardless of when values are written and how long old states are kept.
    #[test]
    fn state_is_identical_with_inline_and_external_values(
        steps in proptest::collection::vec(
            (
                proptest::collection::btree_map(0_u8..20, proptest::option::of(0_usize..40), 1..4),
                any::<bool>(),
                any::<bool>(),
            ),
            1..60,
        ),
    ) {
        let mut fixture = Fixture::new();
        let mut inline = Propagated::empty();
        let mut elsewhere = Propagated::empty_with(fixture.values.clone());
        let mut kept = Vec::new();

        for (at, (lengths, writes, keeps)) in steps.iter().enumerate() {
            let fill = |len: &usize| vec![at as u8; *len];
            let changes = lengths.iter().map(|(number, len)| (*number, len.as_ref().map(fill))).collect();
            let set = set(&inline, &changes);

            // Apply the change set to a clone and drop it, as when a signature fails to verify. That must leave no
            // trace.
            elsewhere.clone().accept(&set).unwrap();
            inline.accept(&set).unwrap();
            elsewhere.accept(&set).unwrap();
            prop_assert!(elsewhere.accept(&set).is_err(), "a repeat");

            if *writes {
                fixture.write();
            }
            if *keeps {
                kept.push((inline.clone(), elsewhere.clone()));
            }
            prop_assert_eq!(inline.state_root(), elsewhere.state_root());
            prop_assert_eq!(inline.bucket_hashes(), elsewhere.bucket_hashes());
        }

        kept.push((inline, elsewhere));
        for (inline, elsewhere) in &kept {
            prop_assert_eq!(inline.len(), elsewhere.len());
            for ((one, bytes), (other, content)) in inline.records().zip(elsewhere.records()) {
                prop_assert_eq!((one, bytes.inline().map(Bytes::copy_from_slice)), (other, content.bytes(other).ok()));
                prop_assert_eq!(content.inline().is_some(), content.len() <= 10);
            }

            let mut loading = elsewhere.emptied().load();
            for (_, content) in elsewhere.records() {
                loading.put(content.clone());
            }
            let again = loading.finish(elsewhere.head());
            prop_assert_eq!(again.state_root(), inline.state_root());
        }
        prop_assert!(fixture.values.read_error().is_none());

        // After the older states are dropped, the table must contain only the values of the newest state.
        let (_, last) = kept.pop().unwrap();
        drop(kept);
        fixture.write();
        let large = last.records().filter(|(_, content)| content.len() > 10).count();
        prop_assert_eq!(fixture.stored(), large);

        drop(last);
        fixture.write();
        prop_assert_eq!(fixture.stored(), 0, "unreferenced values are removed");
        prop_assert_eq!(fixture.values.memory_bytes(), 0);
    }

    /// A large value counts as a fixed number of bytes, because its content is not in memory.
    #[test]
    fn memory_accounting_excludes_large_value_bytes(lengths in proptest::collection::vec(0_usize..4000, 0..20)) {
        let values = Values::new(2048);
        let mut loading = Propagated::empty_with(values.clone()).load();
        let mut expected = 0;
        for (number, len) in lengths.iter().enumerate() {
            let key = key(number as u8);
            expected += key.as_bytes().len() as u64 + if *len > 2048 { state::LARGE_VALUE_WEIGHT } else { *len as u64 };
            loading.put_bytes(key, &vec![7; *len]);
        }

        let position = Position::new(Generation::new(1), Revision::new(1));
        let state = loading.finish(ChainHead { position, ..ChainHead::default() });
        prop_assert_eq!(state.bytes(), expected);
    }
}
