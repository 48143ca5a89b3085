//! Verifies a backup: partly without a key, and completely with one.

use state::{Key, Keyspace, State, limits::PAGE_MAX, record::KekState};
use std::{collections::BTreeMap, io::Read};

use bytes::Bytes;
use feed::Anchor;
use seal::{BackupKey, BackupOpener, KekName, NodeKeyPair, Recipient};

use super::{
    BackupError, BackupReader,
    format::{self, Header, RecordsHash},
};

/// A backup whose bytes are intact. Nobody has opened it, so neither its header nor its signature is verified.
#[derive(Clone, Debug)]
pub struct CheckedBackup {
    pub header: Header,
    pub length: u64,
    pub chunks: u32,
}

/// Reads a backup to its end without a key. This checks its structure, every checksum, and the SHA-256 over the whole
/// file. It says nothing about the sealed content, or about who made the backup.
///
/// # Errors
/// [`BackupError::Corrupt`] with the place, and the errors of [`BackupReader::open`].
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
    /// There is one sealed value for each version that is kept.
    pub values: u64,
    pub bindings: u64,
    /// Revoked nodes are included.
    pub nodes: u64,
    pub operator_tokens: u64,
}

/// The proof that a backup belongs to the wanted cluster. It is not enough that the backup is consistent: with only the
/// public halves of a cluster's keys, anyone can make up a whole backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The first signer set has this hash, which the founder of the cluster was shown.
    Signers(Anchor),
    /// The holder of this recovery key has signed the first signer set, or the generation. This is the key's public
    /// half (Ed25519).
    RecoveryKey([u8; 32]),
    /// There is no proof, so the backup may come from anyone.
    Unproven,
}

pub struct OpenedBackup {
    /// The header and the length, which are verified now.
    pub checked: CheckedBackup,
    pub state: State,
    pub contents: Contents,
    /// The recipient whose envelope opened the backup.
    pub opened_as: Recipient,
    /// The hash of the cluster's first signer set, on which the signature rests. A made-up backup has another one.
    pub anchor: Anchor,
    /// The proof that the backup belongs to the wanted cluster.
    pub origin: Origin,
}

/// Opens a backup with the key of a control node or with the recovery key, and verifies everything: the seal, the order
/// and hash of the records, that each record can be read, the state root, and the signature. The signer sets inside
/// verify the signature, and the first of them must satisfy `origin`.
///
/// # Errors
/// [`BackupError`]: every variant except [`BackupError::NoSigner`] is possible.
pub fn open(source: impl Read, key: &NodeKeyPair, origin: Origin) -> Result<OpenedBackup, BackupError> {
    let mut reader = BackupReader::open(source)?;
    let header = reader.header().clone();
    let (opened_as, backup_key) = unwrap_backup_key(&header, key)?;
    let mut opener = BackupOpener::new(&backup_key, reader.header_hash());
    let mut records: Vec<(Key, Bytes)> = Vec::new();
    let mut hash = RecordsHash::default();
    let mut chunks = 0;
    let mut plain = Vec::new();
    while let Some(chunk) = reader.next_chunk()? {
        opener.open(chunk.last, &chunk.sealed, &mut plain)?;
        chunks += 1;
        for (key, value) in format::split_records(&plain).ok_or(BackupError::Differs { what: "record framing" })? {
            hash.add(key, value);
            let key = Key::from_bytes(key);
            if records.last().is_some_and(|(before, _)| *before >= key) {
                return Err(BackupError::Differs { what: "record order" });
            }
            records.push((key, Bytes::copy_from_slice(value)));
        }
    }
    let same = |same: bool, what| if same { Ok(()) } else { Err(BackupError::Differs { what }) };
    same(hash.records == header.records && hash.bytes == header.bytes, "record count")?;
    same(hash.end() == header.records_hash, "hash of all records")?;
    let contents = check_and_count_records(&records)?;
    let state = State::from_records(records)?;
    let settings = state.settings()?.ok_or(BackupError::Empty)?;
    same(settings.cluster == header.cluster, "cluster")?;
    same(settings.feature_level == header.level, "feature level")?;
    same(state.position() == header.position && state.head().chain == header.chain, "position")?;
    same(state.chain_hash() == header.chain_hash, "chain hash")?;
    same(state.state_root() == header.state_root, "state root")?;
    same(state.applied_index() == header.applied && state.last_time() == header.time, "log position")?;
    let anchor = match origin {
        Origin::Signers(anchor) => Some(anchor),
        Origin::RecoveryKey(recovery) => {
            let anchor = feed::anchor_by_recovery_key(state.propagated(), header.cluster, recovery);
            Some(anchor.map_err(|fault| BackupError::Origin(Box::new(fault)))?)
        }
        Origin::Unproven => None,
    };
    let anchor = feed::verify_signed(state.propagated(), header.cluster, anchor, "archive", reader.signed())
        .map_err(|fault| BackupError::Unsigned(Box::new(fault)))?;
    let checked = CheckedBackup { length: reader.length().unwrap_or_default(), chunks, header };
    Ok(OpenedBackup { checked, state, contents, opened_as, anchor, origin })
}

