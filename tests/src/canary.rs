//! The canary: a marked secret that every cluster of processes carries, and that must never appear in the clear (P2).
//!
//! A [`Canary`] is written when its cluster begins to take writes, and searched for when the cluster ends. So every
//! test of whole processes makes this check, without a line of its own.
//!
//! A [`Needle`] has all forms in which a careless line of code could leave a secret: as it is, escaped, in hex, in
//! base64 at any alignment, and as a list of numbers. Its beginning and its end have these forms as well, so that a
//! part of the secret is found too.
//!
//! A [`Search`] looks for all needles at once: in texts, in every file of a directory, and in the memory of a process
//! ([`Memory`]), which is more than a core dump would hold.
#![allow(clippy::expect_used, clippy::panic, reason = "this is a test: it fails where it stands, and says so")]

mod memory;
mod value;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    fs::{self, File},
    io::{self, ErrorKind, Read},
    path::{Path, PathBuf},
};

pub use memory::{Memory, NEEDED};
pub use value::{Canary, hear, letters};

/// The length of the beginning and the end that are searched for. So many bytes do not match by chance.
const PART_BYTES: usize = 12;
/// Files are mostly zeros, because nodes allocate room ahead. Blocks of zeros of this size are skipped.
const BLOCK_BYTES: usize = 4096;
/// The most bytes that are read at once.
const CHUNK_BYTES: usize = 1 << 20;
/// The number of bytes that are shown before and after a sighting.
const AROUND_BYTES: usize = 32;

/// A secret in all forms that are searched for.
#[derive(Debug)]
pub struct Needle {
    name: &'static str,
    /// The bytes of each form, with the form's name.
    forms: BTreeSet<(&'static str, Vec<u8>)>,
}

impl Needle {
    /// Makes all forms of a secret.
    ///
    /// # Panics
    /// If the secret is too short to be searched for. Also if it has a zero byte, because the search skips zeros.
    pub fn of(name: &'static str, secret: &[u8]) -> Self {
        assert!(secret.len() >= 2 * PART_BYTES && !secret.contains(&0), "{name} cannot be searched for");
        let parts = [secret, &secret[..PART_BYTES], &secret[secret.len() - PART_BYTES..]];
        Self { name, forms: parts.into_iter().flat_map(forms).collect() }
    }

    /// Returns all forms with their names. A test plants them where a search must find them.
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

/// Returns the base64 digits that depend on `part` alone, if `before` bytes stand in front of it.
fn base64(digits: &[u8; 64], before: usize, part: &[u8]) -> Vec<u8> {
    let bytes = [&vec![0; before][..], part].concat();
    let bit = |place: usize| (bytes[place / 8] >> (7 - place % 8)) & 1;
    let whole = (before * 8).div_ceil(6)..bytes.len() * 8 / 6;
    whole
        .map(|digit| digits[usize::from((0..6).fold(0, |value, offset| value << 1 | bit(digit * 6 + offset)))])
        .collect()
}

/// A needle that was found.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sighting {
    pub needle: &'static str,
    /// The form in which it was found, such as `hex`.
    pub form: &'static str,
    /// The file, text or memory in which it was found.
    pub place: String,
}

/// One form of one needle.
#[derive(Debug)]
struct Wanted {
    needle: &'static str,
    form: &'static str,
    bytes: Vec<u8>,
}

/// A search for all needles at once.
///
/// It looks at two neighbouring bytes, and then moves on by `stride` bytes. The stride is so short that each form
/// contains such a pair, wherever it stands. A table says which forms have this pair, and at which offset. Only such
/// forms are compared in full.
#[derive(Debug)]
pub struct Search {
    wanted: Vec<Wanted>,
    /// For each pair of bytes, the number of every form that has it, and the offset in the form.
    pairs: BTreeMap<[u8; 2], Vec<(usize, usize)>>,
    /// True for the pairs that are in `pairs`. This is quicker than to look there.
    known: Box<[bool; 1 << 16]>,
    stride: usize,
    longest: usize,
}

impl Search {
    /// Prepares a search for these needles. There must be at least one.
    pub fn new(needles: &[&Needle]) -> Self {
        let wanted = |needle: &Needle| {
            let name = needle.name;
            needle
                .forms()
                .map(move |(form, bytes)| Wanted { needle: name, form, bytes: bytes.to_vec() })
                .collect::<Vec<_>>()
        };
        let wanted: Vec<_> = needles.iter().flat_map(|needle| wanted(needle)).collect();
        let shortest = wanted.iter().map(|wanted| wanted.bytes.len()).min().expect("something to look for");
        let longest = wanted.iter().map(|wanted| wanted.bytes.len()).max().expect("something to look for");
        let mut search =
            Self { wanted, pairs: BTreeMap::new(), known: Box::new([false; 1 << 16]), stride: shortest - 1, longest };
        for (number, wanted) in search.wanted.iter().enumerate() {
            for at in 0..search.stride {
                let pair = [wanted.bytes[at], wanted.bytes[at + 1]];
                search.known[number_of(pair)] = true;
                search.pairs.entry(pair).or_default().push((number, at));
            }
        }
        search
    }

