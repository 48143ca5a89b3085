//! The cache of prepared lookups.
//!
//! Preparing a lookup reads and decodes up to ten records, and derives the value's key. Most callers request the same
//! values repeatedly, so the result is cached.
//!
//! **Invariants**
//! 1. An entry is used only for the same caller, only if every record that it depends on is unchanged in the lookup's
//!    state, and only if no key has been removed since. The checks would then have the same result. So a revoked token,
//!    a removed binding or a new value takes effect immediately.
//! 2. Values are cached encrypted. Each lookup decrypts the value again.
//! 3. An entry's keys are wiped when it is replaced, or within [`SWEEPS`] sweeps after it becomes invalid.
//! 4. The cache stays within its size. When it is full, a new entry can only replace an idle one.
//! 5. Lookups that are never repeated take at most an eighth of it.
//!
//! **Concurrency**: readers take no lock. If two writers race for a slot, the last one wins.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicUsize, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use state::{Basis, Propagated};
use tokio::sync::Semaphore;
use types::{ConsumerRef, Position, SecretId, UnixMillis, Version};
use wire::parse::{LookupTarget, VersionChoice};

use crate::{Caller, Serving, access::table::Row, interner::Interner, ready_value::ReadyValue, serving::View};

/// The size of the cache, unless the configuration has another.
pub(crate) const CACHE_BYTES_DEFAULT: u64 = 16 << 20;
/// The cache has a slot for this many bytes of its size. An entry can go into either of two slots, and a full cache
/// uses a third of them, so collisions are rare.
const BYTES_PER_SLOT: usize = 256;
/// What an entry counts besides its names. That covers its allocations and a share of its caller. The encrypted value
/// is not counted, so that its size does not decide how many lookups fit.
const ENTRY_BYTES: usize = 640;
/// An eighth of the cache is for the expanded keys of busy entries.
const EXPANDED_SHARE: usize = 8;
/// Beyond an eighth of the cache, a lookup is cached only when it is repeated.
const UNREPEATED_SHARE: usize = 8;
/// An entry is busy if it has this many hits in one pass of the sweeps. A supervisor's polls stay below that.
const BUSY_HITS: u8 = 16;
/// The size of the largest cached value. Caching larger ones gains little, because decryption dominates their lookups.
const VALUE_BYTES_MAX: usize = 1024;
/// The number of sweeps that cover the whole cache. Together they must take less than 30 seconds, because
/// `docs/internals/mechanisms.md` promises that obsolete keys are wiped within that time.
const SWEEPS: usize = 32;
/// An entry is evicted if it goes unused for this many passes over the whole cache. Most such entries belong to exited
/// processes.
const IDLE_ROUNDS: usize = 4;
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// Everything needed to repeat a lookup.
pub(crate) struct Prepared {
    pub(crate) client: Arc<Client>,
    pub(crate) wanted: LookupTarget,
    /// The records that the checks read. `None` if the result cannot be cached.
    pub(crate) basis: Option<Basis>,
    /// How many keys had been removed from the key ring when this entry was created. The entry is invalid once that
    /// count changes.
    pub(crate) removals: u64,
    /// The expiry of the caller's credential.
    pub(crate) expires: Option<UnixMillis>,
    pub(crate) secret: SecretId,
    /// The row that counts these reads. `None` if the access table was full.
    pub(crate) row: Option<Arc<Row>>,
    pub(crate) version: Version,
    pub(crate) written: UnixMillis,
    pub(crate) candidate: Option<Box<Candidate>>,
    pub(crate) value: ReadyValue,
    pub(crate) usage: Usage,
}

/// A caller, and the consumer that it has proved to be.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Client {
    pub(crate) caller: Caller,
    pub(crate) consumer: ConsumerRef,
}

/// Describes a value that is the candidate of a rollout.
pub(crate) struct Candidate {
    pub(crate) rollout: Position,
    /// The version that it is to replace.
    pub(crate) fallback: Version,
}

pub(crate) struct Usage {
    /// Set on each cache hit, and cleared by eviction, which gives recently used entries a second chance.
    is_recent: AtomicBool,
    /// The hits since the last sweep of this entry, up to [`BUSY_HITS`].
    hits: AtomicU8,
}

impl Default for Usage {
    fn default() -> Self {
        Self { is_recent: AtomicBool::new(true), hits: AtomicU8::new(0) }
    }
}

impl Usage {
    /// Returns true for the hit that makes the entry busy. Each field is read first, because an unconditional store
    /// would bounce the CPU cache line between cores.
    #[inline]
    fn count_hit(&self) -> bool {
        if !self.is_recent.load(Ordering::Relaxed) {
            self.is_recent.store(true, Ordering::Relaxed);
        }

        let hits = self.hits.load(Ordering::Relaxed);
        if hits < BUSY_HITS {
            self.hits.store(hits + 1, Ordering::Relaxed);
        }
        hits == BUSY_HITS - 1
    }

