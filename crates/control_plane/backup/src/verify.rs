//! Verifies a backup: partly without a key, and completely with one.

use state::{Key, Keyspace, Signed, State, limits::PAGE_MAX, record::KekState, statement::BackupStatement};
use std::{collections::BTreeMap, io::Read};

use bytes::Bytes;
use feed::Anchor;
use seal::{BackupKey, BackupOpener, KekName, NodeKeyPair, Recipient};

use super::{
    BackupError, BackupReader,
    format::{self, Header, RecordsHash},
    pieces::{Joiner, SCRIPT},
};

/// A backup with valid checksums. Its header and signature are not authenticated until it is opened.
#[derive(Clone, Debug)]
pub struct CheckedBackup {
    pub header: Header,
    pub length: u64,
    pub chunks: u32,
}

/// Checks a backup without a key: its structure, every checksum, and the SHA-256 of the whole file. This verifies
/// neither the sealed content nor who created the backup.
///
/// # Errors
/// [`BackupError::Corrupt`] with the location, and the errors of [`BackupReader::open`].
pub fn check(source: impl Read) -> Result<CheckedBackup, BackupError> {
    let mut reader = BackupReader::open(source)?;
    let mut chunks = 0;
    while reader.next_chunk()?.is_some() {
        chunks += 1;
    }

    Ok(CheckedBackup { header: reader.header().clone(), length: reader.length().unwrap_or_default(), chunks })
}

/// The number of records of each kind in a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    pub accounts: u64,
    pub stores: u64,
    pub secrets: u64,
    /// The number of encrypted values: one per retained version.
    pub values: u64,
    pub bindings: u64,
    /// The number of nodes, including revoked ones.
    pub nodes: u64,
    pub operator_tokens: u64,
}

/// Proof that a backup belongs to the expected cluster. Internal consistency is not enough: anyone who knows a
/// cluster's public keys can forge a consistent backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The hash of the first signer set, as printed at bootstrap.
    Signers(Anchor),
    /// The Ed25519 public key of the recovery key that signed the first signer set or the generation.
    RecoveryKey([u8; 32]),
    /// The origin is not checked, so the backup may come from anyone.
    Unproven,
}

pub struct OpenedBackup {
    /// The header and length, now authenticated.
    pub checked: CheckedBackup,
    pub state: State,
    pub contents: Contents,
    /// The scripts of the state's Workers.
    pub scripts: Vec<Bytes>,
    /// The recipient whose envelope opened the backup.
    pub opened_as: Recipient,
    /// The hash of the first signer set, which is the signature's root of trust. It differs in a forged backup.
    pub anchor: Anchor,
    /// The proof that the backup belongs to the expected cluster.
    pub origin: Origin,
}

/// Opens a backup with a control node's key or the recovery key, and verifies it fully: chunk authenticity, the order,
/// hash and encoding of the records, the state root, and the signature. The signature is verified against the backup's
/// own signer sets, the first of which must satisfy `origin`.
///
/// # Errors
/// [`BackupError`]: every variant except [`BackupError::NoSigner`] is possible.
pub fn open(source: impl Read, key: &NodeKeyPair, origin: Origin) -> Result<OpenedBackup, BackupError> {
    open_from_any(source, key, &[origin])
}

/// Like [`open`]. One of `origins` must hold.
pub fn open_from_any(source: impl Read, key: &NodeKeyPair, origins: &[Origin]) -> Result<OpenedBackup, BackupError> {
    let reader = BackupReader::open(source)?;
    let unwrapped = unwrap_backup_key(reader.header(), key)?;
    open_with(reader, unwrapped, origins)
}

/// Like [`open`], with the result of [`unwrap_backup_key`]. One of `origins` must hold.
pub fn open_with(
    mut reader: BackupReader<impl Read>,
    (opened_as, backup_key): (Recipient, BackupKey),
    origins: &[Origin],
) -> Result<OpenedBackup, BackupError> {
    let header = reader.header().clone();
    let mut records = Vec::new();
    let mut scripts = Joiner::default();
    let chunks = decrypt_records(&mut reader, &backup_key, &mut |key, value| {
        if !scripts.add(SCRIPT, key, value) {
            records.push((key.clone(), Bytes::copy_from_slice(value)));
        }
    })?;

    let contents = check_and_count_records(&records)?;
    let state = State::from_records(records)?;
    ensure_matches(state.state_root() == header.state_root, "state root")?;
    let proofs = origins.iter().map(|origin| Ok((authenticate(&state, &header, reader.signed(), *origin)?, *origin)));
    let (anchor, origin) = proofs.reduce(Result::or).unwrap_or(Err(BackupError::Differs { what: "origin" }))?;

    let checked = CheckedBackup { length: reader.length().unwrap_or_default(), chunks, header };
    Ok(OpenedBackup { checked, state, contents, scripts: scripts.into_contents(), opened_as, anchor, origin })
}

pub(super) const fn ensure_matches(matches: bool, what: &'static str) -> Result<(), BackupError> {
    if matches { Ok(()) } else { Err(BackupError::Differs { what }) }
}

/// Passes each record to `visit`, and compares them all with the header. Returns the number of chunks.
pub(super) fn decrypt_records(
    reader: &mut BackupReader<impl Read>,
    key: &BackupKey,
    visit: &mut dyn FnMut(&Key, &[u8]),
) -> Result<u32, BackupError> {
    let mut opener = BackupOpener::new(key, reader.header_hash());
    let mut hash = RecordsHash::default();
    let mut previous = None;
    let mut chunks = 0;
    let mut plain = Vec::new();
    while let Some(chunk) = reader.next_chunk()? {
        opener.open(chunk.last, &chunk.sealed, &mut plain)?;
        chunks += 1;
        for (key, value) in format::split_records(&plain).ok_or(BackupError::Differs { what: "record framing" })? {
            hash.add(key, value);
            let key = Key::from_bytes(key);
            ensure_matches(previous.as_ref() < Some(&key), "record order")?;
            visit(previous.insert(key), value);
        }
    }

    let header = reader.header();
    ensure_matches(hash.records == header.records && hash.bytes == header.bytes, "record count")?;
    ensure_matches(hash.finish() == header.records_hash, "hash of all records")?;
    Ok(chunks)
}

