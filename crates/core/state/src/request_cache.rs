//! The cached responses to requests, in the order in which they arrived.
//!
//! Every write adds one and, once the cache is full, removes the oldest. In the map, that would copy six paths through
//! large trees. So they are kept in a queue of segments, each with a hash index. Snapshots and the state hash still have
//! three records for each: `Request`, `RequestAge` and `RequestOutcome`.
//!
//! An id can be used again once its response has expired. The older entry is then *superseded*: it keeps its place in the
//! queue, but only its `RequestAge` record exists.
//!
//! **Concurrency**: All versions of the state share the segments, and each sees only its own range of entries. A segment
//! only grows. A version that finds its next slot taken by another one copies the segment.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering},
    },
};

use types::{LogIndex, RequestId};

use crate::{
    Content, Key, Keyspace, RecordError,
    format::Stored,
    key::{self, RecordKey},
    propagated::{decode, decode_content},
    reads,
    record::{OutcomeRecord, RequestAgeRecord, RequestOwner, RequestRecord},
};

const SEGMENT_LEN: u64 = if cfg!(test) { 4 } else { 4096 };
const INDEX_SLOTS: usize = 2 * SEGMENT_LEN as usize;
/// A slot of the index has an entry's offset plus one in these bits, and a part of its hash in the others.
const OFFSET_MASK: u32 = INDEX_SLOTS as u32 - 1;

#[derive(Clone)]
pub(crate) struct CachedRequest {
    index: LogIndex,
    pub(crate) age: RequestAgeRecord,
    /// The stored `Request` record, followed by the `RequestOutcome` record if there is one.
    records: Arc<[u8]>,
    request_len: u32,
}

/// A number of records, and the bytes of their keys and values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) records: usize,
    pub(crate) bytes: u64,
}

impl Size {
    const fn add(&mut self, other: Self) {
        self.records += other.records;
        self.bytes += other.bytes;
    }

    const fn subtract(&mut self, other: Self) {
        self.records -= other.records;
        self.bytes -= other.bytes;
    }
}

impl CachedRequest {
    pub(crate) fn new(index: LogIndex, age: RequestAgeRecord, request: &[u8], outcome: &[u8]) -> Self {
        Self { index, age, records: [request, outcome].concat().into(), request_len: request.len() as u32 }
    }

    pub(crate) fn is_for(&self, owner: RequestOwner, request: RequestId) -> bool {
        self.age.request == request && self.age.owner == owner
    }

    fn request_key(&self) -> Key {
        key::Request { owner: self.age.owner, request: self.age.request }.encode()
    }

    fn outcome_key(&self) -> Key {
        key::RequestOutcome { owner: self.age.owner, request: self.age.request }.encode()
    }

    fn request_bytes(&self) -> &[u8] {
        &self.records[..self.request_len as usize]
    }

    /// Empty if there is no outcome.
    pub(crate) fn outcome_bytes(&self) -> &[u8] {
        &self.records[self.request_len as usize..]
    }

    pub(crate) fn request(&self) -> Result<RequestRecord, RecordError> {
        decode(&self.request_key(), self.request_bytes())
    }

    pub(crate) fn outcome(&self) -> Result<Option<OutcomeRecord>, RecordError> {
        Some(self.outcome_bytes())
            .filter(|bytes| !bytes.is_empty())
            .map(|bytes| decode(&self.outcome_key(), bytes))
            .transpose()
    }

    /// The size of the `Request` and `RequestOutcome` records, whose keys are equally long.
    pub(crate) fn measure_response(&self) -> Size {
        let records = usize::from(self.request_len > 0) + usize::from(!self.outcome_bytes().is_empty());
        Size { records, bytes: (records * self.request_key().as_bytes().len() + self.records.len()) as u64 }
    }

    fn measure_age(&self) -> Size {
        let key = key::RequestAge { index: self.index }.encode();
        Size { records: 1, bytes: (key.as_bytes().len() + self.age.with_stored(<[u8]>::len)) as u64 }
    }
}