    /// Whether the entry has had no hit since the last call.
    fn take_idle(&self) -> bool {
        !self.is_recent.swap(false, Ordering::Relaxed)
    }
}

impl Prepared {
    /// Whether preparing the lookup again in this state would give the same result.
    fn is_still_valid(&self, serving: &Serving, view: &View) -> bool {
        view.unstored.as_ref().is_none_or(|newer| self.is_unaffected_by(newer, view))
            && self.basis.as_ref().is_some_and(|basis| view.state.is_unchanged_since(basis))
            && self.removals == serving.keys().removals()
            && self.expires.is_none_or(|end| end > serving.now())
    }

    /// Lets an edge whose disk hangs repeat a lookup, even if its pages have left the table's cache.
    #[cold]
    fn is_unaffected_by(&self, newer: &Propagated, view: &View) -> bool {
        self.candidate.is_none()
            && self.basis.as_ref().is_some_and(|basis| newer.is_unchanged_since(basis))
            && view.edge.is_none_or(|edge| newer.foreign_domains(edge).is_ok_and(|foreign| foreign == *view.foreign))
    }

    fn is_for(&self, caller: &Caller, target: RawTarget<'_>) -> bool {
        RawTarget::from(&self.wanted) == target && self.client.caller == *caller
    }

    fn count_bytes(&self) -> usize {
        let target = RawTarget::from(&self.wanted);
        // The key's associated data has a name too.
        ENTRY_BYTES + 2 * (target.binding.len() + target.secret.len())
    }
}

/// The target of a lookup with its names as they were sent. They may be invalid.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct RawTarget<'a> {
    pub binding: &'a [u8],
    /// The secret's name within a bound store, or empty if the request has none.
    pub secret: &'a [u8],
    pub which: VersionChoice,
}

impl<'a> From<&'a LookupTarget> for RawTarget<'a> {
    fn from(wanted: &'a LookupTarget) -> Self {
        let secret = wanted.secret.as_ref().map_or(&b""[..], |secret| secret.as_str().as_bytes());
        Self { binding: wanted.binding.as_str().as_bytes(), secret, which: wanted.which }
    }
}

type Slot = ArcSwapOption<Prepared>;

pub(crate) struct PreparedLookups {
    /// The number of slots is a power of two.
    slot_count: usize,
    /// Allocated on the first insert.
    slots: OnceLock<Box<[Slot]>>,
    /// For each slot, part of the hash of a lookup that was not admitted. Allocated on the first such lookup.
    seen: OnceLock<Box<[AtomicU16]>>,
    /// The next sweep begins here.
    sweep: AtomicUsize,
    /// The size of the entries in `slots`, and its limit.
    bytes: AtomicUsize,
    bytes_max: usize,
    /// One permit for each key that may be kept expanded.
    expanded_keys: Arc<Semaphore>,
    pub(crate) clients: Interner<Client>,
}

impl PreparedLookups {
    pub(crate) fn new(size: u64) -> Self {
        let size = usize::try_from(size).unwrap_or(usize::MAX);
        let slot_count = (size / BYTES_PER_SLOT).max(SWEEPS).next_power_of_two();
        let expanded_bytes = size / EXPANDED_SHARE;

        Self {
            slot_count,
            slots: OnceLock::new(),
            seen: OnceLock::new(),
            sweep: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            bytes_max: size.saturating_sub(expanded_bytes + slot_count * size_of::<Slot>()),
            expanded_keys: Arc::new(Semaphore::new(expanded_bytes / ReadyValue::EXPANDED_BYTES)),
            clients: Interner::default(),
        }
    }

    /// Returns the cached entry for this lookup, if it is still valid.
    pub(crate) fn find(
        &self,
        serving: &Serving,
        view: &View,
        caller: &Caller,
        target: RawTarget<'_>,
    ) -> Option<Arc<Prepared>> {
        for slot in choose_slots(self.slots.get()?, hash_lookup(caller, target)) {
            let entry = slot.load();
            if let Some(prepared) = entry.as_ref().filter(|entry| entry.is_for(caller, target)) {
                if prepared.usage.count_hit() {
                    prepared.value.keep_expanded(&self.expanded_keys);
                }
                return prepared.is_still_valid(serving, view).then(|| Arc::clone(prepared));
            }
        }
        None
    }

