//! A bounded cache of unwrapped DEKs. Eviction uses the clock algorithm (second chance), so a hit only sets a flag and
//! needs only a read lock.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use types::{AccountId, DekId, KekEpoch, KeyDomain};

use crate::{Dek, DekWrap, ValueContext, WrappedDek, cipher::Prk, value};

/// An unwrapped DEK, held as the extracted HKDF key from which each value's key is derived. Wiped on drop.
pub(crate) struct CachedDek {
    domain: KeyDomain,
    account: AccountId,
    wrapped: WrappedDek,
    pub(crate) values: Prk,
    /// Set on a cache hit. Eviction clears the flag, and removes an entry only if its flag is already clear.
    used: AtomicBool,
}

impl CachedDek {
    pub(crate) fn new(context: &ValueContext<'_>, wrapped: WrappedDek, dek: &Dek) -> Self {
        let domain = context.domain.clone();
        let account = context.account;
        Self { domain, account, wrapped, values: value::extract_prk(dek), used: AtomicBool::new(true) }
    }

    /// Returns true if unwrapping `wrap` in `context` would yield this DEK. On a mismatch, the caller unwraps it and
    /// gets the specific error.
    fn matches(&self, context: &ValueContext<'_>, wrap: DekWrap<'_>) -> bool {
        self.account == context.account && self.domain == *context.domain && self.wrapped.as_bytes() == wrap.bytes
    }
}

type CacheKey = (DekId, KekEpoch);

/// DEKs by id and epoch, at most `max`.
pub(crate) struct DekCache {
    max: usize,
    deks: BTreeMap<CacheKey, Arc<CachedDek>>,
    /// The keys of `deks`, each once, in the order in which eviction visits them.
    clock: VecDeque<CacheKey>,
}

impl DekCache {
    pub(crate) fn new(max: usize) -> Self {
        Self { max: max.max(1), deks: BTreeMap::new(), clock: VecDeque::new() }
    }

    pub(crate) fn find(&self, context: &ValueContext<'_>, wrap: DekWrap<'_>) -> Option<Arc<CachedDek>> {
        let cached = self.deks.get(&(context.dek, wrap.epoch)).filter(|cached| cached.matches(context, wrap))?;
        // Write the flag only if it changes. A store on every lookup would move the cache line between cores.
        if !cached.used.load(Ordering::Relaxed) {
            cached.used.store(true, Ordering::Relaxed);
        }
        Some(cached.clone())
    }

    /// Adds a DEK, replacing any entry with the same id and epoch. A full cache evicts the first entry that has not
    /// been used since eviction last visited it.
    pub(crate) fn insert(&mut self, cache_key: CacheKey, cached: Arc<CachedDek>) {
        if self.deks.insert(cache_key, cached).is_some() {
            return;
        }

        self.clock.push_back(cache_key);
        while self.deks.len() > self.max {
            // Each iteration evicts an entry or clears a flag, so the loop takes at most two sweeps.
            let Some(oldest) = self.clock.pop_front() else { return };
            if self
                .deks
                .get(&oldest)
                .is_some_and(|cached| oldest != cache_key && !cached.used.swap(false, Ordering::Relaxed))
            {
                self.deks.remove(&oldest);
            } else {
                self.clock.push_back(oldest);
            }
        }
    }

    /// Removes every DEK that was unwrapped with the KEK of this domain and epoch.
    pub(crate) fn drop_epoch(&mut self, domain: &KeyDomain, epoch: KekEpoch) {
        self.deks.retain(|cache_key, cached| cache_key.1 != epoch || cached.domain != *domain);
        self.clock.retain(|cache_key| self.deks.contains_key(cache_key));
    }

    pub(crate) fn clear(&mut self) {
        self.deks.clear();
        self.clock.clear();
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        assert_eq!(self.deks.len(), self.clock.len(), "each key appears once in the clock");
        self.deks.len()
    }
}

#[cfg(test)]
mod tests {
    use types::{SecretId, SecretName, StoreId, ValueId};

    use super::*;
    use crate::WRAPPED_DEK_BYTES;

    struct Fixture {
        domain: KeyDomain,
        name: SecretName,
        wrapped: WrappedDek,
    }

