//! Leak detection: every test cluster stores a canary secret, which must never appear in plaintext (guarantee P2).
//!
//! A [`Canary`] is written once its cluster accepts writes, and searched for when the cluster is dropped. Every
//! process-level test therefore gets this check automatically.
//!
//! A [`Needle`] holds the encodings in which careless code could leak a secret: raw, escaped, hex, base64 at any
//! alignment, and a list of numbers. It also encodes a prefix and a suffix of the secret, to catch partial leaks.
//!
//! A [`Search`] scans for all needles in one pass. It covers strings, directory trees and process [`Memory`], which is
//! a superset of a core dump.
#![allow(clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod memory;
mod value;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    fs::{self, File},
    io::{self, ErrorKind, Read},
    path::{Path, PathBuf},
};

pub use memory::{Memory, PRIVILEGES_HINT};
pub use value::{Canary, random_alphanumeric, record_client_output};

/// Length of the prefix and suffix to search for. Long enough to rule out a chance match.
const PART_BYTES: usize = 12;
/// All-zero blocks of this size are skipped. Nodes preallocate their files, so most blocks are zero.
const BLOCK_BYTES: usize = 4096;
const CHUNK_BYTES: usize = 1 << 20;
/// Bytes reported on either side of a match.
const CONTEXT_BYTES: usize = 32;

/// A secret in every encoding to search for.
#[derive(Debug)]
pub struct Needle {
    name: &'static str,
    /// Pairs of encoding name and encoded bytes.
    forms: BTreeSet<(&'static str, Vec<u8>)>,
}

impl Needle {
    /// Computes all encodings of `secret`.
    ///
    /// # Panics
    /// If the secret is too short, or contains a zero byte (the search skips zeros).
    pub fn of(name: &'static str, secret: &[u8]) -> Self {
        assert!(secret.len() >= 2 * PART_BYTES && !secret.contains(&0), "{name} cannot be searched for");
        let parts = [secret, &secret[..PART_BYTES], &secret[secret.len() - PART_BYTES..]];
        Self { name, forms: parts.into_iter().flat_map(forms).collect() }
    }

    /// Returns each encoding with its name, so that a test can plant it and check that the search finds it.
    pub fn forms(&self) -> impl Iterator<Item = (&'static str, &[u8])> {
        self.forms.iter().map(|(form, bytes)| (*form, bytes.as_slice()))
    }
}

fn forms(part: &[u8]) -> Vec<(&'static str, Vec<u8>)> {
    let hex: String = part.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    });
    let numbers: Vec<_> = part.iter().map(u8::to_string).collect();

    let mut forms = vec![
        ("raw", part.to_vec()),
        ("hex", hex.to_uppercase().into_bytes()),
        ("hex", hex.into_bytes()),
        ("numbers", numbers.join(", ").into_bytes()),
        ("numbers", numbers.join(",").into_bytes()),
        ("escaped", part.escape_ascii().to_string().into_bytes()),
    ];

    if let Ok(text) = std::str::from_utf8(part) {
        let json = serde_json::to_string(text).expect("a text is JSON");
        forms.push(("JSON", json.trim_matches('"').as_bytes().to_vec()));
        forms.push(("Debug", text.escape_debug().to_string().into_bytes()));
    }

    for digits in [
        b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/",
        b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_",
    ] {
        forms.extend((0..3).map(|before| ("base64", base64(digits, before, part))));
    }
    forms
}

