//! The unlocked keys of a process.
//!
//! The caller installs KEK epochs, and removes them when the cluster destroys them. A DEK is unwrapped on first use and
//! kept in a bounded cache, because unwrapping is too slow for every lookup. The cache holds the extracted HKDF key,
//! from which each value's key is derived.
//!
//! **Invariants**
//! 1. The ring contains an epoch only if its KEK matched the commitment.
//! 2. A cached DEK is used only if domain, epoch, account and wrapped bytes are the same. So the result of a call never
//!    depends on the cache.
//! 3. No cached DEK outlives its epoch. Both are removed under one lock, and a DEK is cached only if the epoch that
//!    unwrapped it is still in the ring.
//!
//! **Concurrency**: any number of threads may use the ring. It has one read-write lock, which is held to copy a
//! reference or to change the maps, but never during encryption. A removed key is wiped when the last operation that
//! uses it has finished.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use seams::Entropy;
use sha2::{Sha256, digest::FixedOutput};
use types::{AccountId, ClusterId, DekId, Hash, KekEpoch, KeyDomain, SealedValue};

use crate::{
    Dek, DekName, DekWrap, Kek, KekName, NodeKeyPair, NodePublicKey, Plaintext, Recipient, RootProvider, SealError,
    ValueContext, WrappedDek, WrappedKek,
    cache::{CachedDek, DekCache},
    cipher, deks, envelope,
    keks::Epoch,
    value::{self, ValueKey},
};

/// The default size of the DEK cache. A DEK takes about 700 bytes. This is enough for every account of a large cluster.
const CACHED_DEKS: usize = 4096;

/// A new DEK, wrapped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MintedDek {
    pub id: DekId,
    /// The KEK epoch that wraps the DEK.
    pub epoch: KekEpoch,
    pub wrapped: WrappedDek,
}

/// The unlocked keys of a process. If the process is locked, the ring is empty.
pub struct KeyRing {
    cluster: ClusterId,
    keys: RwLock<Keys>,
    removals: AtomicU64,
}

struct Keys {
    epochs: BTreeMap<(KeyDomain, KekEpoch), Arc<Epoch>>,
    deks: DekCache,
}

impl KeyRing {
    /// The maximum number of epochs, across all domains.
    pub const EPOCHS_MAX: usize = 256;

    pub fn new(cluster: ClusterId) -> Self {
        Self::with_cache(cluster, CACHED_DEKS)
    }

