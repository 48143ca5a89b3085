//! Audit files (`*.cbaudit`), which hold consecutive entries of the audit log beside a directory's backups.
//!
//! They have the format of a backup. The header describes the saving node's state. Each record's key is a sequence
//! number (8 bytes, big-endian), and its value is the stored entry.

use std::io::Read;

use bytes::Bytes;
use seal::NodeKeyPair;
use seams::Entropy;
use state::{Key, Signed, State, statement::BackupStatement};

use crate::{
    BackupError, BackupReader, Draft, Identity, Sign, unwrap_backup_key, verify::decrypt_records, write::Content,
};

impl Draft {
    /// Prepares an audit file with these stored entries, by sequence number.
    pub fn prepare_audit(
        state: &State,
        entries: &[(u64, Bytes)],
        identity: Identity,
        entropy: &dyn Entropy,
        sign: &Sign<'_>,
    ) -> Result<Self, BackupError> {
        let records =
            entries.iter().map(|(sequence, stored)| (Key::from_bytes(sequence.to_be_bytes()), stored.clone()));
        Self::prepare_content(state, Content::Records(records.collect()), identity, entropy, sign)
    }
}

/// A decrypted audit file, which anybody may have written.
pub struct UnprovenAudit {
    /// Covers the entries. Only a backup has the key that verifies it.
    pub signed: Signed<BackupStatement>,
    pub entries: Vec<Bytes>,
}

pub fn open_audit(source: impl Read, key: &NodeKeyPair) -> Result<UnprovenAudit, BackupError> {
    let mut reader = BackupReader::open(source)?;
    let (_, key) = unwrap_backup_key(reader.header(), key)?;

    let mut entries = Vec::new();
    decrypt_records(&mut reader, &key, &mut |_, stored| entries.push(Bytes::copy_from_slice(stored)))?;
    Ok(UnprovenAudit { signed: *reader.signed(), entries })
}
