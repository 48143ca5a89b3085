//! Stores commands and scripts, which can be larger than a chunk, as several records.
//!
//! ```text
//! key of a command's piece   0x01, log index 8, number of the piece 4
//! key of a script's piece    0xff, SHA-256 of the script 32, number of the piece 4
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use state::Key;
use types::Hash;

use crate::format::CHUNK_BYTES;

pub(crate) const COMMAND: u8 = 0x01;
/// No keyspace has this number, and it sorts after all of them.
pub(crate) const SCRIPT: u8 = 0xff;

pub(crate) fn split(kind: u8, id: &[u8], content: &Bytes) -> impl Iterator<Item = (Key, Bytes)> + use<> {
    let prefix = [&[kind], id].concat();
    let content = content.clone();
    (0..content.len().div_ceil(CHUNK_BYTES).max(1)).map(move |number| {
        let start = number * CHUNK_BYTES;
        let key = Key::from_bytes([&prefix[..], &(number as u32).to_be_bytes()].concat());
        (key, content.slice(start..content.len().min(start + CHUNK_BYTES)))
    })
}

pub(crate) fn split_scripts(scripts: &BTreeMap<Hash, Bytes>) -> Vec<(Key, Bytes)> {
    scripts.iter().flat_map(|(hash, script)| split(SCRIPT, hash.as_bytes(), script)).collect()
}

/// Joins pieces that arrive in key order.
#[derive(Default)]
pub(crate) struct Joiner(pub(crate) Vec<(Vec<u8>, Vec<u8>)>);

impl Joiner {
    /// Returns false if the record is not of this kind.
    pub(crate) fn add(&mut self, kind: u8, key: &Key, piece: &[u8]) -> bool {
        let Some((id, _)) = key.as_bytes().strip_prefix(&[kind]).and_then(<[u8]>::split_last_chunk::<4>) else {
            return false;
        };
        match self.0.last_mut() {
            Some((last, content)) if last == id => content.extend_from_slice(piece),
            _ => self.0.push((id.to_vec(), piece.to_vec())),
        }
        true
    }

    pub(crate) fn into_contents(self) -> Vec<Bytes> {
        self.0.into_iter().map(|(_, content)| content.into()).collect()
    }
}