    impl Fixture {
        fn new() -> Self {
            let wrapped = WrappedDek::decode(dek(0), &[1; WRAPPED_DEK_BYTES]).unwrap();
            Self { domain: KeyDomain::global(), name: SecretName::new("K").unwrap(), wrapped }
        }

        fn context(&self, number: u8) -> ValueContext<'_> {
            ValueContext {
                account: AccountId::from_bytes([1; 16]),
                store: StoreId::from_bytes([2; 16]),
                secret: SecretId::from_bytes([3; 16]),
                name: &self.name,
                value_id: ValueId::from_bytes([4; 16]),
                dek: dek(number),
                domain: &self.domain,
            }
        }

        fn insert(&self, cache: &mut DekCache, number: u8, epoch: u32) {
            let cached = CachedDek::new(&self.context(number), self.wrapped.clone(), &Dek::zeroed());
            cache.insert((dek(number), KekEpoch::new(epoch)), Arc::new(cached));
        }

        fn finds(&self, cache: &DekCache, number: u8, epoch: u32) -> bool {
            cache
                .find(&self.context(number), DekWrap { epoch: KekEpoch::new(epoch), bytes: self.wrapped.as_bytes() })
                .is_some()
        }
    }

    fn dek(number: u8) -> DekId {
        DekId::from_bytes([number; 16])
    }

    #[test]
    fn full_cache_evicts_unused_entry() {
        let fixture = Fixture::new();
        let mut cache = DekCache::new(3);
        for number in 0..3 {
            fixture.insert(&mut cache, number, 1);
        }

        fixture.insert(&mut cache, 3, 1);
        assert!(!fixture.finds(&cache, 0, 1), "all were used alike, so the oldest goes");
        assert!(fixture.finds(&cache, 1, 1));

        fixture.insert(&mut cache, 4, 1);
        assert!(fixture.finds(&cache, 1, 1), "it was used since the hand passed");
        assert!(!fixture.finds(&cache, 2, 1), "it was not");
        assert_eq!(cache.len(), 3);
    }

    #[test]
    fn cache_never_grows_beyond_its_bound() {
        for max in [0, 1, 2, 7] {
            let fixture = Fixture::new();
            let mut cache = DekCache::new(max);
            for number in 0..100 {
                fixture.insert(&mut cache, number % 13, u32::from(number % 3));
                assert!(fixture.finds(&cache, number % 13, u32::from(number % 3)), "what was kept last is there");
                assert!(cache.len() <= max.max(1));
            }
        }
    }

    #[test]
    fn cached_data_key_requires_a_matching_context() {
        let fixture = Fixture::new();
        let mut cache = DekCache::new(3);
        fixture.insert(&mut cache, 1, 1);
        let other_domain = KeyDomain::new("zone").unwrap();
        let context = fixture.context(1);
        let wrap = DekWrap { epoch: KekEpoch::new(1), bytes: fixture.wrapped.as_bytes() };
        let other_bytes = [2; WRAPPED_DEK_BYTES];

        assert!(cache.find(&context, wrap).is_some());
        assert!(cache.find(&ValueContext { account: AccountId::from_bytes([9; 16]), ..context }, wrap).is_none());
        assert!(cache.find(&ValueContext { domain: &other_domain, ..context }, wrap).is_none());
        assert!(cache.find(&context, DekWrap { bytes: &other_bytes, ..wrap }).is_none());
        assert!(cache.find(&context, DekWrap { epoch: KekEpoch::new(2), ..wrap }).is_none());
    }

    #[test]
    fn dropping_a_kek_evicts_only_its_data_keys() {
        let fixture = Fixture::new();
        let mut cache = DekCache::new(9);
        for (number, epoch) in [(1, 1), (1, 2), (2, 1), (3, 2)] {
            fixture.insert(&mut cache, number, epoch);
        }

        cache.drop_epoch(&KeyDomain::new("zone").unwrap(), KekEpoch::new(1));
        assert_eq!(cache.len(), 4);

        cache.drop_epoch(&KeyDomain::global(), KekEpoch::new(1));
        assert_eq!(cache.len(), 2);
        assert!(fixture.finds(&cache, 1, 2) && fixture.finds(&cache, 3, 2));
    }
}
