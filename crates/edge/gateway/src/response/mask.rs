//! Replaces keys with `*`, in a text or a stream of chunks. The length is preserved, so `content-length` stays valid.
//!
//! ```text
//! key:     sk-1234567890
//! chunks:  "bad key: sk-12"   "34567890!"
//! out:     "bad key: "        "*************!"
//! ```
//!
//! Upstreams echo a caller's input, for example the name of an unknown model. If part of a key were treated differently
//! from other text, a caller could start from a well-known prefix and recover the key byte by byte.
//!
//! **Invariants**
//! 1. Only a whole key is masked. Neither the bytes that are held back nor the time of a comparison show how much of a
//!    guess was right.
//! 2. The output does not depend on chunk boundaries.
//! 3. A server-sent event ends in a newline, which no key contains, so it is forwarded immediately.
//! 4. Matching ignores case, because header names arrive in lower case.

use std::ops::Range;

use bytes::Bytes;

use crate::key::Key;

/// A text is searched in blocks of this size. It is small in tests, so that matches cross blocks.
const BLOCK_BYTES: usize = if cfg!(test) { 4 } else { 128 };

pub(crate) struct Masker {
    keys: Vec<Key>,
    /// Whether all keys consist of bearer token characters. If so, any other character terminates a possible key.
    has_only_token_chars: bool,
    /// The last bytes of the previous chunk, unmasked. They are held back, because a key may start in them.
    held: Vec<u8>,
    /// The number of leading bytes of `held` that must be masked, because they end a key that was already found.
    held_masked: usize,
    pub(super) has_masked: bool,
}

impl Masker {
    pub(super) fn new(keys: Vec<Key>) -> Self {
        let has_only_token_chars = keys.iter().flat_map(Key::expose).all(is_token_char);
        Self { keys, has_only_token_chars, held: Vec::new(), held_masked: 0, has_masked: false }
    }

    /// Returns a copy of the text with all keys masked, or `None` if it contains no key.
    pub(super) fn mask_text(&self, text: &[u8]) -> Option<Vec<u8>> {
        let matches = self.find_matches(text);
        (!matches.is_empty()).then(|| overwrite(text, &matches))
    }

    /// Consumes the next chunk, and returns the bytes that are safe to forward.
    pub(super) fn mask_chunk(&mut self, chunk: Bytes, is_last: bool) -> Bytes {
        let text = if self.held.is_empty() { chunk } else { [&self.held, &chunk[..]].concat().into() };
        let mut matches = self.find_matches(&text);
        if self.held_masked > 0 {
            matches.push(0..self.held_masked);
        }

        // Hold back the last bytes if a key could start in them and continue into the next chunk.
        let cut = if is_last { text.len() } else { self.find_holdback_start(&text) };
        self.held = text[cut..].to_vec();
        self.held_masked = matches
            .iter()
            .filter(|found| found.start <= cut)
            .map(|found| found.end.saturating_sub(cut))
            .max()
            .unwrap_or(0);

        self.has_masked |= !matches.is_empty();
        let masked = if matches.is_empty() { text } else { overwrite(&text, &matches).into() };
        masked.slice(..cut)
    }

    pub(super) fn count_held_bytes(&self) -> usize {
        self.held.len()
    }

    fn find_matches(&self, text: &[u8]) -> Vec<Range<usize>> {
        let mut matches = Vec::new();
        for key in self.keys.iter().map(Key::expose) {
            // Skip offsets that do not match the key's first two bytes. Timing can therefore reveal at most those two
            // bytes.
            let prefix = folded_prefix(key);
            let offset_count = (text.len() + 1).saturating_sub(key.len());

            for first in (0..offset_count).step_by(BLOCK_BYTES) {
                let block = first..offset_count.min(first + BLOCK_BYTES);
                if contains_prefix(&text[block.start..=block.end], prefix) {
                    let is_match = |run: &[u8]| folded_prefix(run) == prefix && constant_time_eq_ignore_case(run, key);
                    matches.extend(block.map(|at| at..at + key.len()).filter(|run| is_match(&text[run.clone()])));
                }
            }
        }
        matches
    }

    /// Returns the first offset from which the rest of the text could be the start of a key, judging only by length and
    /// character set. Returns the length of the text if there is none.
    fn find_holdback_start(&self, text: &[u8]) -> usize {
        let held_max = self.keys.iter().map(|key| key.expose().len() - 1).max().unwrap_or(0);
        let may_be_in_key =
            |byte: &&u8| if self.has_only_token_chars { is_token_char(byte) } else { !byte.is_ascii_control() };
        text.len() - text.iter().rev().take(held_max).take_while(may_be_in_key).count()
    }
}

/// Whether the byte is valid in a bearer token.
fn is_token_char(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~' | b'+' | b'/' | b'=')
}

/// Returns the first two bytes, with the ASCII case bit set.
fn folded_prefix(text: &[u8]) -> u16 {
    u16::from_le_bytes([text[0], text[1]]) | 0x2020
}

/// Whether any two adjacent bytes match `prefix`. There is no early exit, so the loop can be vectorised.
fn contains_prefix(text: &[u8], prefix: u16) -> bool {
    let [first, second] = prefix.to_le_bytes();
    text.iter()
        .zip(&text[1..])
        .fold(false, |found, (left, right)| found | ((left | 0x20 == first) & (right | 0x20 == second)))
}

/// Compares every byte, regardless of where the first difference is.
fn constant_time_eq_ignore_case(left: &[u8], right: &[u8]) -> bool {
    left.iter()
        .zip(right)
        .fold(0_u8, |differences, (left, right)| differences | (left.to_ascii_lowercase() ^ right.to_ascii_lowercase()))
        == 0
}

fn overwrite(text: &[u8], matches: &[Range<usize>]) -> Vec<u8> {
    let mut masked = text.to_vec();
    for found in matches {
        masked[found.clone()].fill(b'*');
    }
    masked
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// A simple reference implementation.
    fn mask_naively(keys: &[String], text: &str) -> Vec<u8> {
        let lower = text.to_lowercase();
        let mut masked = text.as_bytes().to_vec();
        for key in keys.iter().map(|key| key.to_lowercase()) {
            for at in (0..text.len()).filter(|at| lower[*at..].starts_with(&key)) {
                masked[at..at + key.len()].fill(b'*');
            }
        }
        masked
    }

    proptest! {
        /// The small alphabet makes matches, overlaps and partial matches frequent. `!` is not a token character.
        #[test]
        fn masking_is_independent_of_chunk_boundaries(
            keys in vec("[aAb]{2,4}!?[aAb]{2}", 0..3),
            chunks in vec("[aAb]{0,9}!?[aAb]{0,3}\n?", 0..12),
        ) {
            let mut masker = Masker::new(keys.iter().map(|key| Key::new(key.as_bytes(), 1).unwrap()).collect());

            let mut out: Vec<u8> = Vec::new();
            for chunk in &chunks {
                out.extend(masker.mask_chunk(chunk.clone().into(), false));
                prop_assert!(!chunk.ends_with('\n') || masker.count_held_bytes() == 0);
            }
            out.extend(masker.mask_chunk(Bytes::new(), true));

            prop_assert_eq!(out, mask_naively(&keys, &chunks.concat()));
        }
    }
}
