//! The bounded table of counters that lookups write to, with one row for each distinct [`Access`].
//!
//! Reads and denials have separate limits, so unauthenticated clients cannot evict a read. Once a consumer has a
//! quarter of the rows, its new rows omit details such as the pid. Lookups that still do not fit are counted as lost.
//!
//! **Concurrency**: a cached lookup already has its row. Other lookups lock one shard for a hash map access.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{self, Relaxed},
        },
    },
};

use parking_lot::Mutex;
use state::{AccessItem, Basis};
use types::{ConsumerRef, SecretId, SecretName, StoreId, Version};
use wire::ErrorKind;

use super::{Origin, Reader, holders::UseReport};
use crate::{LookupTarget, VersionChoice, interner::Interner};

const READ_SHARDS: usize = 16;
const ROWS_PER_SHARD: usize = 4096;
const DENIAL_ROWS: usize = 1000;
const WAITING_REPORTS_MAX: usize = 4096;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Access {
    pub reader: Arc<Reader>,
    pub outcome: AccessOutcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AccessOutcome {
    Read(ServedValue),
    /// A denied lookup. Never log or store `wanted`, because the client may have pasted a secret value as the name.
    Denied {
        kind: ErrorKind,
        wanted: Option<LookupTarget>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ServedValue {
    pub store: StoreId,
    pub secret: SecretId,
    pub name: SecretName,
    pub version: Version,
    pub tag: u64,
    pub which: VersionChoice,
}

pub(crate) struct Row {
    pub(super) access: Arc<Access>,
    count: AtomicU64,
    /// A sequence number that increases with each uncached lookup. Comparing it between rows shows which of two
    /// versions a reader got last.
    sequence: AtomicU64,
    is_watched: AtomicBool,
    /// Tells the holder that a lookup has found this version to be current, which saves an edge a read from disk.
    pub(crate) current_as_of: Mutex<Option<Box<Basis>>>,
}

impl Row {
    /// Records that the reader is still waiting for a newer value.
    pub(crate) fn mark_watched(&self) {
        self.is_watched.store(true, Relaxed);
    }

    /// Returns the count and the sequence number, if anything has happened since the last call.
    pub(super) fn drain(&self) -> Option<(u64, u64)> {
        if self.count.load(Relaxed) == 0 && !self.is_watched.load(Relaxed) {
            return None;
        }

        self.is_watched.store(false, Relaxed);
        Some((self.count.swap(0, Relaxed), self.sequence.load(Relaxed)))
    }
}

#[derive(Default)]
struct Shard {
    rows: HashMap<Arc<Access>, Arc<Row>>,
    rows_by_consumer: HashMap<Option<ConsumerRef>, usize>,
    new_rows: Vec<Arc<Row>>,
    sequence: u64,
}

impl Shard {
    fn find_or_add(&mut self, mut access: Access, rows_max: usize, readers: &Interner<Reader>) -> Option<Arc<Row>> {
        if let Some(row) = self.rows.get(&access) {
            return Some(row.clone());
        }

        // Once a consumer has a quarter of the rows, omit details such as the pid, so that its further accesses share
        // rows.
        if self.rows_by_consumer.get(&access.reader.consumer).is_some_and(|rows| *rows >= rows_max / 4) {
            let Origin { uid, kind, .. } = access.reader.origin;
            let origin = Origin { uid, kind, ..Origin::default() };
            access.reader = readers.share(Reader { origin, ..Reader::clone(&access.reader) });
            if let AccessOutcome::Denied { wanted, .. } = &mut access.outcome {
                *wanted = None;
            }
        }
        if self.rows.len() >= rows_max || self.rows.contains_key(&access) {
            return self.rows.get(&access).cloned();
        }

        *self.rows_by_consumer.entry(access.reader.consumer.clone()).or_default() += 1;
        let row = Arc::new(Row {
            access: Arc::new(access),
            count: 0.into(),
            sequence: 0.into(),
            is_watched: false.into(),
            current_as_of: Mutex::default(),
        });
        self.rows.insert(row.access.clone(), row.clone());
        self.new_rows.push(row.clone());
        Some(row)
    }
}

#[derive(Default)]
pub(crate) struct AccessTable {
    reads: [Mutex<Shard>; READ_SHARDS],
    denials: Mutex<Shard>,
    /// The readers of the rows.
    pub(crate) readers: Interner<Reader>,
    lost_reads: AtomicU64,
    lost_denials: AtomicU64,
    has_lost_reports: AtomicBool,
    reports: Mutex<BTreeMap<Reader, UseReport>>,
    /// The consumer tokens whose use has not been reported yet. Only tokens that exist are added, which bounds the set.
    used_tokens: Mutex<BTreeSet<AccessItem>>,
}

impl AccessTable {
    /// Chooses the shard for an access. Reads are sharded by the secret's random id, so that the sequence numbers of
    /// all reads of one secret can be compared.
    fn choose_shard(&self, access: &Access) -> &Mutex<Shard> {
        match &access.outcome {
            AccessOutcome::Read(value) => &self.reads[usize::from(value.secret.as_bytes()[0]) % READ_SHARDS],
            AccessOutcome::Denied { .. } => &self.denials,
        }
    }

    /// Finds or adds the row that counts this read. Returns `None` if the shard is full.
    pub(crate) fn open_row(&self, reader: Reader, value: ServedValue) -> Option<Arc<Row>> {
        let access = Access { reader: self.readers.share(reader), outcome: AccessOutcome::Read(value) };
        let mut shard = self.choose_shard(&access).lock();
        shard.sequence += 1;
        shard
            .find_or_add(access, ROWS_PER_SHARD, &self.readers)
            .inspect(|row| row.sequence.store(shard.sequence, Relaxed))
    }

    #[inline]
    pub(crate) fn count_read(&self, row: Option<&Row>) {
        row.map_or(&self.lost_reads, |row| &row.count).fetch_add(1, Relaxed);
    }

    pub(crate) fn count_denial(&self, reader: Reader, kind: ErrorKind, wanted: Option<&LookupTarget>) {
        let wanted = if reader.consumer.is_some() { wanted.cloned() } else { None };
        let outcome = AccessOutcome::Denied { kind, wanted };
        // Do not share the reader, because a flood of denials could have any number of them.
        let access = Access { reader: Arc::new(reader), outcome };
        let row = self.denials.lock().find_or_add(access, DENIAL_ROWS, &self.readers);
        row.as_ref().map_or(&self.lost_denials, |row| &row.count).fetch_add(1, Relaxed);
    }

    /// Queues a client's report of the values that it uses. If the queue is full, the report counts as lost.
    pub(crate) fn queue_report(&self, reader: Reader, mut report: UseReport) {
        let mut reports = self.reports.lock();
        if report.only_adds
            && let Some(queued) = reports.get_mut(&reader)
        {
            queued.add_delivery(report);
        } else if reports.len() < WAITING_REPORTS_MAX || reports.contains_key(&reader) {
            if let Some(earlier) = reports.remove(&reader) {
                report.replace(earlier);
            }
            reports.insert(reader, report);
        } else if !report.is_following {
            // A follower repeats its report.
            self.has_lost_reports.store(true, Relaxed);
        }
    }

    /// Queues the reader's consumer token, if it has one, for the record of its last use.
    pub(crate) fn note_token_use(&self, reader: &Reader) {
        if let Some(consumer) = &reader.consumer
            && let Some(token) = reader.token.as_ref().and_then(|id| id.parse().ok())
        {
            self.used_tokens.lock().insert(AccessItem::ConsumerToken(consumer.clone(), token));
        }
    }

    pub(crate) fn take_used_tokens(&self) -> BTreeSet<AccessItem> {
        std::mem::take(&mut self.used_tokens.lock())
    }

    pub(super) fn take_reports(&self) -> BTreeMap<Reader, UseReport> {
        std::mem::take(&mut self.reports.lock())
    }

    pub(super) fn take_new_rows(&self) -> Vec<Arc<Row>> {
        self.reads.iter().chain([&self.denials]).flat_map(|shard| std::mem::take(&mut shard.lock().new_rows)).collect()
    }

    pub(super) fn take_losses(&self) -> (u64, u64) {
        (self.lost_reads.swap(0, Relaxed), self.lost_denials.swap(0, Relaxed))
    }

    pub(super) fn take_lost_reports(&self) -> bool {
        self.has_lost_reports.swap(false, Relaxed)
    }

    /// Removes a row. Returns false, and keeps the row, if it has uncollected counts or a lookup still refers to it.
    pub(super) fn close(&self, row: &Arc<Row>) -> bool {
        let mut shard = self.choose_shard(&row.access).lock();
        let is_shared = Arc::strong_count(row) > 2;
        // If a lookup has just dropped the row, this fence makes its increment visible.
        std::sync::atomic::fence(Ordering::Acquire);
        if is_shared || row.count.load(Relaxed) > 0 {
            return false;
        }

        shard.rows.remove(&row.access);
        if let Some((consumer, rows)) = shard.rows_by_consumer.remove_entry(&row.access.reader.consumer)
            && rows > 1
        {
            shard.rows_by_consumer.insert(consumer, rows - 1);
        }
        true
    }
}
