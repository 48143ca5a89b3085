//! Round-trip, corruption and forgery tests on backups of a small cluster.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
};

use feed::SigningKey;
use seal::NodeKeyPair;
use seams::PendingFile;
use seams::sim::{DiskFaults, SimDisk, SimEntropy};
use sha2::{Digest, Sha256};
use state::State;
use types::{NodeId, UnixMillis};

use super::*;

use fixture::Fixture;

#[test]
fn backup_round_trips_for_every_recipient() {
    let fixture = Fixture::new(3);
    let bytes = fixture.backup();

    let checked = check(&bytes[..]).unwrap();
    assert_eq!(checked.length, bytes.len() as u64);
    assert_eq!(checked.header.recipients(), [Recipient::Node(NodeId::new(1)), Recipient::Recovery]);

    for (key, opened_as) in
        [(&fixture.node_key, Recipient::Node(NodeId::new(1))), (fixture.recovery.opening(), Recipient::Recovery)]
    {
        let opened = open(&bytes[..], key, Origin::Unproven).unwrap();
        assert_eq!(opened.opened_as, opened_as);
        let records = |state: &State| {
            state.records().map(|(key, value)| (key.as_bytes().to_vec(), value.to_vec())).collect::<BTreeMap<_, _>>()
        };
        assert_eq!(records(&opened.state), records(&fixture.state));
        assert_eq!(opened.contents.secrets, 3);
        assert_eq!(opened.contents.values, 3);
        assert_eq!(opened.contents.operator_tokens, 1);

        assert!(open(&bytes[..], key, Origin::Signers(opened.anchor)).is_ok());
        let other = feed::Anchor { first_signer_set: types::Hash::ZERO, recovery: None };
        assert!(matches!(open(&bytes[..], key, Origin::Signers(other)), Err(BackupError::Unsigned(_))));
    }
}

#[test]
fn backup_forged_from_public_keys_fails_origin_check() {
    let fixture = Fixture::new(1);
    let public = fixture.recovery.public().signing;
    let bytes = fixture.backup();

    let opened = open(&bytes[..], fixture.recovery.opening(), Origin::RecoveryKey(public)).unwrap();
    assert_eq!(opened.origin, Origin::RecoveryKey(public));
    assert!(open(&bytes[..], &fixture.node_key, Origin::RecoveryKey(public)).is_ok(), "whatever key opens it");

    // The forged backup has the real cluster id and public recovery key, but is signed with the forger's own key.
    for signature in [Vec::new(), fixture.first_set(), vec![7; 64]] {
        let forged = fixture.forged(signature);
        let bytes = forged.backup();
        let opened = open(&bytes[..], fixture.recovery.opening(), Origin::Unproven).unwrap();
        assert_eq!(opened.checked.header.cluster, fixture::CLUSTER, "it agrees with itself");
        assert!(matches!(
            open(&bytes[..], fixture.recovery.opening(), Origin::RecoveryKey(public)),
            Err(BackupError::Origin(_))
        ));
        let genuine = Origin::Signers(fixture.anchor());
        assert!(matches!(open(&bytes[..], fixture.recovery.opening(), genuine), Err(BackupError::Unsigned(_))));
    }
}

#[test]
fn backup_hides_names_comments_and_hashes() {
    let fixture = Fixture::new(3);
    let bytes = fixture.backup();
    let contains = |needle: &[u8]| bytes.windows(needle.len()).any(|window| window == needle);

    assert!(contains(fixture::CLUSTER.as_bytes()), "the header says whose it is");
    for hidden in [&b"SECRET-NAME"[..], b"first-operator", &fixture::TOKEN_HASH] {
        assert!(!contains(hidden));
    }
}

#[test]
fn backup_does_not_open_with_unknown_key() {
    let fixture = Fixture::new(0);
    let unknown_key = NodeKeyPair::generate(&SimEntropy::new(99)).unwrap();

    let rejected = open(&fixture.backup()[..], &unknown_key, Origin::Unproven).err().unwrap();
    assert!(matches!(rejected, BackupError::NotForThisKey { .. }));
    assert_eq!(
        rejected.to_string(),
        "this key matches none of the backup's 2 recipients (node 1, recovery key): use the recovery key or a \
         control node's envelope key"
    );
}

#[test]
fn check_detects_any_flipped_missing_or_extra_byte() {
    let fixture = Fixture::new(0);
    let bytes = fixture.backup();

    let mut parts = BTreeMap::new();
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1 << (at % 8);
        match check(&changed[..]) {
            Err(BackupError::Corrupt { part, .. }) => *parts.entry(part).or_insert(0) += 1,
            other => panic!("byte {at}: {other:?}"),
        }
    }
    let named: Vec<&str> = parts.keys().map(String::as_str).collect();
    assert_eq!(named, ["chunk 0", "footer", "header", "preamble"]);

    for length in 0..bytes.len() {
        assert!(matches!(check(&bytes[..length]), Err(BackupError::Corrupt { .. })), "cut to {length}");
    }

    let mut longer = bytes.clone();
    longer.push(0);
    assert!(matches!(check(&longer[..]), Err(BackupError::Corrupt { part, .. }) if part == "after the footer"));

    assert!(matches!(check(&b"#!/bin/sh\nexit 0\n# something else"[..]), Err(BackupError::Other)));
}

