//! Tests the key ring in the way that control nodes and edges use it.

use std::{
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use seal::{
    DekName, DekWrap, FileRoot, Kek, KekName, KeyRing, MintedDek, NodeKeyPair, SealError, ValueContext, commitment,
    fingerprint_epoch,
};
use seams::sim::{SimDisk, SimEntropy};
use types::{
    AccountId, ClusterId, Hash, KekEpoch, KeyDomain, NodeId, SealedValue, SecretId, SecretName, StoreId,
    VALUE_BYTES_MAX, ValueId,
};

pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
const ACCOUNT: AccountId = AccountId::from_bytes([2; 16]);

pub(crate) struct Fixture {
    entropy: SimEntropy,
    domain: KeyDomain,
    name: SecretName,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        Self { entropy: SimEntropy::new(5), domain: KeyDomain::global(), name: SecretName::new("API_KEY").unwrap() }
    }

    pub(crate) fn install(&self, ring: &KeyRing, epoch: u32) {
        ring.install_kek(&self.domain, KekEpoch::new(epoch), &self.announced(epoch), kek(epoch)).unwrap();
    }

    fn announced(&self, epoch: u32) -> Hash {
        commitment(&KekName { cluster: CLUSTER, domain: &self.domain, epoch: KekEpoch::new(epoch) }, &kek(epoch))
            .unwrap()
    }

    pub(crate) fn mint(&self, ring: &KeyRing, epoch: u32) -> MintedDek {
        ring.mint_dek(&self.entropy, &self.domain, KekEpoch::new(epoch), ACCOUNT).unwrap()
    }

    pub(crate) fn context(&self, minted: &MintedDek) -> ValueContext<'_> {
        ValueContext {
            account: ACCOUNT,
            store: StoreId::from_bytes([3; 16]),
            secret: SecretId::from_bytes([4; 16]),
            name: &self.name,
            value_id: ValueId::from_bytes([5; 16]),
            dek: minted.id,
            domain: &self.domain,
        }
    }

    pub(crate) fn seal(&self, ring: &KeyRing, minted: &MintedDek, plain: &[u8]) -> SealedValue {
        ring.seal_value(&self.entropy, &self.context(minted), wrap(minted), plain).unwrap()
    }

    fn open(&self, ring: &KeyRing, minted: &MintedDek, sealed: &SealedValue) -> Result<Vec<u8>, SealError> {
        ring.open_value(&self.context(minted), wrap(minted), sealed).map(|plaintext| plaintext.expose().to_vec())
    }
}

fn kek(epoch: u32) -> Kek {
    Kek::take(&mut [epoch as u8; 32])
}

pub(crate) fn wrap(minted: &MintedDek) -> DekWrap<'_> {
    DekWrap { epoch: minted.epoch, bytes: minted.wrapped.as_bytes() }
}

#[test]
fn error_identifies_the_missing_key_epoch() {
    let fixture = Fixture::new();
    let unlocked = KeyRing::new(CLUSTER);
    let locked = KeyRing::new(CLUSTER);
    fixture.install(&unlocked, 3);
    let minted = fixture.mint(&unlocked, 3);
    let sealed = fixture.seal(&unlocked, &minted, b"text");

    let error = fixture.open(&locked, &minted, &sealed).unwrap_err();
    assert!(
        matches!(&error, SealError::KeyUnavailable { domain, epoch } if domain.as_str() == "global" && epoch.get() == 3)
    );
    assert_eq!(
        error.to_string(),
        "this node lacks key epoch 3 of key domain global. Connect it to an unlocked control node to receive the \
         key; `cinnabar status` shows which are unlocked"
    );

    assert!(locked.fingerprint(&fixture.domain, KekEpoch::new(3), &[]).is_err());
    assert!(locked.mint_dek(&fixture.entropy, &fixture.domain, KekEpoch::new(3), ACCOUNT).is_err());
}