    /// Returns each place in `bytes` where a form begins, with the number of the form.
    fn hits(&self, bytes: &[u8]) -> BTreeSet<(usize, usize)> {
        static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
        let mut hits = BTreeSet::new();
        for start in (0..bytes.len()).step_by(BLOCK_BYTES) {
            let end = (start + BLOCK_BYTES).min(bytes.len());
            // No form has a zero byte, so none reaches into a block of zeros.
            if bytes[start..end] == ZEROS[..end - start] {
                continue;
            }
            // This is a plain loop, because the memory of every node goes through it, and tests are built without
            // optimisation.
            let mut at = start;
            let last = end.min(bytes.len() - 1);
            while at < last {
                let pair = [bytes[at], bytes[at + 1]];
                if self.known[number_of(pair)] {
                    let matching = |(number, offset): &(usize, usize)| {
                        let start = at.checked_sub(*offset)?;
                        bytes[start..].starts_with(&self.wanted[*number].bytes).then_some((start, *number))
                    };
                    hits.extend(self.pairs.get(&pair).into_iter().flatten().filter_map(matching));
                }
                at += self.stride;
            }
        }
        hits
    }

    /// Searches `bytes`. Each sighting is said to be at `place`.
    pub fn bytes(&self, place: &str, bytes: &[u8]) -> BTreeSet<Sighting> {
        self.hits(bytes).into_iter().map(|(_, number)| self.sighting(number, place.to_owned())).collect()
    }

    fn sighting(&self, number: usize, place: String) -> Sighting {
        Sighting { needle: self.wanted[number].needle, form: self.wanted[number].form, place }
    }

    /// Searches everything that `source` gives. Returns the number of bytes, and the first sighting of each form
    /// together with the bytes around it. The only errors are those of the source.
    pub fn stream(&self, place: &str, source: &mut impl Read) -> io::Result<(u64, BTreeSet<Sighting>)> {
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
            for (at, number) in self.hits(&bytes[..filled]) {
                if seen.insert(number) {
                    let end = (at + self.wanted[number].bytes.len() + AROUND_BYTES).min(filled);
                    let around = bytes[at.saturating_sub(AROUND_BYTES)..end].escape_ascii();
                    found.insert(self.sighting(number, format!("{place}, byte {}: {around}", before + at as u64)));
                }
            }
            // Keep the end, because a form may go on in the next read.
            kept = filled.min(self.longest - 1);
            bytes.copy_within(filled - kept..filled, 0);
            before += (filled - kept) as u64;
        }
    }