    /// An empty ring with a cache for at most `cached_max` DEKs, but at least one.
    pub fn with_cache(cluster: ClusterId, cached_max: usize) -> Self {
        let keys = Keys { epochs: BTreeMap::new(), deks: DekCache::new(cached_max) };
        Self { cluster, keys: RwLock::new(keys), removals: AtomicU64::new(0) }
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Adds an epoch if its KEK matches the commitment, which is a hash of the KEK in the signed state. Adding it again
    /// changes nothing.
    ///
    /// # Errors
    /// [`SealError::CommitmentMismatch`], or [`SealError::TooManyEpochs`] if the ring is full.
    pub fn install_kek(
        &self,
        domain: &KeyDomain,
        epoch: KekEpoch,
        commitment: &Hash,
        kek: Kek,
    ) -> Result<(), SealError> {
        let installed = Arc::new(Epoch::from_committed_kek(&self.name(domain, epoch), commitment, kek)?);

        let mut keys = self.write();
        let epoch_key = (domain.clone(), epoch);
        if keys.epochs.contains_key(&epoch_key) {
            return Ok(());
        }
        if keys.epochs.len() >= Self::EPOCHS_MAX {
            return Err(SealError::TooManyEpochs { max: Self::EPOCHS_MAX });
        }

        keys.epochs.insert(epoch_key, installed);
        Ok(())
    }

    /// Unwraps a KEK with the root key, verifies it against its commitment, and adds it to the ring. This is how a
    /// control node unlocks. Blocks until `root` has finished unwrapping.
    pub fn unlock_kek(
        &self,
        root: &dyn RootProvider,
        domain: &KeyDomain,
        epoch: KekEpoch,
        commitment: &Hash,
        wrapped: &[u8],
    ) -> Result<(), SealError> {
        let name = self.name(domain, epoch);
        let kek = root.unwrap_kek(&name, &WrappedKek::decode(&name, wrapped)?)?;
        self.install_kek(domain, epoch, commitment, kek)
    }

    /// Decrypts the KEK in an envelope, verifies it against its commitment, and adds it to the ring. This is how a node
    /// receives its keys.
    pub fn open_envelope(
        &self,
        recipient: impl Into<Recipient>,
        key: &NodeKeyPair,
        domain: &KeyDomain,
        epoch: KekEpoch,
        commitment: &Hash,
        envelope: &[u8],
    ) -> Result<(), SealError> {
        let kek = envelope::open_envelope(&self.name(domain, epoch), recipient, key, envelope)?;
        self.install_kek(domain, epoch, commitment, kek)
    }

    /// Removes an epoch, and every DEK that was unwrapped with it. Returns true if the epoch was in the ring.
    pub fn remove_kek(&self, domain: &KeyDomain, epoch: KekEpoch) -> bool {
        let mut keys = self.write();
        let was_installed = keys.epochs.remove(&(domain.clone(), epoch)).is_some();
        keys.deks.drop_epoch(domain, epoch);
        self.removals.fetch_add(1, Ordering::Release);
        was_installed
    }

    pub fn has_epoch(&self, domain: &KeyDomain, epoch: KekEpoch) -> bool {
        self.epoch(domain, epoch).is_ok()
    }

    /// The epochs in the ring, in order.
    pub fn epochs(&self) -> Vec<(KeyDomain, KekEpoch)> {
        self.read().epochs.keys().cloned().collect()
    }

    /// True if the ring holds no epoch.
    pub fn is_locked(&self) -> bool {
        self.read().epochs.is_empty()
    }

    /// Removes every key.
    pub fn lock(&self) {
        let mut keys = self.write();
        keys.epochs.clear();
        keys.deks.clear();
        self.removals.fetch_add(1, Ordering::Release);
    }

    /// Creates a DEK for an account, and wraps it under an epoch.
    pub fn mint_dek(
        &self,
        entropy: &dyn Entropy,
        domain: &KeyDomain,
        epoch: KekEpoch,
        account: AccountId,
    ) -> Result<MintedDek, SealError> {
        let kek = self.epoch(domain, epoch)?;
        let id = DekId::from_bytes(entropy.id());
        let dek = Dek::generate(entropy);
        let wrapped =
            deks::wrap(entropy, &kek.wrapping, &self.name(domain, epoch), DekName { account, dek: id }, &dek)?;
        Ok(MintedDek { id, epoch, wrapped })
    }

    /// Wraps an existing DEK under another epoch, in the same domain or in another one that needs the DEK too.
    ///
    /// # Errors
    /// [`SealError::KeyUnavailable`] if one of the epochs is missing, and the errors of unwrapping.
    pub fn rewrap_dek(
        &self,
        entropy: &dyn Entropy,
        name: DekName,
        from_domain: &KeyDomain,
        from_wrap: DekWrap<'_>,
        to_domain: &KeyDomain,
        to_epoch: KekEpoch,
    ) -> Result<WrappedDek, SealError> {
        let old = self.epoch(from_domain, from_wrap.epoch)?;
        let new = self.epoch(to_domain, to_epoch)?;

        let wrapped = WrappedDek::decode(name.dek, from_wrap.bytes)?;
        let dek = deks::unwrap(&old.wrapping, &self.name(from_domain, from_wrap.epoch), name, &wrapped)?;
        deks::wrap(entropy, &new.wrapping, &self.name(to_domain, to_epoch), name, &dek)
    }

    /// Seals a value. `dek` is the wrapped DEK that `context` names.
    ///
    /// # Errors
    /// [`SealError::TooLong`] above 65,536 bytes, and [`SealError::KeyUnavailable`] if the epoch is missing.
    /// [`SealError::NotAuthentic`], [`SealError::NewerFormat`] and [`SealError::Corrupt`] concern the wrapped DEK.
    pub fn seal_value(
        &self,
        entropy: &dyn Entropy,
        context: &ValueContext<'_>,
        dek: DekWrap<'_>,
        plaintext: &[u8],
    ) -> Result<SealedValue, SealError> {
        value::seal_with(entropy, &self.dek(context, dek)?.values, context, plaintext)
    }

    /// # Errors
    /// [`SealError::KeyUnavailable`] if the epoch is missing, and [`SealError::NotAuthentic`] if the value or the
    /// wrapped DEK was changed or moved. [`SealError::NewerFormat`] and [`SealError::Corrupt`] concern the wrapped DEK.
    pub fn open_value(
        &self,
        context: &ValueContext<'_>,
        dek: DekWrap<'_>,
        sealed: &SealedValue,
    ) -> Result<Plaintext, SealError> {
        value::open_with(&self.dek(context, dek)?.values, context, sealed)
    }

    /// Derives a value's key so that it can be opened repeatedly. Discard the result when [`KeyRing::removals`]
    /// changes.
    ///
    /// # Errors
    /// As for [`KeyRing::open_value`], except that the value itself is not authenticated yet.
    pub fn derive_value_key(&self, context: &ValueContext<'_>, dek: DekWrap<'_>) -> Result<ValueKey, SealError> {
        ValueKey::derive(&self.dek(context, dek)?.values, context)
    }

    /// A counter that increases whenever epochs are removed.
    pub fn removals(&self) -> u64 {
        self.removals.load(Ordering::Acquire)
    }

    /// A keyed digest of a request's content. It lets `state` distinguish a retry from a different request with the
    /// same id, without learning the content. The digest is deterministic, so only control nodes may compute it.
    ///
    /// Bytes 0 to 3 are the epoch, big-endian. A retry after a rotation is compared under the epoch of the first
    /// request, which [`fingerprint_epoch`] returns. The rest are the first 28 bytes of HMAC-SHA256 over the parts,
    /// each preceded by its length as eight bytes, big-endian.
    pub fn fingerprint(&self, domain: &KeyDomain, epoch: KekEpoch, content: &[&[u8]]) -> Result<[u8; 32], SealError> {
        let keys = self.epoch(domain, epoch)?;
        Ok(cipher::hash_secret(|| compute_fingerprint(keys.fingerprints.clone(), epoch, content)))
    }

    /// Wraps one of the ring's KEKs with a root key.
    pub fn wrap_kek(
        &self,
        entropy: &dyn Entropy,
        root: &dyn RootProvider,
        domain: &KeyDomain,
        epoch: KekEpoch,
    ) -> Result<WrappedKek, SealError> {
        root.wrap_kek(entropy, &self.name(domain, epoch), &self.epoch(domain, epoch)?.kek)
    }

    /// Encrypts one of the ring's KEKs with the public key of a node, or with the public recovery key.
    pub fn seal_envelope(
        &self,
        entropy: &dyn Entropy,
        domain: &KeyDomain,
        epoch: KekEpoch,
        recipient: impl Into<Recipient>,
        to: &NodePublicKey,
    ) -> Result<Vec<u8>, SealError> {
        envelope::seal_envelope(entropy, &self.name(domain, epoch), recipient, to, &self.epoch(domain, epoch)?.kek)
    }

    fn name<'a>(&self, domain: &'a KeyDomain, epoch: KekEpoch) -> KekName<'a> {
        KekName { cluster: self.cluster, domain, epoch }
    }

    fn epoch(&self, domain: &KeyDomain, epoch: KekEpoch) -> Result<Arc<Epoch>, SealError> {
        let found = self.read().epochs.get(&(domain.clone(), epoch)).cloned();
        found.ok_or_else(|| SealError::KeyUnavailable { domain: domain.clone(), epoch })
    }

    /// Returns the DEK that `context` names, from the cache, or by unwrapping it.
    fn dek(&self, context: &ValueContext<'_>, wrap: DekWrap<'_>) -> Result<Arc<CachedDek>, SealError> {
        if let Some(cached) = self.read().deks.find(context, wrap) {
            return Ok(cached);
        }

        let kek = self.epoch(context.domain, wrap.epoch)?;
        let name = DekName { account: context.account, dek: context.dek };
        let wrapped = WrappedDek::decode(context.dek, wrap.bytes)?;
        let dek = deks::unwrap(&kek.wrapping, &self.name(context.domain, wrap.epoch), name, &wrapped)?;
        let cached = Arc::new(CachedDek::new(context, wrapped, &dek));

        let mut keys = self.write();
        // Cache the DEK only if its KEK is still installed. During unwrapping, the epoch may have been removed, or
        // removed and installed again.
        if keys.epochs.get(&(context.domain.clone(), wrap.epoch)).is_some_and(|current| Arc::ptr_eq(current, &kek)) {
            keys.deks.insert((context.dek, wrap.epoch), cached.clone());
        }
        Ok(cached)
    }

    fn read(&self) -> RwLockReadGuard<'_, Keys> {
        self.keys.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Keys> {
        self.keys.write()
    }
}