#[test]
fn kek_with_wrong_commitment_is_rejected() {
    let fixture = Fixture::new();
    let ring = KeyRing::new(CLUSTER);
    let epoch = KekEpoch::new(1);
    let zone = KeyDomain::new("zone").unwrap();

    let wrong = [
        ring.install_kek(&fixture.domain, epoch, &fixture.announced(1), kek(2)),
        ring.install_kek(&fixture.domain, KekEpoch::new(2), &fixture.announced(1), kek(1)),
        ring.install_kek(&zone, epoch, &fixture.announced(1), kek(1)),
        KeyRing::new(ClusterId::from_bytes([9; 16])).install_kek(&fixture.domain, epoch, &fixture.announced(1), kek(1)),
    ];
    for rejected in wrong {
        assert!(matches!(rejected, Err(SealError::CommitmentMismatch { .. })));
    }
    assert!(ring.is_locked());

    fixture.install(&ring, 1);
    fixture.install(&ring, 1);
    assert_eq!(ring.epochs(), [(fixture.domain.clone(), epoch)]);
}

#[test]
fn removing_kek_invalidates_its_cached_deks() {
    let fixture = Fixture::new();
    let ring = KeyRing::new(CLUSTER);
    fixture.install(&ring, 1);
    fixture.install(&ring, 2);
    let old = fixture.mint(&ring, 1);
    let new = fixture.mint(&ring, 2);
    let under_old = fixture.seal(&ring, &old, b"old");
    let under_new = fixture.seal(&ring, &new, b"new");

    assert!(ring.remove_kek(&fixture.domain, KekEpoch::new(1)));
    assert!(!ring.remove_kek(&fixture.domain, KekEpoch::new(1)));
    assert!(matches!(fixture.open(&ring, &old, &under_old), Err(SealError::KeyUnavailable { .. })));
    assert_eq!(fixture.open(&ring, &new, &under_new).unwrap(), b"new");

    fixture.install(&ring, 1);
    assert_eq!(fixture.open(&ring, &old, &under_old).unwrap(), b"old");
}

#[test]
fn locking_key_ring_removes_all_keys() {
    let fixture = Fixture::new();
    let ring = KeyRing::new(CLUSTER);
    assert!(ring.is_locked());

    fixture.install(&ring, 1);
    let minted = fixture.mint(&ring, 1);
    let sealed = fixture.seal(&ring, &minted, b"text");
    assert!(!ring.is_locked() && ring.has_epoch(&fixture.domain, KekEpoch::new(1)));

    ring.lock();
    assert!(ring.is_locked() && !ring.has_epoch(&fixture.domain, KekEpoch::new(1)));
    assert!(matches!(fixture.open(&ring, &minted, &sealed), Err(SealError::KeyUnavailable { .. })));
}

#[test]
fn full_ring_rejects_new_epoch() {
    let fixture = Fixture::new();
    let ring = KeyRing::new(CLUSTER);
    for epoch in 1..=256 {
        fixture.install(&ring, epoch);
    }

    let rejected = ring.install_kek(&fixture.domain, KekEpoch::new(257), &fixture.announced(257), kek(257));
    assert!(matches!(rejected, Err(SealError::TooManyEpochs { max: 256 })));

    fixture.install(&ring, 256);
    ring.remove_kek(&fixture.domain, KekEpoch::new(1));
    fixture.install(&ring, 257);
}