pub(super) fn authenticate(
    state: &State,
    header: &Header,
    signed: &Signed<BackupStatement>,
    origin: Origin,
) -> Result<Anchor, BackupError> {
    let settings = state.settings()?.ok_or(BackupError::Empty)?;
    ensure_matches(settings.cluster == header.cluster, "cluster")?;
    ensure_matches(settings.feature_level == header.level, "feature level")?;
    ensure_matches(state.position() == header.position && state.head().chain == header.chain, "position")?;
    ensure_matches(state.chain_hash() == header.chain_hash, "chain hash")?;
    ensure_matches(state.applied_index() == header.applied && state.last_time() == header.time, "log position")?;

    // Verify the origin and the signature.
    let anchor = match origin {
        Origin::Signers(anchor) => Some(anchor),
        Origin::RecoveryKey(recovery) => {
            let anchor = feed::anchor_by_recovery_key(state.propagated(), header.cluster, recovery);
            Some(anchor.map_err(|error| BackupError::Origin(Box::new(error)))?)
        }
        Origin::Unproven => None,
    };
    feed::verify_signed(state.propagated(), header.cluster, anchor, "archive", signed)
        .map_err(|error| BackupError::Unsigned(Box::new(error)))
}

/// Finds the envelope that this key opens, and returns the backup's key.
pub fn unwrap_backup_key(header: &Header, key: &NodeKeyPair) -> Result<(Recipient, BackupKey), BackupError> {
    for (recipient, envelope) in &header.envelopes {
        match seal::open_backup_key(header.cluster, header.id, *recipient, key, envelope) {
            Ok(opened) => return Ok((*recipient, opened)),
            Err(seal::SealError::NotAuthentic { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(BackupError::NotForThisKey { recipients: header.recipients() })
}

/// How many KEKs a backup contains, and how many of them a given private key can unwrap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyEpochs {
    /// The number of epochs that have not been destroyed.
    pub total: u64,
    /// The number of epochs whose envelope opens with the key, and whose KEK matches the commitment in the state.
    pub opened: u64,
}

/// Counts the KEKs in the backup that `key` can unwrap. `key` must be the key that opened the backup. The KEKs are
/// needed to decrypt the secret values.
pub fn key_epochs(opened: &OpenedBackup, key: &NodeKeyPair) -> Result<KeyEpochs, BackupError> {
    let cluster = opened.checked.header.cluster;
    let mut counts = KeyEpochs::default();
    let recipient = match opened.opened_as {
        Recipient::Node(node) => state::EnvelopeHolder::Node(node),
        Recipient::Recovery => state::EnvelopeHolder::Recovery,
    };

    for epoch in state::read_all_pages(|after| opened.state.all_kek_epochs(after, PAGE_MAX)) {
        let epoch = epoch?;
        if epoch.state == KekState::Destroyed {
            continue;
        }
        counts.total += 1;

        let name = KekName { cluster, domain: &epoch.domain, epoch: epoch.n };
        let Some(envelope) = opened.state.envelope(&epoch.domain, epoch.n, recipient)? else { continue };
        let kek = seal::open_envelope(&name, opened.opened_as, key, &envelope.bytes);
        let matches =
            kek.and_then(|kek| seal::commitment(&name, &kek)).is_ok_and(|own| *own.as_bytes() == epoch.commitment);
        counts.opened += u64::from(matches);
    }

    Ok(counts)
}

/// Checks that every record decodes as its keyspace's type, and counts the records.
fn check_and_count_records(records: &[(Key, Bytes)]) -> Result<Contents, BackupError> {
    let mut counts = BTreeMap::new();
    for (key, value) in records {
        let Some(keyspace) = key.keyspace() else { continue };
        *counts.entry(keyspace.number()).or_insert(0) += 1;
        // Skip the recovery record: the earliest backups have a shorter form of it, which a restore can still read.
        if keyspace != Keyspace::Recovery {
            keyspace.check_record(value).map_err(|source| state::RecordError::Format { key: key.clone(), source })?;
        }
    }

    let count = |keyspace: Keyspace| counts.get(&keyspace.number()).copied().unwrap_or_default();
    Ok(Contents {
        accounts: count(Keyspace::Account),
        stores: count(Keyspace::Store),
        secrets: count(Keyspace::Secret),
        values: count(Keyspace::Value),
        bindings: count(Keyspace::Binding),
        nodes: count(Keyspace::Node),
        operator_tokens: count(Keyspace::OperatorToken),
    })
}

#[cfg(test)]
mod tests {
    use state::TypedKey;
    use types::AccountId;

    use super::*;

    #[test]
    fn malformed_records_fail_backup_verification() {
        let worker = TypedKey::Worker { account: AccountId::from_bytes([1; 16]), worker: "web".parse().unwrap() };
        for key in
            [TypedKey::Settings, worker, TypedKey::Authority, TypedKey::Trust, TypedKey::JoinToken { hash: [1; 32] }]
        {
            assert!(check_and_count_records(&[(key.encode(), Bytes::from_static(&[1]))]).is_err(), "{key:?}");
        }
    }
}
