//! SHA-256 over labelled parts: `len(label) label len(part) part ...`. Each length takes 4 bytes, big-endian.
//!
//! The label names the kind of data, and the lengths mark where each part ends. Two different inputs can therefore never have the
//! same bytes, whatever they are.

use sha2::{Digest as _, Sha256};
use types::Hash;

/// A hash that is being computed.
pub(crate) struct Digest(Sha256);

impl Digest {
    pub(crate) fn new(label: &str) -> Self {
        Self(Sha256::new()).add_part(label.as_bytes())
    }

    pub(crate) fn add_part(mut self, bytes: &[u8]) -> Self {
        self.0.update((bytes.len() as u32).to_be_bytes());
        self.0.update(bytes);
        self
    }

    /// Adds hashes without length prefixes. Their number must be fixed, or be part of what was added before.
    pub(crate) fn hashes<'a>(mut self, hashes: impl Iterator<Item = &'a Hash>) -> Self {
        hashes.for_each(|hash| self.0.update(hash.as_bytes()));
        self
    }

    pub(crate) fn end(self) -> Hash {
        Hash::from_bytes(self.0.finalize().into())
    }
}

/// The root of a binary Merkle tree over `leaves`. As in RFC 6962, the left subtree holds the largest power of two that is less
/// than the number of leaves. Leaves and inner nodes are hashed under different labels, so a leaf can never pass for an inner
/// node.
pub(crate) fn merkle(leaves: &[Hash]) -> Hash {
    match leaves {
        [] => Digest::new("cinnabar changes empty v1").end(),
        [leaf] => *leaf,
        _ => {
            let (left, right) = leaves.split_at(leaves.len().next_power_of_two() / 2);
            Digest::new("cinnabar changes node v1").hashes([merkle(left), merkle(right)].iter()).end()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_parts_do_not_run_into_each_other() {
        let one = Digest::new("l").add_part(b"ab").add_part(b"c").end();
        assert_ne!(one, Digest::new("l").add_part(b"a").add_part(b"bc").end());
        assert_ne!(one, Digest::new("la").add_part(b"b").add_part(b"c").end());
        assert_eq!(one, Digest::new("l").add_part(b"ab").add_part(b"c").end());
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