/// Callers choose their ids, so they can cause collisions. That only slows down a search, by at most a whole segment.
fn hash_request(owner: RequestOwner, request: RequestId) -> u32 {
    let owner = match owner {
        RequestOwner::Token(token) => u128::from_le_bytes(*token.as_bytes()),
        RequestOwner::Node(node) => node.get().into(),
    };
    let both = owner.rotate_left(17) ^ u128::from_le_bytes(*request.as_bytes());
    let folded = (both as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32) ^ (both >> 64) as u64;
    ((folded ^ folded >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93) >> 32) as u32
}

struct Segment {
    entries: Box<[OnceLock<CachedRequest>]>,
    /// A hash table with linear probing. Zero is an empty slot.
    index: Box<[AtomicU32]>,
}

impl Segment {
    fn new() -> Self {
        Self {
            entries: (0..SEGMENT_LEN).map(|_| OnceLock::new()).collect(),
            index: (0..INDEX_SLOTS).map(|_| AtomicU32::new(0)).collect(),
        }
    }

    fn probe(&self, hash: u32) -> impl Iterator<Item = &AtomicU32> {
        (0..INDEX_SLOTS).map(move |step| &self.index[(hash as usize + step) % INDEX_SLOTS])
    }

    /// Returns the entry if its slot is taken.
    fn put(&self, offset: usize, entry: CachedRequest) -> Result<(), CachedRequest> {
        let hash = hash_request(entry.age.owner, entry.age.request);
        self.entries[offset].set(entry)?;

        // Only the version that has filled the last slot gets here, so nothing else writes to the index.
        if let Some(free) = self.probe(hash).find(|slot| slot.load(Ordering::Relaxed) == 0) {
            free.store(hash & !OFFSET_MASK | (offset as u32 + 1), Ordering::Relaxed);
        }
        Ok(())
    }

    fn copy_first(&self, count: usize) -> Self {
        let copy = Self::new();
        for (offset, entry) in self.entries[..count].iter().filter_map(OnceLock::get).enumerate() {
            drop(copy.put(offset, entry.clone()));
        }
        copy
    }

    /// Lists the offsets of the entries that may have this hash.
    fn list_offsets(&self, hash: u32) -> impl Iterator<Item = u64> {
        let used = self.probe(hash).map(|slot| slot.load(Ordering::Relaxed)).take_while(|slot| *slot != 0);
        used.filter(move |slot| (slot ^ hash) & !OFFSET_MASK == 0).map(|slot| u64::from(slot & OFFSET_MASK) - 1)
    }
}

/// What a command does to the cache.
#[derive(Default)]
pub(crate) struct RequestChanges {
    pub(crate) added: Option<AddedRequest>,
    /// How many of the oldest entries leave.
    pub(crate) evicted: usize,
}

pub(crate) struct AddedRequest {
    pub(crate) entry: CachedRequest,
    /// The number of the entry that has the same id.
    pub(crate) supersedes: Option<u64>,
}

#[derive(Clone, Default)]
pub(crate) struct RequestCache {
    /// The first segment holds the entry `numbers.start`, unless that is the next one.
    segments: Arc<VecDeque<Arc<Segment>>>,
    /// Entries are numbered in the order of their arrival.
    numbers: Range<u64>,
    superseded: Arc<BTreeSet<u64>>,
    size: Size,
}

impl RequestCache {
    pub(crate) const KEYSPACES: [Keyspace; 3] = [Keyspace::Request, Keyspace::RequestAge, Keyspace::RequestOutcome];

    /// Builds the cache from the records of its keyspaces. Also returns those that no `RequestAge` record refers to.
    pub(crate) fn from_records(records: Vec<Content>) -> Result<(Self, Vec<Content>), RecordError> {
        let mut ages = BTreeMap::new();
        let mut responses = BTreeMap::new();
        for record in records {
            match record.key().decode().ok().and_then(key::RequestAge::from_typed) {
                Some(key::RequestAge { index }) => drop(ages.insert(index, decode_content(record.key(), &record)?)),
                None => drop(responses.insert(record.key().clone(), record)),
            }
        }

        // The response belongs to the newest entry with its id.
        let mut entries = Vec::with_capacity(ages.len());
        for (index, age) in ages.into_iter().rev() {
            let RequestAgeRecord { owner, request, .. } = age;
            let mut take = |key: Key| responses.remove(&key);
            let stored = take(key::Request { owner, request }.encode());
            let outcome = stored.as_ref().and_then(|_| take(key::RequestOutcome { owner, request }.encode()));
            let [stored, outcome] =
                [&stored, &outcome].map(|record| record.as_ref().map_or(&[][..], Content::as_bytes));
            entries.push(CachedRequest::new(index, age, stored, outcome));
        }

        let mut cache = Self::default();
        entries.into_iter().rev().for_each(|entry| cache.push(entry));
        Ok((cache, responses.into_values().collect()))
    }

