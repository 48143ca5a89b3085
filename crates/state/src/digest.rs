//! SHA-256 over labelled parts: `len(label) label len(part) part ...`. Each length takes 4 bytes, big-endian.
//!
//! The label names the kind of data, and the lengths mark where each part ends. Two different inputs can therefore
//! never have the same bytes, whatever they are.
//!
//! The hash comes from AWS-LC, which has vector code for processors without SHA instructions. No plaintext and no
//! usable key is ever in this crate, so the buffer needs no wiping.

use aws_lc_rs::digest::{self, Context, SHA256};
use types::Hash;

use crate::Key;

/// Most inputs fit into this many bytes. They are hashed in one call, which allocates nothing.
const GATHERED_MAX: usize = 1024;

/// The input of a hash.
struct Input {
    gathered: [u8; GATHERED_MAX],
    len: usize,
    /// The hash of the bytes before the gathered ones, if there are any.
    before: Option<Context>,
}

impl Input {
    fn add(&mut self, bytes: &[u8]) {
        if self.len + bytes.len() > GATHERED_MAX {
            let before = self.before.get_or_insert_with(|| Context::new(&SHA256));
            before.update(&self.gathered[..std::mem::take(&mut self.len)]);
            if bytes.len() > GATHERED_MAX {
                return before.update(bytes);
            }
        }
        self.gathered[self.len..self.len + bytes.len()].copy_from_slice(bytes);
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

/// Like [`hash_parts`], and then adds hashes without length prefixes. Their number must be fixed, or be in one of the
/// parts.
pub(crate) fn hash_list(label: &str, parts: &[&[u8]], hashes: impl IntoIterator<Item = Hash>) -> Hash {
    let mut input = Input { gathered: [0; GATHERED_MAX], len: 0, before: None };
    input.add_part(label.as_bytes());
    parts.iter().for_each(|part| input.add_part(part));
    hashes.into_iter().for_each(|hash| input.add(hash.as_bytes()));
    let rest = &input.gathered[..input.len];
    let Some(mut before) = input.before else { return sha256(rest) };
    before.update(rest);
    to_hash(&before.finish())
}

/// The hash of a record. The hash of its bucket covers it.
pub fn leaf(key: &Key, value: &[u8]) -> Hash {
    hash_parts("cinnabar record v1", &[key.as_bytes(), value])
}

/// The bucket of a key: the first 12 bits of its SHA-256.
pub fn bucket_of(key: &Key) -> u16 {
    let [high, low, ..] = *sha256(key.as_bytes()).as_bytes();
    u16::from_be_bytes([high, low]) >> 4
}

/// The root of a binary Merkle tree over `leaves`. As in RFC 6962, the left subtree holds the largest power of two that
/// is less than the number of leaves. Leaves and inner nodes are hashed under different labels, so a leaf can never
/// pass for an inner node.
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
    fn digest_parts_do_not_run_into_each_other() {
        let one = hash_parts("l", &[b"ab", b"c"]);
        assert_ne!(one, hash_parts("l", &[b"a", b"bc"]));
        assert_ne!(one, hash_parts("la", &[b"b", b"c"]));
        assert_eq!(one, sha256(b"\0\0\0\x01l\0\0\0\x02ab\0\0\0\x01c"));
    }

    #[test]
    fn digest_is_the_same_wherever_the_buffer_ends() {
        let hashes: Vec<Hash> = (0..70).map(|n| Hash::from_bytes([n; 32])).collect();
        for len in GATHERED_MAX - 50..GATHERED_MAX + 3 {
            let part = vec![7; len];
            let mut whole = [b"\0\0\0\x01l", &(len as u32).to_be_bytes()[..], &part].concat();
            whole.extend(hashes.iter().flat_map(Hash::as_bytes));
            assert_eq!(hash_list("l", &[&part], hashes.iter().copied()), sha256(&whole));
        }
    }

    #[test]
    fn merkle_depends_on_every_leaf_and_on_order() {
        let leaves: Vec<Hash> = (0..9).map(|n| Hash::from_bytes([n; 32])).collect();
        let root = merkle(&leaves);
        for place in 0..leaves.len() {
            let mut other = leaves.clone();
            other[place] = Hash::from_bytes([99; 32]);
            assert_ne!(merkle(&other), root);
        }
        let mut swapped = leaves.clone();
        swapped.swap(0, 8);
        assert_ne!(merkle(&swapped), root);
        assert_ne!(merkle(&leaves[..8]), root);
    }
}