/// Returns the base64 digits that depend only on `part`, when `before` bytes precede it.
fn base64(digits: &[u8; 64], before: usize, part: &[u8]) -> Vec<u8> {
    let bytes = [&vec![0; before][..], part].concat();
    let bit = |index: usize| (bytes[index / 8] >> (7 - index % 8)) & 1;
    let whole = (before * 8).div_ceil(6)..bytes.len() * 8 / 6;
    whole
        .map(|digit| digits[usize::from((0..6).fold(0, |value, offset| value << 1 | bit(digit * 6 + offset)))])
        .collect()
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Leak {
    pub needle: &'static str,
    /// The encoding, such as `hex`.
    pub form: &'static str,
    /// The file, text or memory region that contains the match.
    pub location: String,
}

/// One encoding of one needle.
#[derive(Debug)]
struct Pattern {
    needle: &'static str,
    form: &'static str,
    bytes: Vec<u8>,
}

/// A multi-pattern search.
///
/// The scan samples two adjacent bytes every `stride` bytes. The stride is shorter than any pattern, so every
/// occurrence covers a sampled pair. Only the patterns that contain this pair are compared in full.
#[derive(Debug)]
pub struct Search {
    patterns: Vec<Pattern>,
    /// Maps a byte pair to its occurrences, as (pattern index, offset in the pattern).
    pairs: BTreeMap<[u8; 2], Vec<(usize, usize)>>,
    /// Fast membership test for the keys of `pairs`.
    known: Box<[bool; 1 << 16]>,
    stride: usize,
    longest: usize,
}

impl Search {
    /// Prepares a search for these needles. There must be at least one.
    pub fn new(needles: &[&Needle]) -> Self {
        let mut patterns = Vec::new();
        for needle in needles {
            for (form, bytes) in needle.forms() {
                patterns.push(Pattern { needle: needle.name, form, bytes: bytes.to_vec() });
            }
        }

        let lengths = || patterns.iter().map(|pattern| pattern.bytes.len());
        let shortest = lengths().min().expect("at least one needle");
        let longest = lengths().max().expect("at least one needle");
        let mut search =
            Self { patterns, pairs: BTreeMap::new(), known: Box::new([false; 1 << 16]), stride: shortest - 1, longest };

        for (index, pattern) in search.patterns.iter().enumerate() {
            for at in 0..search.stride {
                let pair = [pattern.bytes[at], pattern.bytes[at + 1]];
                search.known[pair_index(pair)] = true;
                search.pairs.entry(pair).or_default().push((index, at));
            }
        }
        search
    }

    /// Returns every match as (offset in `bytes`, pattern index).
    fn matches(&self, bytes: &[u8]) -> BTreeSet<(usize, usize)> {
        static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

        let mut matches = BTreeSet::new();
        for start in (0..bytes.len()).step_by(BLOCK_BYTES) {
            let end = (start + BLOCK_BYTES).min(bytes.len());
            // Patterns contain no zero byte, so no match overlaps an all-zero block.
            if bytes[start..end] == ZEROS[..end - start] {
                continue;
            }

            // Avoid iterators here: this loop scans every node's memory, in an unoptimised build.
            let mut at = start;
            let last = end.min(bytes.len() - 1);
            while at < last {
                let pair = [bytes[at], bytes[at + 1]];
                if self.known[pair_index(pair)] {
                    let matching = |(index, offset): &(usize, usize)| {
                        let start = at.checked_sub(*offset)?;
                        bytes[start..].starts_with(&self.patterns[*index].bytes).then_some((start, *index))
                    };
                    matches.extend(self.pairs.get(&pair).into_iter().flatten().filter_map(matching));
                }
                at += self.stride;
            }
        }
        matches
    }

    /// Searches `bytes`, and labels each match with `location`.
    pub fn bytes(&self, location: &str, bytes: &[u8]) -> BTreeSet<Leak> {
        self.matches(bytes).into_iter().map(|(_, index)| self.leak(index, location.to_owned())).collect()
    }

    fn leak(&self, index: usize, location: String) -> Leak {
        Leak { needle: self.patterns[index].needle, form: self.patterns[index].form, location }
    }

    /// Searches `source` until EOF. Returns the byte count, and the first match of each pattern with its context.
    /// Fails only if reading fails.
    pub fn stream(&self, location: &str, source: &mut impl Read) -> io::Result<(u64, BTreeSet<Leak>)> {
        let mut found = BTreeSet::new();
        let mut seen = BTreeSet::new();
        let mut bytes = vec![0; self.longest + CHUNK_BYTES];
        let mut kept = 0;
        let mut before = 0_u64;

        loop {
            let read = match source.read(&mut bytes[kept..]) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                read => read?,
            };
            if read == 0 {
                return Ok((before + kept as u64, found));
            }

            let filled = kept + read;
            for (at, index) in self.matches(&bytes[..filled]) {
                if seen.insert(index) {
                    let end = (at + self.patterns[index].bytes.len() + CONTEXT_BYTES).min(filled);
                    let around = bytes[at.saturating_sub(CONTEXT_BYTES)..end].escape_ascii();
                    found.insert(self.leak(index, format!("{location}, byte {}: {around}", before + at as u64)));
                }
            }

            // Carry the last bytes over to the next read, because a match may span two reads.
            kept = filled.min(self.longest - 1);
            bytes.copy_within(filled - kept..filled, 0);
            before += (filled - kept) as u64;
        }
    }

    /// Searches file names and contents recursively, skipping the contents of `except`. Returns the file count and all
    /// matches. Ignores files that are deleted concurrently, but panics on an unreadable file.
    pub fn dir(&self, dir: &Path, except: &[PathBuf]) -> (usize, BTreeSet<Leak>) {
        let mut files = 0;
        let mut found = BTreeSet::new();
        let mut dirs = vec![dir.to_owned()];

        while let Some(dir) = dirs.pop() {
            for entry in unless_deleted(fs::read_dir(&dir), &dir).into_iter().flatten() {
                let Some(entry) = unless_deleted(entry, &dir) else { continue };
                let path = entry.path();
                let Some(kind) = unless_deleted(entry.file_type(), &path) else { continue };
                let location = path.display().to_string();
                found.extend(self.bytes("a file's name", location.as_bytes()));

                if kind.is_dir() {
                    dirs.push(path);
                } else if kind.is_file() && !except.contains(&path) {
                    let Some(mut file) = unless_deleted(File::open(&path), &path) else { continue };
                    found.extend(self.stream(&location, &mut file).expect("a file can be read").1);
                    files += 1;
                } else if kind.is_file() {
                    files += 1;
                }
            }
        }

        (files, found)
    }
}