#[test]
fn dek_can_be_rewrapped_across_epochs_and_domains() {
    let fixture = Fixture::new();
    let ring = KeyRing::new(CLUSTER);
    let zone = KeyDomain::new("zone").unwrap();
    fixture.install(&ring, 1);
    fixture.install(&ring, 2);
    let announced = commitment(&KekName { cluster: CLUSTER, domain: &zone, epoch: KekEpoch::new(1) }, &kek(9)).unwrap();
    ring.install_kek(&zone, KekEpoch::new(1), &announced, kek(9)).unwrap();

    let minted = fixture.mint(&ring, 1);
    let sealed = fixture.seal(&ring, &minted, b"text");
    let name = DekName { account: ACCOUNT, dek: minted.id };
    let domain = &fixture.domain;
    let rewrapped = ring.rewrap_dek(&fixture.entropy, name, domain, wrap(&minted), domain, KekEpoch::new(2)).unwrap();
    let in_zone = ring.rewrap_dek(&fixture.entropy, name, domain, wrap(&minted), &zone, KekEpoch::new(1)).unwrap();
    ring.remove_kek(&fixture.domain, KekEpoch::new(1));

    let context = fixture.context(&minted);
    let wrap = DekWrap { epoch: KekEpoch::new(2), bytes: rewrapped.as_bytes() };
    assert!(ring.open_value(&context, wrap, &sealed).unwrap().expose() == b"text", "a KEK rotation touches no value");

    // The zone's key domain can now unwrap the DEK, and opens values sealed for that domain. Values sealed for `global`
    // still do not open there.
    let wrap = DekWrap { epoch: KekEpoch::new(1), bytes: in_zone.as_bytes() };
    let for_zone = ValueContext { domain: &zone, ..context };
    assert!(ring.open_value(&for_zone, wrap, &sealed).is_err());
    let sealed = ring.seal_value(&fixture.entropy, &for_zone, wrap, b"zoned").unwrap();
    assert!(ring.open_value(&for_zone, wrap, &sealed).unwrap().expose() == b"zoned");
}

#[test]
fn forged_data_key_is_rejected_while_the_genuine_key_is_cached() {
    let fixture = Fixture::new();
    let ring = KeyRing::new(CLUSTER);
    fixture.install(&ring, 1);
    let minted = fixture.mint(&ring, 1);
    let sealed = fixture.seal(&ring, &minted, b"text");
    assert!(fixture.open(&ring, &minted, &sealed).is_ok());

    let mut forged = minted.wrapped.as_bytes().to_vec();
    forged[20] ^= 1;
    let rejected =
        ring.open_value(&fixture.context(&minted), DekWrap { epoch: minted.epoch, bytes: &forged }, &sealed).err();
    assert!(matches!(rejected, Some(SealError::NotAuthentic { .. })));
    assert!(fixture.open(&ring, &minted, &sealed).is_ok());
}

#[test]
fn seal_enforces_value_size_limit() {
    let fixture = Fixture::new();
    let ring = KeyRing::new(CLUSTER);
    fixture.install(&ring, 1);
    let minted = fixture.mint(&ring, 1);

    for len in [0, 1, 15, 16, 17, VALUE_BYTES_MAX] {
        let plain = vec![0xa5; len];
        assert_eq!(fixture.open(&ring, &minted, &fixture.seal(&ring, &minted, &plain)).unwrap(), plain);
    }

    let rejected =
        ring.seal_value(&fixture.entropy, &fixture.context(&minted), wrap(&minted), &vec![0; VALUE_BYTES_MAX + 1]);
    assert_eq!(rejected.unwrap_err().to_string(), "the value has 65537 bytes, but at most 65536 are allowed");
}

#[test]
fn each_seal_uses_a_fresh_nonce() {
    let fixture = Fixture::new();
    let ring = KeyRing::new(CLUSTER);
    fixture.install(&ring, 1);
    let minted = fixture.mint(&ring, 1);

    let one = fixture.seal(&ring, &minted, b"text");
    let two = fixture.seal(&ring, &minted, b"text");
    assert_ne!(one.nonce(), two.nonce());
    assert_ne!(one.ciphertext_and_tag(), two.ciphertext_and_tag());
}

#[test]
fn fingerprint_depends_on_content_and_encodes_epoch() {
    let fixture = Fixture::new();
    let ring = KeyRing::new(CLUSTER);
    fixture.install(&ring, 1);
    fixture.install(&ring, 258);
    let fingerprint =
        |epoch: u32, content: &[&[u8]]| ring.fingerprint(&fixture.domain, KekEpoch::new(epoch), content).unwrap();

    assert_eq!(fingerprint(1, &[b"ab", b"c"]), fingerprint(1, &[b"ab", b"c"]));
    assert_ne!(fingerprint(1, &[b"ab", b"c"]), fingerprint(1, &[b"a", b"bc"]));
    assert_ne!(fingerprint(1, &[b"ab", b"c"]), fingerprint(1, &[b"ab", b"c", b""]));
    assert_ne!(fingerprint(1, &[b"ab"])[4..], fingerprint(258, &[b"ab"])[4..], "another epoch, another key");
    assert_eq!(fingerprint_epoch(&fingerprint(258, &[b"ab"])), KekEpoch::new(258));
}

