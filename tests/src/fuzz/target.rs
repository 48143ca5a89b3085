//! A fuzz target is a decoder with inputs to start from and the bounds that it must keep.

use std::fmt::Display;

use bytes::Bytes;

/// An input may cause this many bytes to be allocated for each of its own. This includes reading it again and
/// comparing.
pub const BYTES_PER_BYTE: usize = 64;
/// An input of any length may allocate this much more. serde reserves up to 1 MiB for a sequence because it believes
/// the claimed length.
const EXTRA_BYTES: usize = 1 << 20;
/// No input is longer than this, unless a target sets its own maximum.
const LENGTH_MAX: usize = 8 << 10;
/// The test suite runs this many inputs, unless a target sets its own number. This takes a second at most.
const SUITE_INPUTS: u64 = 2000;

/// The outcome of one input.
#[derive(Debug)]
pub enum Seen {
    /// The decoder rejected it with this message.
    Rejected(String),
    /// The decoder read it. The text says in a few words what it found.
    Read(String),
}

/// One decoder, or several of one kind.
pub struct Target {
    /// This also names the file of its corpus.
    pub name: &'static str,
    /// The files of the decoders that it feeds. Paths are relative to `crates`.
    pub reads: &'static [&'static str],
    /// Makes the valid inputs to start from.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Feeds one input to the decoder.
    pub run: fn(&[u8]) -> Seen,
    /// Corrects the checksums in a changed input.
    pub repair: Option<fn(&mut [u8])>,
    /// Pieces of text to insert into inputs.
    pub words: &'static [&'static str],
    /// No input is longer than this.
    pub length_max: usize,
    /// An input may allocate this many bytes whatever its length.
    pub extra_bytes: usize,
    /// The test suite stops after this many inputs. `scripts/fuzz` goes on.
    pub suite_inputs: u64,
}

impl Target {
    pub(super) const fn new(
        name: &'static str,
        reads: &'static [&'static str],
        seeds: fn() -> Vec<Vec<u8>>,
        run: fn(&[u8]) -> Seen,
    ) -> Self {
        Self {
            name,
            reads,
            seeds,
            run,
            repair: None,
            words: &[],
            length_max: LENGTH_MAX,
            extra_bytes: EXTRA_BYTES,
            suite_inputs: SUITE_INPUTS,
        }
    }

    /// Makes a target that is in no table, to test the engine itself.
    pub const fn for_tests(name: &'static str, run: fn(&[u8]) -> Seen) -> Self {
        Self::new(name, &[], || vec![vec![0; 16]], run)
    }

    pub(super) const fn repaired(self, repair: fn(&mut [u8])) -> Self {
        Self { repair: Some(repair), ..self }
    }

    pub(super) const fn with_words(self, words: &'static [&'static str]) -> Self {
        Self { words, ..self }
    }

    pub(super) const fn suite_inputs(self, suite_inputs: u64) -> Self {
        Self { suite_inputs, ..self }
    }

    pub(super) const fn up_to(self, length_max: usize, extra_bytes: usize) -> Self {
        Self { length_max, extra_bytes, ..self }
    }
}

/// Decodes an input of a format that a crate offers for this test, and encodes the result. That must be decoded and
/// encoded to the same bytes again.
pub(super) fn reread_form(name: &str, reread: fn(Bytes) -> Result<Bytes, String>, bytes: &[u8]) -> Seen {
    match reread(Bytes::copy_from_slice(bytes)) {
        Ok(written) => {
            assert_eq!(
                reread(written.clone()).as_ref(),
                Ok(&written),
                "{name}: what was read and written reads as another"
            );
            Seen::Read(name.to_owned())
        }
        Err(error) => Seen::Rejected(format!("{name}: {error}")),
    }
}

/// Decodes an input, encodes the result, and decodes that again. The second result must encode to the same bytes as the
/// first.
pub(super) fn reread<T, E: Display>(
    bytes: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, E>,
    encode: impl Fn(&T) -> Vec<u8>,
    kind: &str,
) -> Seen {
    let read = match decode(bytes) {
        Ok(read) => read,
        Err(error) => return Seen::Rejected(error.to_string()),
    };
    let written = encode(&read);
    match decode(&written) {
        Ok(again) => assert!(encode(&again) == written, "{kind}: what was read, written and read again is another"),
        Err(error) => panic!("{kind}: what was read and written again is refused: {error}"),
    }
    Seen::Read(format!("{kind} of {}", written.len()))
}