/// The placeholder key epoch in a request fingerprint that was computed without a key. Real epochs start at 1.
pub const UNKEYED: KekEpoch = KekEpoch::new(0);

/// Like [`KeyRing::fingerprint`], but for requests that contain no secrets. It needs no key, so a locked node can
/// recognise a retry too. Never pass a secret value: anyone who can read the log could recover a short value by hashing
/// guesses.
///
/// Bytes 0 to 3 are zero, like [`UNKEYED`]. The rest are the first 28 bytes of SHA-256 over a label and the parts, each
/// preceded by its length as eight bytes, big-endian.
pub fn unkeyed_fingerprint(content: &[&[u8]]) -> [u8; 32] {
    let label: &[u8] = b"cinnabar request fingerprint v1";
    compute_fingerprint(Sha256::default(), UNKEYED, &[&[label], content].concat())
}

fn compute_fingerprint(mut digest: impl FixedOutput, epoch: KekEpoch, parts: &[&[u8]]) -> [u8; 32] {
    for part in parts {
        digest.update(&(part.len() as u64).to_be_bytes());
        digest.update(part);
    }

    let mut fingerprint = [0; 32];
    fingerprint[..4].copy_from_slice(&epoch.get().to_be_bytes());
    fingerprint[4..].copy_from_slice(&digest.finalize_fixed()[..28]);
    fingerprint
}

/// Returns the epoch of the KEK with which a request fingerprint was computed, or [`UNKEYED`] if no key was used.
pub fn fingerprint_epoch(fingerprint: &[u8; 32]) -> KekEpoch {
    let [a, b, c, d, ..] = *fingerprint;
    KekEpoch::new(u32::from_be_bytes([a, b, c, d]))
}
