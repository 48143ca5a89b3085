//! The encryption keys of a run: real keys, derived from the seed. Clients encrypt and edges decrypt with one shared
//! key ring.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use seal::{DekName, DekWrap, Kek, KekName, KeyRing, MintedDek, RecoveryKey, ValueContext, commitment};
use seams::sim::SimEntropy;
use state::{
    EnvelopeHolder, NewDek, Rewrap, SealedInput,
    record::{DekRecord, EnvelopeRecord, WrappedDek},
};
use types::{AccountId, KekEpoch, KeyDomain, SecretId, SecretName, StoreId, ValueId};

use super::{oracle::Oracle, runtime::lock, shape::CLUSTER};

/// The only account.
pub(super) const ACCOUNT: AccountId = AccountId::from_bytes([0xa1; 16]);
/// The operator's own store.
pub(super) const STORE: StoreId = StoreId::from_bytes([0x0f; 16]);

pub(super) fn domain() -> KeyDomain {
    KeyDomain::global()
}

/// The cluster's first recovery key.
pub(super) fn make_recovery_key() -> RecoveryKey {
    RecoveryKey::generate(&SimEntropy::new(0x4e)).expect("a key")
}

/// A placeholder for an envelope, which only says whom it is for.
pub(super) fn address_to(signing_key: [u8; 32]) -> EnvelopeRecord {
    EnvelopeRecord { bytes: signing_key[..8].to_vec() }
}

/// A take-over needs an envelope for the recovery key of each KEK.
pub(super) fn wrap_for_recovery() -> Vec<(EnvelopeHolder, EnvelopeRecord)> {
    vec![(EnvelopeHolder::Recovery, address_to(make_recovery_key().public().signing))]
}

/// The key ring, and the account's data keys.
pub(super) struct Keys {
    pub(super) ring: Arc<KeyRing>,
    /// The key commitment of the first KEK.
    pub(super) commitment: [u8; 32],
    entropy: SimEntropy,
    oracle: Oracle,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// The number of the newest epoch.
    epoch: u32,
    /// The data keys. Values are sealed under the last one.
    deks: Vec<MintedDek>,
    /// The plaintext of each value, so that the value can be sealed again.
    values: BTreeMap<ValueId, Value>,
}

/// A value to be sealed.
#[derive(Clone)]
pub(super) struct Value {
    pub(super) store: StoreId,
    pub(super) secret: SecretId,
    pub(super) name: SecretName,
    pub(super) plaintext: Vec<u8>,
}

impl Keys {
    pub(super) fn new(seed: u64, oracle: Oracle) -> Self {
        let entropy = SimEntropy::new(seed);
        let ring = Arc::new(KeyRing::new(CLUSTER));
        let keys = Self { ring, commitment: [0; 32], entropy, oracle, inner: Mutex::default() };
        Self { commitment: keys.create_next_epoch().1, ..keys }
    }

    pub(super) fn epoch(&self) -> KekEpoch {
        KekEpoch::new(lock(&self.inner).epoch)
    }

    /// Creates the KEK that wraps data keys from now on, and returns its epoch and commitment. Older KEKs stay in the
    /// ring, because lagging edges need them.
    pub(super) fn create_next_epoch(&self) -> (KekEpoch, [u8; 32]) {
        lock(&self.inner).epoch += 1;
        let epoch = self.epoch();

        let kek = Kek::generate(&self.entropy);
        let announced = commitment(&KekName { cluster: CLUSTER, domain: &domain(), epoch }, &kek).expect("a name");
        self.ring.install_kek(&domain(), epoch, &announced, kek).expect("the key of its commitment");
        (epoch, *announced.as_bytes())
    }

    /// Wraps a data key under the newest epoch.
    pub(super) fn rewrap(&self, dek: &DekRecord, from: KekEpoch) -> Rewrap {
        let domain = domain();
        let epoch = self.epoch();

        let old = DekWrap { epoch: from, bytes: &dek.wrap(&domain).expect("a wrap").bytes };
        let wrapped = self.ring.rewrap_dek(
            &self.entropy,
            DekName { account: ACCOUNT, dek: dek.id },
            &domain,
            old,
            &domain,
            epoch,
        );

        let bytes = wrapped.expect("a data key that opens").as_bytes().to_vec();
        Rewrap { account: ACCOUNT, dek: dek.id, from, wrap: WrappedDek { domain, epoch, bytes } }
    }

    /// Creates a data key to replace the active one. Call [`Keys::adopt`] once the cluster has accepted it.
    pub(super) fn mint(&self) -> (MintedDek, NewDek) {
        let minted =
            self.ring.mint_dek(&self.entropy, &domain(), self.epoch(), ACCOUNT).expect("an epoch that is there");
        let wraps =
            vec![WrappedDek { domain: domain(), epoch: minted.epoch, bytes: minted.wrapped.as_bytes().to_vec() }];

        let replaces = lock(&self.inner).deks.last().map(|dek| dek.id);
        let new = NewDek { id: minted.id, wraps, replaces };
        (minted, new)
    }

    /// Makes `dek` the active data key.
    pub(super) fn adopt(&self, dek: MintedDek) {
        lock(&self.inner).deks.push(dek);
    }

    pub(super) fn seal(&self, value_id: ValueId, value: Value) -> SealedInput {
        let newest = lock(&self.inner).deks.len();
        self.seal_under(newest.saturating_sub(1), value_id, value)
    }

    /// Seals under the data key that preceded the active one, if there is one.
    pub(super) fn seal_under_previous_key(&self, value_id: ValueId, value: Value) -> Option<SealedInput> {
        let before = lock(&self.inner).deks.len().checked_sub(2)?;
        Some(self.seal_under(before, value_id, value))
    }

    /// Seals a known value again, under the active data key.
    pub(super) fn seal_again(&self, value_id: ValueId) -> Option<SealedInput> {
        let value = lock(&self.inner).values.get(&value_id).cloned()?;
        Some(self.seal(value_id, value))
    }

    fn seal_under(&self, dek: usize, value_id: ValueId, value: Value) -> SealedInput {
        let domain = domain();
        let dek = lock(&self.inner).deks.get(dek).cloned().expect("a data key before the first value");

        let Value { store, secret, name, plaintext } = &value;
        let context = ValueContext {
            account: ACCOUNT,
            store: *store,
            secret: *secret,
            name,
            value_id,
            dek: dek.id,
            domain: &domain,
        };
        let wrap = DekWrap { epoch: dek.epoch, bytes: dek.wrapped.as_bytes() };
        let sealed = self.ring.seal_value(&self.entropy, &context, wrap, plaintext).expect("a value within its limit");

        self.oracle.on_value_sealed(value_id, sealed.clone(), plaintext);
        lock(&self.inner).values.insert(value_id, value);
        SealedInput { value_id, dek: dek.id, domain, sealed }
    }
}
