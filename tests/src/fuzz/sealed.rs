//! Fuzzes decoding and decryption in `seal`: wrapped keys, envelopes, values, public keys, key files, tokens and
//! recovery keys.

use std::{path::Path, sync::OnceLock};

use seal::{
    BackupKey, BackupOpener, ConsumerToken, Dek, FileRoot, JoinToken, Kek, KekName, NodeKeyPair, NodePublicKey,
    OperatorToken, RecoveryKey, RootKey, RootProvider, ValueContext, WrappedDek, WrappedKek,
};
use seams::{
    Disk, OpenMode,
    sim::{SimDisk, SimEntropy},
};
use sha2::{Digest, Sha256};
use types::{
    AccountId, ClusterId, DekId, Hash, KekEpoch, KeyDomain, NodeId, RootKeyId, SealedValue, SecretId, SecretName,
    StoreId, ValueId,
};

use super::{Outcome, Target, round_trip};

pub(super) const TARGETS: &[Target] = &[
    Target::new(
        "key_wrap",
        || vec![tagged(0, material().kek_wrap.clone()), tagged(1, material().dek_wrap.clone())],
        fuzz_key_wrap,
    ),
    Target::new(
        "envelope",
        || {
            vec![
                tagged(0, material().envelope.clone()),
                tagged(1, material().authority.clone()),
                tagged(2, material().backup_key.clone()),
            ]
        },
        envelope,
    ),
    Target::new("opened_value", || vec![material().value.clone()], fuzz_value),
    Target::new("node_public_key", || vec![material().node.public().encode()], fuzz_public_key),
    Target::new(
        "key_file",
        || {
            let signing = feed::SigningKey::generate(&SimEntropy::new(5));
            vec![
                tagged(0, material().node.to_file_bytes().to_vec()),
                tagged(1, material().root_file.clone()),
                tagged(2, signing.to_file_bytes().to_vec()),
            ]
        },
        fuzz_key_file,
    )
    .with_repair(repair_key_file),
    Target::new("token_text", token_seeds, token)
        .with_words(&["cbo_", "cbc_", "cbj_", "cbr_", "aaaa", "7777", "=", " ", "\u{130}", "cbt_"])
        .with_repair(repair_token),
];

struct Material {
    domain: KeyDomain,
    name: SecretName,
    root: RootKey,
    node: NodeKeyPair,
    dek: Dek,
    kek_wrap: Vec<u8>,
    dek_wrap: Vec<u8>,
    envelope: Vec<u8>,
    authority: Vec<u8>,
    backup_key: Vec<u8>,
    value: Vec<u8>,
    root_file: Vec<u8>,
}

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
const ROOT: RootKeyId = RootKeyId::from_bytes([1; 16]);
const DEK: DekId = DekId::from_bytes([2; 16]);
const ACCOUNT: AccountId = AccountId::from_bytes([3; 16]);
const BACKUP: [u8; 16] = [4; 16];
const NODE: NodeId = NodeId::new(1);

fn tagged(tag: u8, bytes: Vec<u8>) -> Vec<u8> {
    [vec![tag], bytes].concat()
}

fn kek_name(domain: &KeyDomain) -> KekName<'_> {
    KekName { cluster: CLUSTER, domain, epoch: KekEpoch::new(1) }
}

fn context(material: &Material) -> ValueContext<'_> {
    ValueContext {
        account: ACCOUNT,
        store: StoreId::from_bytes([5; 16]),
        secret: SecretId::from_bytes([6; 16]),
        name: &material.name,
        value_id: ValueId::from_bytes([7; 16]),
        dek: DEK,
        domain: &material.domain,
    }
}

fn material() -> &'static Material {
    static MATERIAL: OnceLock<Material> = OnceLock::new();
    MATERIAL.get_or_init(|| {
        let entropy = SimEntropy::new(1);
        let domain = KeyDomain::global();
        let node = NodeKeyPair::generate(&entropy).expect("a key");
        let root = RootKey::generate(&entropy);
        let kek = Kek::generate(&entropy);
        let dek = Dek::generate(&entropy);

        let name = kek_name(&domain);
        let ring = seal::KeyRing::new(CLUSTER);
        let commitment = seal::commitment(&name, &kek).expect("a commitment");
        let copy = Kek::take(&mut kek.expose().to_owned());
        ring.install_kek(&domain, KekEpoch::new(1), &commitment, copy).expect("its own commitment");
        let minted = ring.mint_dek(&entropy, &domain, KekEpoch::new(1), ACCOUNT).expect("a data key");

        let disk = SimDisk::new();
        FileRoot::create(&disk, &entropy, Path::new("root")).expect("a root file");

        let mut material = Material {
            kek_wrap: root.wrap_kek(&entropy, ROOT, &name, &kek).expect("wrapped").as_bytes().to_vec(),
            dek_wrap: minted.wrapped.as_bytes().to_vec(),
            envelope: seal::seal_envelope(&entropy, &name, NODE, node.public(), &kek).expect("sealed"),
            authority: seal::seal_authority(&entropy, CLUSTER, NODE, node.public(), b"an authority's key")
                .expect("sealed"),
            backup_key: seal::seal_backup_key(
                &entropy,
                CLUSTER,
                BACKUP,
                NODE,
                node.public(),
                &BackupKey::generate(&entropy),
            )
            .expect("sealed"),
            root_file: disk.read(Path::new("root")).expect("the root file"),
            value: Vec::new(),
            name: "API_KEY".parse().expect("a name"),
            domain: domain.clone(),
            root,
            node,
            dek,
        };

        let sealed = seal::seal_value(&entropy, &material.dek, &context(&material), b"a value").expect("sealed");
        material.value = sealed.as_bytes().to_vec();
        material
    })
}