/// Finds the envelope that this key opens, and returns the backup's key.
fn unwrap_backup_key(header: &Header, key: &NodeKeyPair) -> Result<(Recipient, BackupKey), BackupError> {
    for (recipient, envelope) in &header.envelopes {
        match seal::open_backup_key(header.cluster, header.id, *recipient, key, envelope) {
            Ok(opened) => return Ok((*recipient, opened)),
            Err(seal::SealError::NotAuthentic { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(BackupError::NotForThisKey { recipients: header.recipients() })
}

/// The number of key epochs, and how many of them a key opens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyEpochs {
    /// Destroyed epochs are not counted.
    pub there: u64,
    /// The key opens the envelope of these epochs, and the result matches the epoch's commitment.
    pub opened: u64,
}

/// Counts the key epochs that can be opened with the key that opened the backup. Without them, its values are useless.
pub fn key_epochs(opened: &OpenedBackup, key: &NodeKeyPair) -> Result<KeyEpochs, BackupError> {
    let cluster = opened.checked.header.cluster;
    let mut found = KeyEpochs::default();
    let recipient = match opened.opened_as {
        Recipient::Node(node) => state::EnvelopeHolder::Node(node),
        Recipient::Recovery => state::EnvelopeHolder::Recovery,
    };
    for epoch in state::read_all_pages(|after| opened.state.all_kek_epochs(after, PAGE_MAX)) {
        let epoch = epoch?;
        if epoch.state == KekState::Destroyed {
            continue;
        }
        found.there += 1;
        let name = KekName { cluster, domain: &epoch.domain, epoch: epoch.n };
        let Some(envelope) = opened.state.envelope(&epoch.domain, epoch.n, recipient)? else { continue };
        let kek = seal::open_envelope(&name, opened.opened_as, key, &envelope.bytes);
        let matches =
            kek.and_then(|kek| seal::commitment(&name, &kek)).is_ok_and(|own| *own.as_bytes() == epoch.commitment);
        found.opened += u64::from(matches);
    }
    Ok(found)
}

/// Reads every record as the type that its keyspace has, and counts the records.
fn check_and_count_records(records: &[(Key, Bytes)]) -> Result<Contents, BackupError> {
    let mut counts = BTreeMap::new();
    for (key, value) in records {
        let Some(keyspace) = key.keyspace() else { continue };
        *counts.entry(keyspace.number()).or_insert(0) += 1;
        // The earliest backups have a shorter form of the recovery record, and must still open. A restore reads it.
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
    fn record_that_cannot_be_read_is_found_also_among_workers_authorities_and_join_tokens() {
        let worker = TypedKey::Worker { account: AccountId::from_bytes([1; 16]), worker: "web".parse().unwrap() };
        for key in
            [TypedKey::Settings, worker, TypedKey::Authority, TypedKey::Trust, TypedKey::JoinToken { hash: [1; 32] }]
        {
            assert!(check_and_count_records(&[(key.encode(), Bytes::from_static(&[1]))]).is_err(), "{key:?}");
        }
    }
}
