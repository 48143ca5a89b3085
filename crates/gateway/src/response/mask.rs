//! Replaces keys by `*`, in a text or in a stream of chunks. The length stays the same, so `content-length` stays true.
//!
//! ```text
//! key:     sk-1234567890
//! chunks:  "bad key: sk-12"   "34567890!"
//! out:     "bad key: "        "*************!"
//! ```
//!
//! Upstreams repeat a caller's text, for example the name of an unknown model. If a part of a key were treated
//! differently from other text, a caller could begin with a well-known prefix and find the key byte by byte.
//!
//! **Invariants**
//! 1. Only a whole key is masked. Neither the bytes that are held back nor the time of a comparison show how much of a
//!    guess was right.
//! 2. The output does not depend on where the chunks were cut.
//! 3. An event of a stream ends in a line break and no key has one, so it passes at once.
//! 4. Case is ignored, because the names of headers arrive in lower case.

use std::ops::Range;

use bytes::Bytes;

use crate::key::Key;

/// A text is searched in blocks of this size. It is small in tests, so that matches cross blocks.
const BLOCK_BYTES: usize = if cfg!(test) { 4 } else { 128 };

pub(crate) struct Masker {
    keys: Vec<Key>,
    /// All keys consist of the usual characters, so any other character ends what might be a key.
    has_usual_keys: bool,
    /// The end of the last chunk, as it came.
    held: Vec<u8>,
    /// This many bytes of `held` belong to a match that began before them.
    held_masked: usize,
    pub(super) has_masked: bool,
}

impl Masker {
    pub(super) fn new(keys: Vec<Key>) -> Self {
        let has_usual_keys = keys.iter().flat_map(Key::expose).all(is_usual_in_keys);
        Self { keys, has_usual_keys, held: Vec::new(), held_masked: 0, has_masked: false }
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
        self.held_masked = matches
            .iter()
            .filter(|found| found.start <= cut)
            .map(|found| found.end.saturating_sub(cut))
            .max()
            .unwrap_or(0);
        self.has_masked |= !matches.is_empty();
        if matches.is_empty() { text } else { overwrite(&text, &matches).into() }.slice(..cut)
    }

    pub(super) fn count_held_bytes(&self) -> usize {
        self.held.len()
    }

    fn find_matches(&self, text: &[u8]) -> Vec<Range<usize>> {
        let mut matches = Vec::new();
        for key in self.keys.iter().map(Key::expose) {
            // Most places need no comparison. The time that this saves can tell only the first two bytes of a key.
            let start = read_start(key);
            let places = (text.len() + 1).saturating_sub(key.len());
            for first in (0..places).step_by(BLOCK_BYTES) {
                let block = first..places.min(first + BLOCK_BYTES);
                if has_start(&text[block.start..=block.end], start) {
                    let is_match = |run: &[u8]| read_start(run) == start && is_same_text(run, key);
                    matches.extend(block.map(|at| at..at + key.len()).filter(|run| is_match(&text[run.clone()])));
                }
            }
        }
        matches
    }

    /// Returns the first place from which the rest of the text could begin any key of this length and kind, or the
    /// length of the text.
    fn find_open_end(&self, text: &[u8]) -> usize {
        let held_max = self.keys.iter().map(|key| key.expose().len() - 1).max().unwrap_or(0);
        let may_be_in_key =
            |byte: &&u8| if self.has_usual_keys { is_usual_in_keys(byte) } else { !byte.is_ascii_control() };
        text.len() - text.iter().rev().take(held_max).take_while(may_be_in_key).count()
    }
}

/// These are the characters of a bearer token.
fn is_usual_in_keys(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~' | b'+' | b'/' | b'=')
}

/// Returns the first two bytes, without the bit that tells upper from lower case.
fn read_start(text: &[u8]) -> u16 {
    u16::from_le_bytes([text[0], text[1]]) | 0x2020
}

/// Tells if any two neighbours are this start. It never stops early, so the processor can check many at once.
fn has_start(text: &[u8], start: u16) -> bool {
    let [first, second] = start.to_le_bytes();
    text.iter()
        .zip(&text[1..])
        .fold(false, |found, (left, right)| found | ((left | 0x20 == first) & (right | 0x20 == second)))
}

/// Reads all bytes, wherever the first difference is.
fn is_same_text(left: &[u8], right: &[u8]) -> bool {
    left.iter()
        .zip(right)
        .fold(0_u8, |differences, (left, right)| differences | (left.to_ascii_lowercase() ^ right.to_ascii_lowercase()))
        == 0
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

    /// Masks the whole text in the simplest way.
    fn mask_slowly(keys: &[String], text: &str) -> Vec<u8> {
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
        /// So few characters make matches, overlaps and false starts frequent. The `!` is not usual in keys.
        #[test]
        fn stream_is_masked_like_the_whole_text_wherever_it_is_cut(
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
            prop_assert_eq!(out, mask_slowly(&keys, &chunks.concat()));
        }
    }
}