    /// Caches the lookup if possible, and returns it.
    pub(crate) fn insert(&self, prepared: Prepared) -> Arc<Prepared> {
        let prepared = Arc::new(prepared);
        if prepared.basis.is_none() || prepared.value.plaintext_len() > VALUE_BYTES_MAX {
            return prepared;
        }

        let slots = self.slots.get_or_init(|| (0..self.slot_count).map(|_| Slot::empty()).collect());
        let target = RawTarget::from(&prepared.wanted);
        let caller = &prepared.client.caller;
        let has_room = self.bytes.load(Ordering::Relaxed) + prepared.count_bytes() <= self.bytes_max;

        let is_own = |slot: &&Slot| slot.load().as_ref().is_some_and(|entry| entry.is_for(caller, target));
        let is_free = |slot: &&Slot| has_room && slot.load().is_none();
        // Second-chance eviction, so that alternating lookups do not keep evicting each other.
        let is_idle = |slot: &&Slot| slot.load().as_ref().is_some_and(|entry| entry.usage.take_idle());

        let hash = hash_lookup(caller, target);
        let candidates = choose_slots(slots, hash).into_iter();
        let mut chosen = candidates.clone().find(is_own);
        if chosen.is_none() && self.admit(hash) {
            chosen = candidates.clone().find(is_free).or_else(|| candidates.clone().find(is_idle));
        }
        if let Some(slot) = chosen {
            self.replace(slot, Some(Arc::clone(&prepared)));
        }
        prepared
    }

    /// Returns whether a lookup may get a new entry. If not, it may on its next attempt.
    fn admit(&self, hash: u64) -> bool {
        if self.bytes.load(Ordering::Relaxed) < self.bytes_max / UNREPEATED_SHARE {
            return true;
        }

        let seen = self.seen.get_or_init(|| (0..self.slot_count).map(|_| AtomicU16::new(0)).collect());
        let mark = (hash >> 48) as u16;
        // Two places, so that two alternating lookups rarely erase each other's marks.
        choose_slots(seen, hash).map(|seen| seen.swap(mark, Ordering::Relaxed)).contains(&mark)
    }

    fn replace(&self, slot: &Slot, entry: Option<Arc<Prepared>>) {
        self.bytes.fetch_add(entry.as_ref().map_or(0, |entry| entry.count_bytes()), Ordering::Relaxed);
        if let Some(old) = slot.swap(entry) {
            self.bytes.fetch_sub(old.count_bytes(), Ordering::Relaxed);
        }
    }

    /// Removes invalid and idle entries from the next range of slots, which wipes their keys.
    pub(crate) fn sweep(&self, serving: &Serving, view: &View) {
        self.clients.drop_unused();
        let Some(slots) = self.slots.get() else { return };
        let part = slots.len() / SWEEPS;
        let sweep = self.sweep.fetch_add(1, Ordering::Relaxed);
        let begin = sweep % SWEEPS * part;

        let drops_idle = sweep / SWEEPS % IDLE_ROUNDS == IDLE_ROUNDS - 1;
        let should_go = |entry: &Prepared| {
            // An expanded key is freed only with its entry.
            let is_no_longer_busy =
                entry.usage.hits.swap(0, Ordering::Relaxed) < BUSY_HITS && entry.value.is_expanded();
            // Also evict entries without an access log row, so that the next lookup can try to get one.
            let is_idle = drops_idle && (entry.usage.take_idle() || entry.row.is_none());
            is_no_longer_busy || is_idle || !entry.is_still_valid(serving, view)
        };

        for slot in &slots[begin..begin + part] {
            if slot.load().as_deref().is_some_and(should_go) {
                self.replace(slot, None);
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.slots.get().into_iter().flatten().filter(|slot| slot.load().is_some()).count()
    }

    #[cfg(test)]
    pub(crate) fn count_expanded(&self) -> usize {
        let slots = self.slots.get().into_iter().flatten();
        slots.filter(|slot| slot.load().as_ref().is_some_and(|entry| entry.value.is_expanded())).count()
    }

    pub(crate) fn clear(&self) {
        // Skip empty slots, which are the majority, because a load is cheaper than a store.
        for slot in self.slots.get().into_iter().flatten() {
            if slot.load().is_some() {
                self.replace(slot, None);
            }
        }
    }
}

impl Drop for PreparedLookups {
    /// Skips the destructor of empty slots, which own nothing. That destructor inspects every thread's readers, and
    /// would take seconds for the whole cache.
    fn drop(&mut self) {
        for slot in self.slots.take().into_iter().flatten() {
            if slot.load().is_none() {
                std::mem::forget(slot);
            }
        }
    }
}

fn hash_lookup(caller: &Caller, target: RawTarget<'_>) -> u64 {
    hash_key(target) ^ caller.cached_hash()
}

fn choose_slots<T>(slots: &[T], hash: u64) -> [&T; 2] {
    let at = |hash: u64| &slots[hash as usize & (slots.len() - 1)];
    [at(hash), at(hash >> 32)]
}

/// Hashes the parts of an entry's key. The hash only chooses a slot, and the key is compared in full.
pub(crate) fn hash_key(part: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(part)
}