fn to_outcome<T, E: std::fmt::Display>(result: Result<T, E>, kind: &str) -> Outcome {
    match result {
        Ok(_) => Outcome::Read(kind.to_owned()),
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}

fn fuzz_key_wrap(bytes: &[u8]) -> Outcome {
    let Some((tag, bytes)) = bytes.split_first() else { return Outcome::Rejected("empty".into()) };
    let name = kek_name(&material().domain);
    if tag % 2 == 1 {
        return round_trip(
            bytes,
            |bytes| WrappedDek::decode(DEK, bytes),
            |wrap| wrap.as_bytes().to_vec(),
            "data key wrap",
        );
    }

    let outcome =
        round_trip(bytes, |bytes| WrappedKek::decode(&name, bytes), |wrap| wrap.as_bytes().to_vec(), "key wrap");
    match WrappedKek::decode(&name, bytes) {
        Ok(wrapped) => to_outcome(material().root.unwrap_kek(ROOT, &name, &wrapped), "key wrap that opens"),
        Err(_) => outcome,
    }
}

fn envelope(bytes: &[u8]) -> Outcome {
    let Some((tag, bytes)) = bytes.split_first() else { return Outcome::Rejected("empty".into()) };
    let material = material();
    let node = &material.node;

    match tag % 3 {
        0 => to_outcome(seal::open_envelope(&kek_name(&material.domain), NODE, node, bytes), "envelope"),
        1 => to_outcome(seal::open_authority(CLUSTER, NODE, node, bytes), "authority"),
        _ => to_outcome(seal::open_backup_key(CLUSTER, BACKUP, NODE, node, bytes), "archive key"),
    }
}

fn fuzz_value(bytes: &[u8]) -> Outcome {
    // Chunks of backups are sealed in the same way as values, but under another key.
    let mut opener = BackupOpener::new(&BackupKey::take(&mut [9; 32]), [0; 32]);
    assert!(opener.open(true, bytes, &mut Vec::new()).is_err(), "what was never sealed opens");

    match SealedValue::from_bytes(bytes.to_vec()) {
        Err(error) => Outcome::Rejected(error.to_string()),
        Ok(sealed) => {
            let opened = seal::open_value(&material().dek, &context(material()), &sealed);
            assert!(opened.is_err() || bytes == material().value, "a changed value opens");
            to_outcome(opened, "value")
        }
    }
}

fn fuzz_public_key(bytes: &[u8]) -> Outcome {
    round_trip(bytes, NodePublicKey::decode, NodePublicKey::encode, "public key")
}

fn fuzz_key_file(bytes: &[u8]) -> Outcome {
    let Some((tag, bytes)) = bytes.split_first() else { return Outcome::Rejected("empty".into()) };
    match tag % 3 {
        0 => round_trip(bytes, NodeKeyPair::from_file_bytes, |key| key.to_file_bytes().to_vec(), "node key"),
        1 => {
            let disk = SimDisk::new();
            let file = disk.open(Path::new("root"), OpenMode::CreateNew).expect("a new file");
            file.write_all_at(bytes, 0).expect("written");
            to_outcome(FileRoot::open(&disk, Path::new("root")).map(|root| root.root_key_id()), "root file")
        }
        _ => round_trip(bytes, feed::SigningKey::from_file_bytes, |key| key.to_file_bytes().to_vec(), "signing key"),
    }
}

/// Recomputes the checksum that ends a node key or root key file: the first eight bytes of SHA-256 over the rest.
fn repair_key_file(input: &mut [u8]) {
    if let Some((_, bytes)) = input.split_first_mut()
        && let Some((content, sum)) = bytes.split_last_chunk_mut::<8>()
    {
        sum.copy_from_slice(&Sha256::digest(content)[..8]);
    }
}

fn token_seeds() -> Vec<Vec<u8>> {
    let entropy = SimEntropy::new(2);
    let recovery = RecoveryKey::generate(&entropy).expect("a key");
    let join = JoinToken::generate(&entropy, CLUSTER, Hash::ZERO, Hash::ZERO);
    let texts = [
        OperatorToken::generate(&entropy).text(),
        ConsumerToken::generate(&entropy).text(),
        join.text(),
        recovery.text(),
        recovery.generate_successor(&entropy).expect("a key").text(),
    ];
    texts.iter().map(|text| text.expose().as_bytes().to_vec()).collect()
}

fn token(bytes: &[u8]) -> Outcome {
    let text = String::from_utf8_lossy(bytes);
    let all = [
        OperatorToken::parse(&text).map(|token| token.text()),
        ConsumerToken::parse(&text).map(|token| token.text()),
        JoinToken::parse(&text).map(|token| token.text()),
        RecoveryKey::parse(&text).map(|key| key.text()),
    ];

    let mut last_error = String::new();
    for (read, kind) in all.into_iter().zip(["operator", "consumer", "join", "recovery"]) {
        match read {
            Ok(again) => {
                assert!(again.expose().split_whitespace().eq(text.split_whitespace()), "a token has one text");
                return Outcome::Read(kind.to_owned());
            }
            Err(error) => {
                let message = error.to_string();
                // An error must not echo the input, because a mistyped token reveals most of the real one.
                assert!(bytes.len() < 12 || !message.contains(&*text), "an error repeats the token: {message}");
                last_error = message;
            }
        }
    }
    Outcome::Rejected(last_error)
}

/// Maps characters into the token alphabet, so that the parser reaches the checksum (the last five characters). The
/// checksum is not repaired, so most mutated tokens are still rejected.
fn repair_token(input: &mut [u8]) {
    for byte in input.iter_mut().skip(4) {
        if !matches!(byte, b'a'..=b'z' | b'2'..=b'7') {
            *byte = b'a' + *byte % 26;
        }
    }
}