#[test]
fn kek_survives_wrapping_and_unwrapping() {
    let fixture = Fixture::new();
    let control = KeyRing::new(CLUSTER);
    let edge = KeyRing::new(CLUSTER);
    fixture.install(&control, 1);
    let minted = fixture.mint(&control, 1);
    let sealed = fixture.seal(&control, &minted, b"text");

    let pair = NodeKeyPair::generate(&fixture.entropy).unwrap();
    let epoch = KekEpoch::new(1);
    let envelope =
        control.seal_envelope(&fixture.entropy, &fixture.domain, epoch, NodeId::new(4), pair.public()).unwrap();
    let name = KekName { cluster: CLUSTER, domain: &fixture.domain, epoch };
    edge.open_envelope(NodeId::new(4), &pair, &fixture.domain, epoch, &fixture.announced(1), &envelope).unwrap();
    assert_eq!(fixture.open(&edge, &minted, &sealed).unwrap(), b"text");

    let root = FileRoot::create(&SimDisk::new(), &fixture.entropy, Path::new("root")).unwrap();
    let wrapped = control.wrap_kek(&fixture.entropy, &root, &fixture.domain, epoch).unwrap();
    let restarted = KeyRing::new(CLUSTER);
    restarted.unlock_kek(&root, &fixture.domain, epoch, &fixture.announced(1), wrapped.as_bytes()).unwrap();
    assert_eq!(fixture.open(&restarted, &minted, &sealed).unwrap(), b"text");

    // HPKE's base mode does not authenticate the sender, so the commitment must catch a forged KEK.
    let forged = seal::seal_envelope(&fixture.entropy, &name, NodeId::new(4), pair.public(), &kek(66)).unwrap();
    let rejected = KeyRing::new(CLUSTER).open_envelope(
        NodeId::new(4),
        &pair,
        &fixture.domain,
        epoch,
        &fixture.announced(1),
        &forged,
    );
    assert!(matches!(rejected, Err(SealError::CommitmentMismatch { .. })));
}

/// Each decryption either succeeds or reports that the key is unavailable.
#[test]
fn removing_a_kek_during_decryption_is_safe() {
    let fixture = Fixture::new();
    let ring = KeyRing::with_cache(CLUSTER, 2);
    fixture.install(&ring, 1);
    fixture.install(&ring, 2);
    let values: Vec<_> = (0..6u8)
        .map(|number| {
            let minted = fixture.mint(&ring, 1 + u32::from(number % 2));
            let sealed = fixture.seal(&ring, &minted, &[number]);
            (number, minted, sealed)
        })
        .collect();

    let done = AtomicBool::new(false);
    thread::scope(|threads| {
        let readers: Vec<_> = (0..3)
            .map(|_| {
                threads.spawn(|| {
                    for turn in 0..400 {
                        let (number, minted, sealed) = &values[turn % values.len()];
                        match fixture.open(&ring, minted, sealed) {
                            Ok(plain) => assert_eq!(plain, [*number]),
                            Err(SealError::KeyUnavailable { epoch, .. }) => assert_eq!(epoch.get(), 1),
                            Err(error) => panic!("{error}"),
                        }
                    }
                })
            })
            .collect();

        threads.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                ring.remove_kek(&fixture.domain, KekEpoch::new(1));
                fixture.install(&ring, 1);
            }
        });

        let results: Vec<_> = readers.into_iter().map(|reader| reader.join()).collect();
        done.store(true, Ordering::Relaxed);
        for result in results {
            result.unwrap();
        }
    });

    ring.remove_kek(&fixture.domain, KekEpoch::new(1));
    for (_, minted, sealed) in values.iter().filter(|(number, ..)| number % 2 == 0) {
        assert!(fixture.open(&ring, minted, sealed).is_err(), "nothing of a removed epoch stays cached");
    }
}
