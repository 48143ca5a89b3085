//! Fuzzes the backup reader. One target mutates the file's framing, which is checked without a key. The other mutates
//! the plaintext and then seals it correctly, so that the mutation reaches the record decoder. A third does the same
//! for the commands in a log file.

use std::{collections::BTreeMap, sync::OnceLock};

use seal::{BackupKey, BackupSealer, RecoveryKey};
use seams::sim::SimEntropy;
use sha2::{Digest, Sha256};
use state::State;

use super::{
    Outcome, Target,
    replicated::{CLUSTER, history},
};

pub(super) const TARGETS: &[Target] = &[
    Target::new("backup", || vec![backup(&[record()])], fuzz_framing).with_repair(repair).with_limits(8 << 10, 4 << 20),
    Target::new("backup_content", content_seeds, fuzz_content).with_limits(8 << 10, 4 << 20).suite_inputs(200),
    Target::new("backup_log", log_seeds, fuzz_log).with_limits(8 << 10, 8 << 20).suite_inputs(200),
];

const ID: [u8; 16] = [4; 16];

/// The offsets of the header's fields that a log file must get right.
const CLUSTER_AT: usize = 16;
const GENERATION_AT: usize = 44;
const APPLIED_AT: usize = 120;
const RECORD_COUNT_AT: usize = 140;

struct Keys {
    recovery: RecoveryKey,
    backup: BackupKey,
    /// The backup key, wrapped for the recovery key.
    envelope: Vec<u8>,
}

fn make_backup_key() -> BackupKey {
    BackupKey::generate(&SimEntropy::new(4))
}

fn keys() -> &'static Keys {
    static KEYS: OnceLock<Keys> = OnceLock::new();
    KEYS.get_or_init(|| {
        let entropy = SimEntropy::new(3);
        let recovery = RecoveryKey::generate(&entropy).expect("a key");
        let key = make_backup_key();
        let envelope =
            seal::seal_backup_key(&entropy, CLUSTER, ID, seal::Recipient::Recovery, &recovery.public().opening, &key);
        Keys { recovery, backup: key, envelope: envelope.expect("sealed") }
    })
}

fn record() -> Vec<u8> {
    encode_record(b"\x01key", b"value")
}

/// Encodes a chunk record: key length and value length (4 bytes each, big-endian), key, value.
fn encode_record(key: &[u8], value: &[u8]) -> Vec<u8> {
    [&(key.len() as u32).to_be_bytes()[..], &(value.len() as u32).to_be_bytes(), key, value].concat()
}

/// Builds a header in the layout documented in the `backup` crate. Irrelevant fields are zero.
fn header() -> Vec<u8> {
    let envelope = &keys().envelope;
    let mut bytes = [&ID[..], CLUSTER.as_bytes(), &[0; 8 + 4 + 12 + 32 + 32 + 8 + 8 + 4 + 8 + 8 + 32]].concat();
    bytes.extend_from_slice(&1_u64.to_be_bytes());
    bytes.extend_from_slice(&[4, b't', b'e', b's', b't', 0, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0]);
    bytes.extend_from_slice(&(envelope.len() as u16).to_be_bytes());
    bytes.extend_from_slice(envelope);
    bytes
}

/// Builds a backup that is valid except for its signature.
fn backup(chunks: &[Vec<u8>]) -> Vec<u8> {
    build_file(&header(), chunks)
}

fn build_file(header: &[u8], chunks: &[Vec<u8>]) -> Vec<u8> {
    // Prefix, header and a zeroed signature.
    let mut bytes = [&b"CBARCHIV"[..], &1_u32.to_be_bytes(), &(header.len() as u32).to_be_bytes()].concat();
    append_crc(&mut bytes, 0);
    bytes.extend_from_slice(header);
    let mut sealer = BackupSealer::new(&keys().backup, Sha256::digest(&bytes).into());
    let after_prefix = bytes.len() - header.len();
    bytes.extend_from_slice(&[0; 68]);
    append_crc(&mut bytes, after_prefix);

    for (number, chunk) in chunks.iter().enumerate() {
        let at = bytes.len();
        let last = number + 1 == chunks.len();
        let mut sealed = Vec::new();
        sealer.seal(last, chunk, &mut sealed).expect("sealed");

        bytes.push(if last { 2 } else { 1 });
        bytes.extend_from_slice(&(sealed.len() as u32).to_be_bytes());
        bytes.extend_from_slice(&sealed);
        append_crc(&mut bytes, at);
    }

    // Footer.
    let length = bytes.len() as u64;
    bytes.push(3);
    bytes.extend_from_slice(&(chunks.len() as u32).to_be_bytes());
    bytes.extend_from_slice(&header[RECORD_COUNT_AT..][..8]);
    bytes.extend_from_slice(&length.to_be_bytes());
    let hash = Sha256::digest(&bytes);
    bytes.extend_from_slice(&hash);
    bytes
}

/// Appends the CRC of `bytes[from..]`.
fn append_crc(bytes: &mut Vec<u8>, from: usize) {
    let crc = crc32c::crc32c(&bytes[from..]);
    bytes.extend_from_slice(&crc.to_be_bytes());
}

fn fuzz_framing(bytes: &[u8]) -> Outcome {
    let checked = match backup::check(bytes) {
        Ok(checked) => checked,
        Err(error) => return Outcome::Rejected(error.to_string()),
    };
    assert_eq!(checked.length, bytes.len() as u64, "a backup spans the whole file");

    match backup::open(bytes, keys().recovery.opening(), backup::Origin::Unproven) {
        Ok(_) => panic!("an unsigned backup was accepted"),
        Err(error) => Outcome::Read(format!("{} chunks; {error}", checked.chunks)),
    }
}