    /// Returns the records of all three keyspaces, sorted by key.
    pub(crate) fn list_records(&self) -> impl Iterator<Item = Content> {
        let mut current: Vec<_> = self
            .numbers
            .clone()
            .filter(|number| !self.superseded.contains(number))
            .filter_map(|number| self.get(number))
            .collect();
        current.sort_by_cached_key(|entry| (entry.age.owner, entry.age.request));

        let requests = current.clone().into_iter().map(|entry| (entry.request_key(), entry.request_bytes()));
        let outcomes = current.into_iter().map(|entry| (entry.outcome_key(), entry.outcome_bytes()));
        let to_record = |(key, bytes): (Key, &[u8])| (!bytes.is_empty()).then(|| Content::new(key, bytes));
        let ages = self.iter().map(|entry| {
            entry.age.with_stored(|bytes| Content::new(key::RequestAge { index: entry.index }.encode(), bytes))
        });
        requests.filter_map(to_record).chain(ages).chain(outcomes.filter_map(to_record))
    }

    pub(crate) const fn size(&self) -> Size {
        self.size
    }

    /// All entries, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &CachedRequest> {
        self.numbers.clone().filter_map(|number| self.get(number))
    }

    fn get(&self, number: u64) -> Option<&CachedRequest> {
        let segment = self.segments.get((number / SEGMENT_LEN - self.numbers.start / SEGMENT_LEN) as usize)?;
        segment.entries[(number % SEGMENT_LEN) as usize].get()
    }

    /// Finds the response to a request, with the number of its entry.
    pub(crate) fn find(&self, owner: RequestOwner, request: RequestId) -> Option<(u64, &CachedRequest)> {
        reads::count_record();
        let hash = hash_request(owner, request);
        let first = self.numbers.start / SEGMENT_LEN;

        let (number, entry) = self.segments.iter().enumerate().rev().find_map(|(index, segment)| {
            let numbers = segment.list_offsets(hash).map(|offset| (first + index as u64) * SEGMENT_LEN + offset);
            let entries = numbers
                .filter(|number| self.numbers.contains(number))
                .filter_map(|number| Some((number, self.get(number)?)));
            entries.filter(|(_, entry)| entry.is_for(owner, request)).max_by_key(|(number, _)| *number)
        })?;
        (entry.request_len > 0).then_some((number, entry))
    }

    pub(crate) fn apply(&mut self, changes: RequestChanges) {
        if let Some(AddedRequest { entry, supersedes }) = changes.added {
            if let Some(number) = supersedes {
                self.size.subtract(self.get(number).map(CachedRequest::measure_response).unwrap_or_default());
                Arc::make_mut(&mut self.superseded).insert(number);
            }
            self.push(entry);
        }
        for _ in 0..changes.evicted {
            self.pop_oldest();
        }
    }

    fn push(&mut self, entry: CachedRequest) {
        self.size.add(entry.measure_age());
        self.size.add(entry.measure_response());

        let offset = (self.numbers.end % SEGMENT_LEN) as usize;
        self.numbers.end += 1;
        if offset == 0 {
            Arc::make_mut(&mut self.segments).push_back(Arc::new(Segment::new()));
        }
        if let Some(Err(entry)) = self.segments.back().map(|last| last.put(offset, entry))
            && let Some(last) = Arc::make_mut(&mut self.segments).back_mut()
        {
            *last = Arc::new(last.copy_first(offset));
            drop(last.put(offset, entry));
        }
    }

    fn pop_oldest(&mut self) {
        let number = self.numbers.start;
        let Some(entry) = self.iter().next() else { return };
        let mut size = entry.measure_age();
        if self.superseded.contains(&number) {
            Arc::make_mut(&mut self.superseded).remove(&number);
        } else {
            size.add(entry.measure_response());
        }

        self.size.subtract(size);
        self.numbers.start += 1;
        if self.numbers.start.is_multiple_of(SEGMENT_LEN) {
            Arc::make_mut(&mut self.segments).pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use types::{NodeId, UnixMillis};

    use super::*;

    const OWNER: RequestOwner = RequestOwner::Node(NodeId::new(1));

    /// A cache, and the records that it stands for.
    #[derive(Clone, Default)]
    struct Version {
        cache: RequestCache,
        records: BTreeMap<Key, Vec<u8>>,
    }

    impl Version {
        fn add(&mut self, step: u64, id: u8, outcome: &[u8]) {
            let request = RequestId::from_bytes([id; 16]);
            let age = RequestAgeRecord { owner: OWNER, request, expires: UnixMillis::new(step) };
            let entry = CachedRequest::new(LogIndex::new(step), age, &step.to_be_bytes(), outcome);

            self.records.insert(key::RequestAge { index: entry.index }.encode(), age.encode().into());
            self.records.insert(entry.request_key(), entry.request_bytes().into());
            self.records.remove(&entry.outcome_key());
            if !outcome.is_empty() {
                self.records.insert(entry.outcome_key(), outcome.into());
            }

            let supersedes = self.cache.find(OWNER, request).map(|(number, _)| number);
            self.cache.apply(RequestChanges { added: Some(AddedRequest { entry, supersedes }), evicted: 0 });
        }

        fn evict(&mut self) {
            let Some(oldest) = self.cache.iter().next().cloned() else { return };
            self.records.remove(&key::RequestAge { index: oldest.index }.encode());
            if self.records.get(&oldest.request_key()).is_some_and(|bytes| *bytes == oldest.index.get().to_be_bytes()) {
                self.records.remove(&oldest.request_key());
                self.records.remove(&oldest.outcome_key());
            }
            self.cache.apply(RequestChanges { added: None, evicted: 1 });
        }

        fn assert_cache_matches_records(&self) {
            let listed: Vec<_> = self.cache.list_records().collect();
            let expected = self.records.iter().map(|(key, bytes)| (key, &bytes[..]));
            assert!(listed.iter().map(|record| (record.key(), record.as_bytes())).eq(expected));

            let bytes = self.records.iter().map(|(key, bytes)| (key.as_bytes().len() + bytes.len()) as u64).sum();
            assert_eq!(self.cache.size(), Size { records: self.records.len(), bytes });

            for request in (0..12).map(|id| RequestId::from_bytes([id; 16])) {
                let stored = self.records.get(&key::Request { owner: OWNER, request }.encode());
                assert_eq!(
                    self.cache.find(OWNER, request).map(|(_, entry)| entry.request_bytes()),
                    stored.map(Vec::as_slice)
                );
            }
        }
    }

    proptest! {
        /// Each step changes one of the last versions, so there are forks, and may load it from its records first.
        #[test]
        fn every_version_of_the_cache_matches_its_records(
            steps in prop::collection::vec((0..3_usize, prop::option::weighted(0.6, 0..12_u8), any::<[bool; 3]>()), 1..120),
        ) {
            let mut versions = vec![Version::default()];
            for (step, (back, id, [has_outcome, forks, loads])) in (1..).zip(steps) {
                let mut version = versions[versions.len().saturating_sub(1 + back * usize::from(forks))].clone();
                if loads && step % 4 == 0 {
                    let (cache, unreferenced) = RequestCache::from_records(version.cache.list_records().collect()).unwrap();
                    prop_assert!(unreferenced.is_empty());
                    version.cache = cache;
                }
                match id {
                    Some(id) => version.add(step, id, if has_outcome { b"outcome" } else { b"" }),
                    None => version.evict(),
                }
                versions.push(version);
            }
            versions.iter().for_each(Version::assert_cache_matches_records);
        }
    }
}