    /// Searches the names and contents of all files below a directory. Of the files in `except` it searches only the
    /// names. Returns the number of files, and all sightings. Files that vanish meanwhile are skipped, but a file that
    /// cannot be read fails the test.
    pub fn dir(&self, dir: &Path, except: &[PathBuf]) -> (usize, BTreeSet<Sighting>) {
        let mut files = 0;
        let mut found = BTreeSet::new();
        let mut dirs = vec![dir.to_owned()];
        while let Some(dir) = dirs.pop() {
            for entry in there(fs::read_dir(&dir), &dir).into_iter().flatten() {
                let Some(entry) = there(entry, &dir) else { continue };
                let path = entry.path();
                let Some(kind) = there(entry.file_type(), &path) else { continue };
                let place = path.display().to_string();
                found.extend(self.bytes("a file's name", place.as_bytes()));
                if kind.is_dir() {
                    dirs.push(path);
                } else if kind.is_file() && !except.contains(&path) {
                    let Some(mut file) = there(File::open(&path), &path) else { continue };
                    found.extend(self.stream(&place, &mut file).expect("a file can be read").1);
                    files += 1;
                } else if kind.is_file() {
                    files += 1;
                }
            }
        }
        (files, found)
    }
}

fn number_of(pair: [u8; 2]) -> usize {
    usize::from(pair[0]) << 8 | usize::from(pair[1])
}

/// Returns none if the file has vanished meanwhile. Any other error fails the test.
fn there<T>(result: io::Result<T>, path: &Path) -> Option<T> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        result => Some(result.unwrap_or_else(|error| panic!("{} cannot be searched: {error}", path.display()))),
    }
}

/// Writes each sighting on a line of its own.
pub fn places(found: &BTreeSet<Sighting>) -> String {
    found.iter().map(|sighting| format!("\n  {} as {} in {}", sighting.needle, sighting.form, sighting.place)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &[u8] = b"Q7xh2Lp9Zt4Vb6Nm\"\\\n\xc3\xbcK3yr8Wd1Jf5Gs0Cq";

    #[test]
    fn search_finds_each_form_in_the_midst_and_across_blocks_and_nothing_else() {
        let needle = Needle::of("value", SECRET);
        let search = Search::new(&[&needle]);
        for (form, bytes) in needle.forms() {
            let text = [&b"before "[..], bytes, b" after"].concat();
            assert!(search.bytes("text", &text).iter().any(|sighting| sighting.form == form), "{form}");
            let mut blocks = vec![0; 3 * BLOCK_BYTES];
            blocks[2 * BLOCK_BYTES - 3..][..bytes.len()].copy_from_slice(bytes);
            assert!(!search.bytes("blocks", &blocks).is_empty(), "{form}");
        }
        assert_eq!(search.bytes("text", &[b'x'; 10_000]), BTreeSet::new());
        assert_eq!(search.bytes("text", b""), BTreeSet::new());
    }

    #[test]
    fn search_finds_each_form_at_every_offset_and_across_the_chunks_of_a_stream() {
        let needle = Needle::of("value", SECRET);
        let search = Search::new(&[&needle]);
        for (form, bytes) in needle.forms() {
            for before in 0..2 * search.stride {
                let text = [&vec![b'-'; before][..], bytes].concat();
                assert!(
                    search.bytes("text", &text).iter().any(|sighting| sighting.form == form),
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
                assert!(found.iter().any(|sighting| sighting.form == form), "{form} after {before} bytes");
                assert_eq!(read, text.len() as u64);
            }
        }
    }

    #[test]
    fn search_finds_base64_as_others_write_it_at_every_alignment() {
        // Made with coreutils: printf '%sQ7xh2Lp9Zt4Vb6NmK3yr8Wd1Jf5Gs0Cq!' '' a ab | base64 -w0
        let search = Search::new(&[&Needle::of("value", b"Q7xh2Lp9Zt4Vb6NmK3yr8Wd1Jf5Gs0Cq")]);
        for text in [
            "UTd4aDJMcDladDRWYjZObUszeXI4V2QxSmY1R3MwQ3Eh",
            "YVE3eGgyTHA5WnQ0VmI2Tm1LM3lyOFdkMUpmNUdzMENxIQ==",
            "YWJRN3hoMkxwOVp0NFZiNk5tSzN5cjhXZDFKZjVHczBDcSE=",
        ] {
            assert!(search.bytes("text", text.as_bytes()).iter().any(|sighting| sighting.form == "base64"), "{text}");
        }
    }
}
