//! SHA-256 over labelled parts: `len(label) label len(part) part ...`. Each length takes 4 bytes, big-endian.
//!
//! The label provides domain separation, and the length prefixes make the encoding unambiguous.
//!
//! The hash comes from AWS-LC, which has vectorised code for CPUs without SHA instructions. This crate never handles
//! plaintext or usable keys, so the buffer needs no wiping.

use aws_lc_rs::digest::{self, Context, SHA256};
use types::Hash;

use crate::Key;

/// The size of the hasher's stack buffer. Most inputs fit, and are hashed in one call without allocating.
const BUFFER_BYTES: usize = 1024;

struct BufferedHasher {
    buffer: [u8; BUFFER_BYTES],
    len: usize,
    /// The running hash of the bytes flushed from the buffer, if any.
    flushed: Option<Context>,
}

impl BufferedHasher {
    fn add(&mut self, bytes: &[u8]) {
        if self.len + bytes.len() > BUFFER_BYTES {
            let flushed = self.flushed.get_or_insert_with(|| Context::new(&SHA256));
            flushed.update(&self.buffer[..std::mem::take(&mut self.len)]);
            if bytes.len() > BUFFER_BYTES {
                return flushed.update(bytes);
            }
        }

        self.buffer[self.len..self.len + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    fn add_part(&mut self, bytes: &[u8]) {
        self.add(&(bytes.len() as u32).to_be_bytes());
        self.add(bytes);
    }
}

fn to_hash(digest: &digest::Digest) -> Hash {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest.as_ref());
    Hash::from_bytes(bytes)
}

/// The plain SHA-256 of some bytes, without a label.
pub(crate) fn sha256(bytes: &[u8]) -> Hash {
    to_hash(&digest::digest(&SHA256, bytes))
}

pub(crate) fn hash_parts(label: &str, parts: &[&[u8]]) -> Hash {
    hash_list(label, parts, [])
}

/// Like [`hash_parts`], but also appends `hashes`, without length prefixes. To keep the input unambiguous, the number
/// of hashes must be fixed or be included in `parts`.
pub(crate) fn hash_list(label: &str, parts: &[&[u8]], hashes: impl IntoIterator<Item = Hash>) -> Hash {
    let mut hasher = BufferedHasher { buffer: [0; BUFFER_BYTES], len: 0, flushed: None };
    hasher.add_part(label.as_bytes());
    for part in parts {
        hasher.add_part(part);
    }
    for hash in hashes {
        hasher.add(hash.as_bytes());
    }

    let rest = &hasher.buffer[..hasher.len];
    let Some(mut flushed) = hasher.flushed else { return sha256(rest) };
    flushed.update(rest);
    to_hash(&flushed.finish())
}

/// Computes [`hash_list`] from hashes that arrive one at a time.
pub(crate) struct ListHasher(Context);

impl ListHasher {
    pub(crate) fn new(label: &str, part: &[u8]) -> Self {
        let mut context = Context::new(&SHA256);
        for part in [label.as_bytes(), part] {
            context.update(&(part.len() as u32).to_be_bytes());
            context.update(part);
        }
        Self(context)
    }

    pub(crate) fn add(&mut self, hash: Hash) {
        self.0.update(hash.as_bytes());
    }

    pub(crate) fn finish(self) -> Hash {
        to_hash(&self.0.finish())
    }
}

/// The hash of a record, which is a leaf of the state's Merkle tree.
pub(crate) fn leaf(key: &Key, value: &[u8]) -> Hash {
    hash_parts("cinnabar record v1", &[key.as_bytes(), value])
}

/// The bucket of a key: the first 12 bits of its SHA-256.
pub fn bucket_of(key: &Key) -> u16 {
    let [high, low, ..] = *sha256(key.as_bytes()).as_bytes();
    u16::from_be_bytes([high, low]) >> 4
}

/// The root of a binary Merkle tree over `leaves`. As in RFC 6962, the left subtree holds the largest power of two that
/// is less than the number of leaves. Leaves and inner nodes are hashed under different labels, so a leaf can never
/// be mistaken for an inner node.
pub(crate) fn merkle(leaves: &[Hash]) -> Hash {
    match leaves {
        [] => hash_parts("cinnabar changes empty v1", &[]),
        [leaf] => *leaf,
        _ => {
            let (left, right) = leaves.split_at(leaves.len().next_power_of_two() / 2);
            hash_list("cinnabar changes node v1", &[], [merkle(left), merkle(right)])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splitting_input_differently_changes_the_digest() {
        let one = hash_parts("l", &[b"ab", b"c"]);
        assert_ne!(one, hash_parts("l", &[b"a", b"bc"]));
        assert_ne!(one, hash_parts("la", &[b"b", b"c"]));
        assert_eq!(one, sha256(b"\0\0\0\x01l\0\0\0\x02ab\0\0\0\x01c"));
    }

    #[test]
    fn buffering_does_not_change_the_digest() {
        let hashes: Vec<Hash> = (0..70).map(|n| Hash::from_bytes([n; 32])).collect();
        for len in BUFFER_BYTES - 50..BUFFER_BYTES + 3 {
            let part = vec![7; len];
            let mut whole = [b"\0\0\0\x01l", &(len as u32).to_be_bytes()[..], &part].concat();
            whole.extend(hashes.iter().flat_map(Hash::as_bytes));

            assert_eq!(hash_list("l", &[&part], hashes.iter().copied()), sha256(&whole));
        }
    }

    #[test]
    fn merkle_root_detects_changed_or_reordered_leaves() {
        let leaves: Vec<Hash> = (0..9).map(|n| Hash::from_bytes([n; 32])).collect();
        let root = merkle(&leaves);

        for index in 0..leaves.len() {
            let mut other = leaves.clone();
            other[index] = Hash::from_bytes([99; 32]);
            assert_ne!(merkle(&other), root);
        }

        let mut swapped = leaves.clone();
        swapped.swap(0, 8);
        assert_ne!(merkle(&swapped), root);
        assert_ne!(merkle(&leaves[..8]), root);
    }
}
