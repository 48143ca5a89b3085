//! Reads part of a backup, in far less time and memory than its whole state takes.

use std::io::Read;

use bytes::Bytes;
use seal::BackupKey;
use state::{Key, Keyspace, State};

use crate::{
    BackupError, BackupReader, Origin,
    verify::{authenticate, decrypt_records},
};

/// Returns the state with the records that `keep` accepts, and those that prove its origin. `keep` gets the records in
/// key order, before they are authenticated. One of `origins` must hold. Also returns the index of the first that does.
pub fn open_excerpt(
    mut reader: BackupReader<impl Read>,
    key: &BackupKey,
    origins: &[Origin],
    keep: &mut dyn FnMut(&Key, &[u8]) -> bool,
) -> Result<(State, usize), BackupError> {
    use Keyspace::{AuditHead, Generation, Head, Node, Recovery, Settings, SignerSet};

    let mut records = Vec::new();
    decrypt_records(&mut reader, key, &mut |key, value| {
        let is_proof =
            matches!(key.keyspace(), Some(AuditHead | Generation | Head | Node | Recovery | Settings | SignerSet));
        if is_proof || keep(key, value) {
            records.push((key.clone(), Bytes::copy_from_slice(value)));
        }
    })?;

    let state = State::from_some_records(records)?;
    let prove =
        |(index, origin): (_, &Origin)| authenticate(&state, reader.header(), reader.signed(), *origin).map(|_| index);
    let index =
        origins.iter().enumerate().map(prove).reduce(Result::or).ok_or(BackupError::Differs { what: "origin" })??;
    Ok((state, index))
}
