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
//!
//! **Concurrency**: neither readers nor writers take a lock. If two writers race for a slot, the last one wins.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use seal::ReadyValue;
use state::Basis;
use types::{ConsumerRef, Position, SecretId, UnixMillis, Version};
use wire::parse::{LookupTarget, VersionChoice};

use crate::{Caller, Serving, Tag, access::table::Row, serving::View};

/// The number of slots in the lookup cache. An entry takes about a kilobyte plus its encrypted value. An entry can go
/// into either of two slots, so collisions are rare with up to 100,000 distinct lookups.
pub(crate) const SLOTS: usize = 1 << 18;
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
    pub(crate) caller: Caller,
    pub(crate) wanted: LookupTarget,
    /// The records that the checks read. `None` if the result cannot be cached.
    pub(crate) basis: Option<Basis>,
    /// How many keys had been removed from the key ring when this entry was created. The entry is invalid once that
    /// count changes.
    pub(crate) removals: u64,
    /// The expiry of the caller's credential.
    pub(crate) expires: Option<UnixMillis>,
    pub(crate) read: ReadBy,
    pub(crate) version: Version,
    pub(crate) written: UnixMillis,
    /// The version that the value is to replace, if it is the candidate of a rollout.
    pub(crate) fallback: Option<Version>,
    pub(crate) rollout: Option<Position>,
    pub(crate) tag: Tag,
    pub(crate) value: ReadyValue,
    /// Set on each cache hit, and cleared by eviction, which gives recently used entries a second chance.
    pub(crate) used: AtomicBool,
}

/// Identifies the secret and the consumer of a read, for the access log.
pub(crate) struct ReadBy {
    pub(crate) secret: SecretId,
    pub(crate) reader: ConsumerRef,
    /// The row that counts these reads. `None` if the access table was full.
    pub(crate) row: Option<Arc<Row>>,
}

impl Prepared {
    /// Whether preparing the lookup again in this state would give the same result.
    fn is_still_valid(&self, serving: &Serving, view: &View) -> bool {
        view.unstored.is_none()
            && self.basis.as_ref().is_some_and(|basis| view.state.is_unchanged_since(basis))
            && self.removals == serving.keys().removals()
            && self.expires.is_none_or(|end| end > serving.now())
    }

    fn is_for(&self, caller: &Caller, target: RawTarget<'_>) -> bool {
        RawTarget::from(&self.wanted) == target && self.caller == *caller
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
    /// The next sweep begins here.
    sweep: AtomicUsize,
}

impl PreparedLookups {
    pub(crate) fn new(slots_min: usize) -> Self {
        Self {
            slot_count: slots_min.max(SWEEPS).next_power_of_two(),
            slots: OnceLock::new(),
            sweep: AtomicUsize::new(0),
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
        for slot in choose_slots(self.slots.get()?, caller, target) {
            let entry = slot.load();
            if let Some(prepared) = entry.as_ref().filter(|entry| entry.is_for(caller, target)) {
                // Check the flag first, because an unconditional store would bounce the CPU cache line between cores.
                if !prepared.used.load(Ordering::Relaxed) {
                    prepared.used.store(true, Ordering::Relaxed);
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
        let is_free = |slot: &&Slot| slot.load().as_ref().is_none_or(|entry| entry.is_for(&prepared.caller, target));
        // Second-chance eviction, so that alternating lookups do not keep evicting each other.
        let is_idle =
            |slot: &&Slot| slot.load().as_ref().is_none_or(|entry| !entry.used.swap(false, Ordering::Relaxed));

        let candidates = choose_slots(slots, &prepared.caller, target);
        if let Some(slot) = candidates.into_iter().find(is_free).or_else(|| candidates.into_iter().find(is_idle)) {
            slot.store(Some(Arc::clone(&prepared)));
        }
        prepared
    }

    /// Removes invalid and idle entries from the next range of slots, which wipes their keys.
    pub(crate) fn sweep(&self, serving: &Serving, view: &View) {
        let Some(slots) = self.slots.get() else { return };
        let part = slots.len() / SWEEPS;
        let sweep = self.sweep.fetch_add(1, Ordering::Relaxed);
        let begin = sweep % SWEEPS * part;

        let drops_idle = sweep / SWEEPS % IDLE_ROUNDS == IDLE_ROUNDS - 1;
        // Also evict entries without an access log row, so that the next lookup can try to get one.
        let is_idle =
            |entry: &Prepared| drops_idle && (!entry.used.swap(false, Ordering::Relaxed) || entry.read.row.is_none());

        for slot in &slots[begin..begin + part] {
            if slot.load().as_ref().is_some_and(|entry| !entry.is_still_valid(serving, view) || is_idle(entry)) {
                slot.store(None);
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.slots.get().into_iter().flatten().filter(|slot| slot.load().is_some()).count()
    }

    pub(crate) fn clear(&self) {
        // Skip empty slots, which are the majority, because a load is cheaper than a store.
        for slot in self.slots.get().into_iter().flatten() {
            if slot.load().is_some() {
                slot.store(None);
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

fn choose_slots<'a>(slots: &'a [Slot], caller: &Caller, target: RawTarget<'_>) -> [&'a Slot; 2] {
    let hash = hash_key(target) ^ caller.hash();
    let at = |hash: u64| &slots[hash as usize & (slots.len() - 1)];
    [at(hash), at(hash >> 32)]
}

/// Hashes the parts of an entry's key. The hash only chooses a slot, and the key is compared in full.
pub(crate) fn hash_key(part: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(part)
}