fn pair_index(pair: [u8; 2]) -> usize {
    usize::from(pair[0]) << 8 | usize::from(pair[1])
}

/// Maps `NotFound` to `None`, and panics on any other error.
fn unless_deleted<T>(result: io::Result<T>, path: &Path) -> Option<T> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        result => Some(result.unwrap_or_else(|error| panic!("{} cannot be searched: {error}", path.display()))),
    }
}

/// Formats one match per line.
pub fn format_leaks(found: &BTreeSet<Leak>) -> String {
    found.iter().map(|leak| format!("\n  {} as {} in {}", leak.needle, leak.form, leak.location)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &[u8] = b"Q7xh2Lp9Zt4Vb6Nm\"\\\n\xc3\xbcK3yr8Wd1Jf5Gs0Cq";

    #[test]
    fn search_finds_every_encoding_without_false_positives() {
        let needle = Needle::of("value", SECRET);
        let search = Search::new(&[&needle]);

        for (form, bytes) in needle.forms() {
            let text = [&b"before "[..], bytes, b" after"].concat();
            assert!(search.bytes("text", &text).iter().any(|leak| leak.form == form), "{form}");

            let mut blocks = vec![0; 3 * BLOCK_BYTES];
            blocks[2 * BLOCK_BYTES - 3..][..bytes.len()].copy_from_slice(bytes);
            assert!(!search.bytes("blocks", &blocks).is_empty(), "{form}");
        }

        assert_eq!(search.bytes("text", &[b'x'; 10_000]), BTreeSet::new());
        assert_eq!(search.bytes("text", b""), BTreeSet::new());
    }

    #[test]
    fn search_matches_at_any_offset_and_across_chunks() {
        let needle = Needle::of("value", SECRET);
        let search = Search::new(&[&needle]);

        for (form, bytes) in needle.forms() {
            for before in 0..2 * search.stride {
                let text = [&vec![b'-'; before][..], bytes].concat();
                assert!(
                    search.bytes("text", &text).iter().any(|leak| leak.form == form),
                    "{form} after {before} bytes"
                );
            }

            for before in [
                CHUNK_BYTES - 1,
                CHUNK_BYTES,
                CHUNK_BYTES + search.longest - 1,
                CHUNK_BYTES + search.longest - bytes.len() / 2,
            ] {
                let text = [&vec![0; before][..], bytes, b"after"].concat();
                let (read, found) = search.stream("stream", &mut &text[..]).unwrap();
                assert!(found.iter().any(|leak| leak.form == form), "{form} after {before} bytes");
                assert_eq!(read, text.len() as u64);
            }
        }
    }

    #[test]
    fn search_finds_coreutils_base64_at_every_alignment() {
        // Made with coreutils: printf '%sQ7xh2Lp9Zt4Vb6NmK3yr8Wd1Jf5Gs0Cq!' '' a ab | base64 -w0
        let search = Search::new(&[&Needle::of("value", b"Q7xh2Lp9Zt4Vb6NmK3yr8Wd1Jf5Gs0Cq")]);

        for text in [
            "UTd4aDJMcDladDRWYjZObUszeXI4V2QxSmY1R3MwQ3Eh",
            "YVE3eGgyTHA5WnQ0VmI2Tm1LM3lyOFdkMUpmNUdzMENxIQ==",
            "YWJRN3hoMkxwOVp0NFZiNk5tSzN5cjhXZDFKZjVHczBDcSE=",
        ] {
            assert!(search.bytes("text", text.as_bytes()).iter().any(|leak| leak.form == "base64"), "{text}");
        }
    }
}