/// Recomputes every unkeyed checksum, as an attacker would after changing a byte.
fn recompute_checksums(mut bytes: Vec<u8>) -> Vec<u8> {
    let crc = |bytes: &mut Vec<u8>, from: usize, to: usize| {
        let crc = crc32c::crc32c(&bytes[from..to]).to_be_bytes();
        bytes[to..to + 4].copy_from_slice(&crc);
    };

    crc(&mut bytes, 0, 16);
    let header = u32::from_be_bytes(bytes[12..16].try_into().unwrap()) as usize;
    crc(&mut bytes, 20, 20 + header + 68);

    let mut at = 20 + header + 72;
    while bytes[at] != 3 {
        let length = u32::from_be_bytes(bytes[at + 1..at + 5].try_into().unwrap()) as usize;
        crc(&mut bytes, at, at + 5 + length);
        at += 9 + length;
    }

    let hash = Sha256::digest(&bytes[..at + 21]);
    bytes[at + 21..].copy_from_slice(&hash);
    bytes
}

#[test]
fn open_rejects_tampered_backup_with_valid_checksums() {
    let fixture = Fixture::new(1);
    let bytes = fixture.backup();
    let header = 20 + u32::from_be_bytes(bytes[12..16].try_into().unwrap()) as usize;
    // Tamper only with content, and leave the length fields intact.
    let chunk = header + 72 + 5;
    // No header field is shorter than four bytes, so changing every fourth byte hits them all.
    let fields = (20..20 + 196).step_by(4).chain([
        header - 1,
        header,
        header + 3,
        header + 4,
        header + 67,
        chunk,
        bytes.len() - 60,
    ]);

    for at in fields {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        let forged = catch_unwind(AssertUnwindSafe(|| recompute_checksums(changed))).unwrap();
        assert!(open(&forged[..], &fixture.node_key, Origin::Unproven).is_err(), "byte {at}");
    }
}

#[test]
fn backup_signed_by_another_key_is_rejected() {
    let fixture = Fixture::new(1);
    let other = SigningKey::generate(&SimEntropy::new(77));
    let bytes = fixture.backup_signed(&other, 1);

    assert!(check(&bytes[..]).is_ok());
    assert!(matches!(open(&bytes[..], &fixture.node_key, Origin::Unproven), Err(BackupError::Unsigned(_))));

    assert!(matches!(
        open(&fixture.backup_signed(&fixture.signing, 2)[..], &fixture.node_key, Origin::Unproven),
        Err(BackupError::Unsigned(_))
    ));
}

#[test]
fn newer_backup_format_is_reported() {
    let fixture = Fixture::new(0);
    let mut bytes = fixture.backup();
    bytes[11] = 2;
    let bytes = recompute_checksums(bytes);

    let rejected = check(&bytes[..]).unwrap_err();
    assert_eq!(
        rejected.to_string(),
        "the backup has format 2, but this binary supports only up to 1: use the newer Cinnabar version that wrote it"
    );
}

#[test]
fn backup_with_a_missing_chunk_is_rejected() {
    let fixture = Fixture::new(400);
    let bytes = fixture.backup();
    let checked = check(&bytes[..]).unwrap();
    assert!(checked.chunks > 3, "{}", checked.chunks);
    let opened = open(&bytes[..], &fixture.node_key, Origin::Unproven).unwrap();
    assert_eq!(opened.contents.values, 400);

    // Remove one chunk, then fix up the totals and checksums.
    let header = 20 + u32::from_be_bytes(bytes[12..16].try_into().unwrap()) as usize + 72;
    let length = u32::from_be_bytes(bytes[header + 1..header + 5].try_into().unwrap()) as usize;
    let mut without = bytes.clone();
    without.drain(header..header + 9 + length);
    let totals = without.len() - 53;
    without[totals + 1..totals + 5].copy_from_slice(&(checked.chunks - 1).to_be_bytes());
    without[totals + 13..totals + 21].copy_from_slice(&(totals as u64).to_be_bytes());
    let without = recompute_checksums(without);

    assert!(check(&without[..]).is_ok());
    assert!(matches!(open(&without[..], &fixture.node_key, Origin::Unproven), Err(BackupError::Seal(_))));
}

#[test]
fn preparing_backup_requires_initialised_cluster_and_signer() {
    let entropy = SimEntropy::new(1);
    let identity = Identity { node: NodeId::new(1), now: UnixMillis::new(1) };
    assert!(matches!(Draft::prepare(State::empty(), identity, &entropy, &|_| None), Err(BackupError::Empty)));
    assert!(matches!(Draft::prepare(Fixture::new(0).state, identity, &entropy, &|_| None), Err(BackupError::NoSigner)));
}

#[test]
fn full_disk_leaves_the_previous_backup_intact() {
    let fixture = Fixture::new(50);
    let disk = Arc::new(SimDisk::new());
    let path = Path::new("backups/a.cbsnap");
    let write = || {
        let mut file = PendingFile::create(disk.clone(), path).map_err(BackupError::io("create"))?;
        fixture.draft(&fixture.signing, 1).write(&mut |bytes| file.write(&bytes).map_err(BackupError::io("write")))?;
        file.finish().map_err(BackupError::io("finish"))
    };

    write().unwrap();
    let complete = disk.read(path).unwrap();
    check(&complete[..]).unwrap();

    disk.set_faults(DiskFaults { capacity: Some(complete.len() as u64 * 3 / 2), ..DiskFaults::default() });
    assert!(matches!(write(), Err(BackupError::Io { operation: "write", .. })));
    assert_eq!(disk.files(), [path]);

    disk.crash(&SimEntropy::new(1));
    assert_eq!(disk.read(path).unwrap(), complete);
}

/// The fixture was written by the first implementation of format 1. Every later version must open it.
#[test]
fn backup_of_format_1_still_opens() {
    let fixture = Fixture::new(2);
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/archive_1.cbsnap");
    let bytes = std::fs::read(&path).unwrap();
    let opened = open(&bytes[..], fixture.recovery.opening(), Origin::Unproven).unwrap();
    assert_eq!((opened.contents.secrets, opened.checked.header.position.to_string()), (2, "1.5".to_owned()));
}
