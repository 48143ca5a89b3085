//! Replaces keys by `*`, in a text or in a stream of chunks. The length stays the same, so `content-length` stays true.
//!
//! ```text
//! key:     sk-1234567890
//! chunks:  "bad key sk-12"   "34567890!"
//! out:     "bad key "        "*************!"
//! ```
//!
//! **Invariants**
//! 1. The output does not depend on where the chunks were cut.
//! 2. Only bytes that could begin a match are held back. An event of a stream ends in a line break and no key has one, so it passes at once.
//! 3. Case is ignored, because the names of headers arrive in lower case.

use std::ops::Range;

use bytes::Bytes;

use crate::edge::Key;

/// Masking a shorter key would damage ordinary answers. The filter also reads this many bytes.
pub(crate) const KEY_BYTES_MIN: usize = 4;
/// A run of this many bytes of a key counts as a piece of it.
const PIECE_BYTES: usize = 8;
const FILTER_BITS: u32 = 12;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Match {
    Whole,
    Pieces,
}

pub(crate) struct Masker {
    keys: Vec<Key>,
    matching: Match,
    /// Has a bit for the first bytes of each pattern. So most places in a text need no comparison.
    filter: Box<[u64; 1 << (FILTER_BITS - 6)]>,
    /// The end of the last chunk, as it came.
    held: Vec<u8>,
    /// This many bytes of `held` belong to a match that began before them.
    held_masked: usize,
    pub(super) has_masked: bool,
}

impl Masker {
    pub(super) fn new(keys: Vec<Key>, matching: Match) -> Self {
        let mut filter = Box::new([0; _]);
        for bit in list_patterns(&keys, matching).filter_map(|pattern| pattern.first_chunk().map(choose_bit)) {
            filter[bit / 64] |= 1 << (bit % 64);
        }
        Self { keys, matching, filter, held: Vec::new(), held_masked: 0, has_masked: false }
    }

    pub(super) fn matching(self, matching: Match) -> Self {
        Self::new(self.keys, matching)
    }

    /// Returns none if the text has nothing to mask.
    pub(super) fn mask_text(&self, text: &[u8]) -> Option<Vec<u8>> {
        let matches = self.find_matches(text);
        (!matches.is_empty()).then(|| overwrite(text, &matches))
    }

    /// Takes the next chunk, and returns the bytes that may pass now.
    pub(super) fn mask_chunk(&mut self, chunk: Bytes, is_last: bool) -> Bytes {
        let text = if self.held.is_empty() { chunk } else { [&self.held, &chunk[..]].concat().into() };
        let mut matches = self.find_matches(&text);
        matches.extend((self.held_masked > 0).then_some(0..self.held_masked));
        let cut = if is_last { text.len() } else { self.find_open_end(&text) };
        self.held = text[cut..].to_vec();
        self.held_masked = matches.iter().filter(|found| found.start <= cut).map(|found| found.end.saturating_sub(cut)).max().unwrap_or(0);
        self.has_masked |= !matches.is_empty();
        if matches.is_empty() { text } else { overwrite(&text, &matches).into() }.slice(..cut)
    }

    pub(super) fn count_held_bytes(&self) -> usize {
        self.held.len()
    }

    fn find_matches(&self, text: &[u8]) -> Vec<Range<usize>> {
        let mut matches = Vec::new();
        for (at, start) in text.array_windows().enumerate() {
            let bit = choose_bit(start);
            if self.filter[bit / 64] & (1 << (bit % 64)) != 0 {
                let found = list_patterns(&self.keys, self.matching).filter(|pattern| begins_with(&text[at..], pattern));
                matches.extend(found.map(|pattern| at..at + pattern.len()).max_by_key(|found| found.end));
            }
        }
        matches
    }

    /// Returns the first place from which the rest of the text could become a match, or the length of the text.
    fn find_open_end(&self, text: &[u8]) -> usize {
        let open_at =
            |pattern: &[u8]| ((text.len() + 1).saturating_sub(pattern.len())..text.len()).find(|at| begins_with(pattern, &text[*at..]));
        list_patterns(&self.keys, self.matching).filter_map(open_at).min().unwrap_or(text.len())
    }
}

fn list_patterns(keys: &[Key], matching: Match) -> impl Iterator<Item = &[u8]> {
    keys.iter().map(Key::expose).flat_map(move |key| match matching {
        Match::Whole => key.windows(key.len()),
        Match::Pieces => key.windows(key.len().min(PIECE_BYTES)),
    })
}

/// Hashes the bytes by multiplying, without the bit that tells upper from lower case.
fn choose_bit(start: &[u8; KEY_BYTES_MIN]) -> usize {
    ((u32::from_le_bytes(*start) | 0x2020_2020).wrapping_mul(0x9e37_79b1) >> (32 - FILTER_BITS)) as usize
}

fn begins_with(text: &[u8], start: &[u8]) -> bool {
    text.len() >= start.len() && text.iter().zip(start).all(|(left, right)| left.eq_ignore_ascii_case(right))
}

fn overwrite(text: &[u8], matches: &[Range<usize>]) -> Vec<u8> {
    let mut masked = text.to_vec();
    matches.iter().for_each(|found| masked[found.clone()].fill(b'*'));
    masked
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn masker(keys: &[String], matching: Match) -> Masker {
        Masker::new(keys.iter().map(|key| Key::new(key.as_bytes(), 1).unwrap()).collect(), matching)
    }

    /// Masks the whole text in the simplest way.
    fn mask_slowly(keys: &[String], piece: usize, text: &str) -> Vec<u8> {
        let (lower, mut masked) = (text.to_lowercase(), text.as_bytes().to_vec());
        for key in keys.iter().map(|key| key.to_lowercase()) {
            let length = key.len().min(piece);
            for at in (0..text.len()).filter(|at| lower.get(*at..at + length).is_some_and(|run| key.contains(run))) {
                masked[at..at + length].fill(b'*');
            }
        }
        masked
    }

    proptest! {
        /// Two letters make matches, overlaps and false starts frequent.
        #[test]
        fn stream_is_masked_like_the_whole_text_wherever_it_is_cut(keys in vec("[aAb]{4,11}", 0..3), chunks in vec("[aAb]{0,14}\n?", 0..12)) {
            for (matching, piece) in [(Match::Whole, usize::MAX), (Match::Pieces, PIECE_BYTES)] {
                let (mut masker, mut out) = (masker(&keys, matching), Vec::new());
                for chunk in &chunks {
                    out.extend(masker.mask_chunk(chunk.clone().into(), false));
                    prop_assert!(!chunk.ends_with('\n') || masker.count_held_bytes() == 0);
                }
                out.extend(masker.mask_chunk(Bytes::new(), true));
                prop_assert_eq!(out, mask_slowly(&keys, piece, &chunks.concat()));
            }
        }
    }

    #[test]
    fn only_what_could_begin_the_key_is_held_back() {
        let mut masker = masker(&["sk-1234567890".to_owned()], Match::Whole);
        let out = ["bad key sk-12", "34567890! s", "o"].map(|chunk| masker.mask_chunk(chunk.into(), false));
        assert_eq!(out, ["bad key ", "*************! ", "so"]);
    }
}