/// Corrects the CRCs of the prefix, the signed header and each chunk, and the length and hash in the footer.
fn repair(input: &mut [u8]) {
    let put_crc = |bytes: &mut [u8], from: usize, at: usize| {
        if at >= from && at + 4 <= bytes.len() {
            let crc = crc32c::crc32c(&bytes[from..at]);
            bytes[at..at + 4].copy_from_slice(&crc.to_be_bytes());
        }
    };
    let length = |bytes: &[u8], at: usize| {
        bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |length| u32::from_be_bytes(*length))
    };

    put_crc(input, 0, 16);
    let header = length(input, 12) as usize;
    put_crc(input, 20, 20_usize.saturating_add(header).saturating_add(68));

    let mut at = 20_usize.saturating_add(header).saturating_add(72);
    while matches!(input.get(at), Some(1 | 2)) {
        let end = at.saturating_add(5).saturating_add(length(input, at + 1) as usize);
        put_crc(input, at, end);
        at = end.saturating_add(4);
    }

    if input.get(at) == Some(&3) && at + 53 <= input.len() {
        input[at + 13..at + 21].copy_from_slice(&(at as u64).to_be_bytes());
        let hash = Sha256::digest(&input[..at + 21]);
        input[at + 21..at + 53].copy_from_slice(&hash);
    }
}

fn content_seeds() -> Vec<Vec<u8>> {
    let mut chunk = Vec::new();
    for (number, set) in (1_u8..4).zip(&history().change_sets) {
        chunk.extend_from_slice(&encode_record(&[number], &set[..40]));
    }
    vec![record(), chunk]
}

fn fuzz_content(bytes: &[u8]) -> Outcome {
    let backup = backup(&[bytes.to_vec()]);
    match backup::open(&backup[..], keys().recovery.opening(), backup::Origin::Unproven) {
        Ok(_) => panic!("an unsigned backup was accepted"),
        // The header declares zero records, so this error means that all records were decoded.
        Err(error @ backup::BackupError::Differs { what: "record count" }) => Outcome::Read(error.to_string()),
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}

/// The state that the log files continue. It has applied the first commands of the history.
fn find_base_state() -> &'static State {
    &history().states[0]
}

/// Input layout, repeated: key length (1 byte), key, value length (2 bytes), value.
fn log_seeds() -> Vec<Vec<u8>> {
    let encode =
        |key: &[u8], value: &[u8]| [&[key.len() as u8], key, &(value.len() as u16).to_be_bytes(), value].concat();
    let applied = find_base_state().applied_index().get();

    let mut seed = encode(&[0], &applied.to_be_bytes());
    for (index, command) in (applied + 1..).zip(history().commands.iter().skip(applied as usize).take(3)) {
        for (number, piece) in (0_u32..).zip(command.chunks(64)) {
            seed.extend(encode(&[&[1], &index.to_be_bytes()[..], &number.to_be_bytes()].concat(), piece));
        }
    }
    seed.extend(encode(&[0xff; 37], b"a script"));
    vec![seed]
}

fn split_log_input(mut bytes: &[u8]) -> BTreeMap<&[u8], &[u8]> {
    let mut records = BTreeMap::new();
    while let Some((length, rest)) = bytes.split_first()
        && let Some((key, rest)) = rest.split_at_checked(usize::from(*length))
        && let Some((length, rest)) = rest.split_first_chunk()
        && let Some((value, rest)) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))
    {
        records.insert(key, value);
        bytes = rest;
    }
    records
}

/// Builds a log file that continues `state`, and that is valid except for its state root and signature.
fn build_log_file(state: &State, records: &BTreeMap<&[u8], &[u8]>) -> Vec<u8> {
    let chunk: Vec<u8> = records.iter().flat_map(|(key, value)| encode_record(key, value)).collect();
    let count = records.len() as u64;
    let summary = [&count.to_be_bytes()[..], &(chunk.len() as u64 - 8 * count).to_be_bytes(), &Sha256::digest(&chunk)];
    let cluster = state.settings().expect("a record").expect("a cluster").cluster;

    let mut header = header();
    let mut put = |at: usize, field: &[u8]| header[at..at + field.len()].copy_from_slice(field);
    put(CLUSTER_AT, cluster.as_bytes());
    put(GENERATION_AT, &state.generation().get().to_be_bytes());
    put(APPLIED_AT, &u64::MAX.to_be_bytes());
    put(RECORD_COUNT_AT, &summary.concat());
    build_file(&header, &[chunk])
}

/// Anybody can encrypt a log file for the cluster, and its commands are applied before its signature can be checked.
fn fuzz_log(bytes: &[u8]) -> Outcome {
    let state = find_base_state();
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, build_log_file(state, &split_log_input(bytes))).expect("it is written");

    let replayed = backup::replay_log(state.clone(), &[file.path().to_owned()], &mut |_| Ok(make_backup_key()), None);
    assert_eq!(replayed.state.applied_index(), state.applied_index(), "an unsigned log file was applied");
    match replayed.unusable.first() {
        // This error means that all commands were applied.
        Some((_, error @ backup::BackupError::Differs { what: "state root" })) => Outcome::Read(error.to_string()),
        Some((_, error)) => Outcome::Rejected(types::with_causes(error)),
        None => Outcome::Rejected("it follows a gap".to_owned()),
    }
}
