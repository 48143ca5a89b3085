//! A node notes which consumers read which secrets, and reports that regularly for the people who manage secrets. The notes are only in
//! memory, so those since the last report are lost when the node stops.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;
use types::{ConsumerRef, SecretId, StoreId};

use crate::prepared::ReadBy;

/// The number of locks for the table. Each protects a part of it, so that readers on different cores rarely wait for each other.
const SHARDS: usize = 16;

/// One consumer that read one secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SecretReader {
    pub store: StoreId,
    pub secret: SecretId,
    pub reader: ConsumerRef,
}

/// A table of readers with a maximum size. While it is full, new readers are left out until the rows are taken.
///
/// **Concurrency**: the first lookup of a reader after each report takes the lock of one shard for a short time.
#[derive(Debug)]
pub struct ReaderTable {
    shards: Vec<Mutex<Shard>>,
    rows_per_shard: usize,
    /// The number of the report that the rows are for.
    report: AtomicU64,
}

#[derive(Debug, Default)]
struct Shard {
    /// The readers of each secret. They are few, so a linear search is fast enough.
    secrets: HashMap<SecretId, (StoreId, Vec<ConsumerRef>)>,
    rows: usize,
}

impl ReaderTable {
    /// Creates a table for about `rows_max` rows.
    pub fn new(rows_max: usize) -> Self {
        Self {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            rows_per_shard: rows_max.div_ceil(SHARDS),
            report: AtomicU64::new(1),
        }
    }

    /// Notes a read. It looks into the table only if this reader was not noted since the rows were last taken. Returns false if there was no room.
    #[must_use]
    pub(crate) fn note(&self, read: &ReadBy) -> bool {
        let report = self.report.load(Ordering::Acquire);
        if read.noted.load(Ordering::Relaxed) == report {
            return true;
        }
        let has_room = self.add(read.store, read.secret, &read.reader);
        if has_room {
            read.noted.store(report, Ordering::Relaxed);
        }
        has_room
    }

    fn add(&self, store: StoreId, secret: SecretId, reader: &ConsumerRef) -> bool {
        // Ids are random, so any byte distributes them evenly.
        let shard = &self.shards[usize::from(secret.as_bytes()[0]) % SHARDS];
        let mut shard = shard.lock();
        if shard.secrets.get(&secret).is_some_and(|(_, readers)| readers.contains(reader)) {
            return true;
        }
        if shard.rows >= self.rows_per_shard {
            return false;
        }
        shard.rows += 1;
        shard.secrets.entry(secret).or_insert_with(|| (store, Vec::new())).1.push(reader.clone());
        true
    }

    /// Removes and returns all rows, in order.
    pub fn take(&self) -> Vec<SecretReader> {
        let mut taken = Vec::new();
        for shard in &self.shards {
            let Shard { secrets, .. } = std::mem::take(&mut *shard.lock());
            for (secret, (store, readers)) in secrets {
                taken.extend(readers.into_iter().map(|reader| SecretReader { store, secret, reader }));
            }
        }
        // From now on, readers look into the table again.
        self.report.fetch_add(1, Ordering::Release);
        taken.sort();
        taken
    }
}

/// At most this many rows wait to be reported.
pub const READERS_MAX: usize = 10_000;

/// Adds new rows, which must be sorted, behind those that wait already. Each row is there once. If there are too many, the oldest go.
pub fn queue_readers(waiting: &mut Vec<SecretReader>, new: Vec<SecretReader>) {
    waiting.retain(|row| new.binary_search(row).is_err());
    waiting.extend(new);
    waiting.drain(..waiting.len().saturating_sub(READERS_MAX));
}

#[cfg(test)]
mod tests {
    use types::AccountId;

    use super::*;

    const STORE: StoreId = StoreId::from_bytes([9; 16]);

    fn reader(name: &str) -> ConsumerRef {
        ConsumerRef::parse(AccountId::from_bytes([7; 16]), name).unwrap()
    }

    #[test]
    fn readers_of_a_secret_stand_there_once_until_they_are_taken() {
        let served = ReaderTable::new(100);
        let (a, b) = (SecretId::from_bytes([1; 16]), SecretId::from_bytes([2; 16]));
        for (secret, name) in [(b, "worker/web"), (a, "worker/web"), (b, "worker/web"), (b, "worker/jobs")] {
            assert!(served.add(STORE, secret, &reader(name)));
        }
        let row = |secret, name| SecretReader { store: STORE, secret, reader: reader(name) };
        assert_eq!(served.take(), [row(a, "worker/web"), row(b, "worker/jobs"), row(b, "worker/web")]);
        assert!(served.take().is_empty());
    }

    #[test]
    fn full_table_says_what_it_leaves_out_and_has_room_again_once_it_was_taken() {
        let served = ReaderTable::new(SHARDS);
        let (a, b) = (SecretId::from_bytes([0; 16]), SecretId::from_bytes([SHARDS as u8; 16]));
        assert_eq!([a, b, a].map(|secret| served.add(STORE, secret, &reader("worker/web"))), [true, false, true]);
        assert_eq!(served.take().len(), 1);
        assert!(served.add(STORE, b, &reader("worker/web")));
        assert_eq!(served.take()[0].secret, b);
    }

    fn rows(store: u8, count: usize) -> Vec<SecretReader> {
        let reader = ConsumerRef::parse(types::AccountId::from_bytes([7; 16]), "worker/web").unwrap();
        let row = |number: usize| {
            let mut secret = [0; 16];
            secret[8..].copy_from_slice(&(number as u64).to_be_bytes());
            SecretReader { store: StoreId::from_bytes([store; 16]), secret: SecretId::from_bytes(secret), reader: reader.clone() }
        };
        (0..count).map(row).collect()
    }

    #[test]
    fn rows_that_are_too_many_push_out_the_oldest_and_not_those_of_one_store() {
        let mut waiting = Vec::new();
        queue_readers(&mut waiting, rows(2, READERS_MAX));
        queue_readers(&mut waiting, rows(1, 5));
        queue_readers(&mut waiting, rows(1, 5));
        let new = waiting.iter().filter(|row| row.store == StoreId::from_bytes([1; 16])).count();
        assert_eq!((new, waiting.len()), (5, READERS_MAX));
    }
}
