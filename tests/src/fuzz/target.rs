//! A fuzz target: a decoder, its seeds and its resource limits.

use std::fmt::Display;

use bytes::Bytes;

/// Allocation budget per input byte, including the round-trip check.
pub const BYTES_PER_BYTE: usize = 64;
/// Default fixed allocation budget. serde preallocates up to 1 MiB for a sequence, based on its declared length.
const EXTRA_BYTES: usize = 1 << 20;
/// Default maximum input length.
const LENGTH_MAX: usize = 8 << 10;
/// Default number of inputs in the test suite. Takes at most a second.
const SUITE_INPUTS: u64 = 2000;

/// The outcome of one input.
#[derive(Debug)]
pub enum Outcome {
    /// The decoder rejected the input with this message.
    Rejected(String),
    /// The decoder accepted the input. The text summarises the result.
    Read(String),
}

/// A decoder to fuzz, or a group of related decoders.
pub struct Target {
    /// The name of the target and of its corpus file.
    pub name: &'static str,
    /// Returns valid inputs to mutate.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Feeds one input to the decoder.
    pub run: fn(&[u8]) -> Outcome,
    /// Recomputes the checksums of a mutated input.
    pub repair: Option<fn(&mut [u8])>,
    /// A dictionary of strings to insert into inputs.
    pub words: &'static [&'static str],
    pub length_max: usize,
    /// Allocation budget that is independent of the input length.
    pub extra_bytes: usize,
    /// Input limit in the test suite. `scripts/fuzz` ignores it.
    pub suite_inputs: u64,
}

impl Target {
    pub(super) const fn new(name: &'static str, seeds: fn() -> Vec<Vec<u8>>, run: fn(&[u8]) -> Outcome) -> Self {
        Self {
            name,
            seeds,
            run,
            repair: None,
            words: &[],
            length_max: LENGTH_MAX,
            extra_bytes: EXTRA_BYTES,
            suite_inputs: SUITE_INPUTS,
        }
    }

    /// Creates an unregistered target, for testing the engine itself.
    pub const fn for_tests(name: &'static str, run: fn(&[u8]) -> Outcome) -> Self {
        Self::new(name, || vec![vec![0; 16]], run)
    }

    pub(super) const fn with_repair(self, repair: fn(&mut [u8])) -> Self {
        Self { repair: Some(repair), ..self }
    }

    pub(super) const fn with_words(self, words: &'static [&'static str]) -> Self {
        Self { words, ..self }
    }

    pub(super) const fn suite_inputs(self, suite_inputs: u64) -> Self {
        Self { suite_inputs, ..self }
    }

    pub(super) const fn with_limits(self, length_max: usize, extra_bytes: usize) -> Self {
        Self { length_max, extra_bytes, ..self }
    }
}

/// Like [`round_trip`], for a format whose crate exposes a combined decode-and-encode function.
pub(super) fn round_trip_form(name: &str, reread: fn(Bytes) -> Result<Bytes, String>, bytes: &[u8]) -> Outcome {
    match reread(Bytes::copy_from_slice(bytes)) {
        Ok(written) => {
            assert_eq!(reread(written.clone()).as_ref(), Ok(&written), "{name}: round trip changed the encoding");
            Outcome::Read(name.to_owned())
        }
        Err(error) => Outcome::Rejected(format!("{name}: {error}")),
    }
}

/// Decodes an input, encodes the result, and decodes that again. The second result must encode to the same bytes as the
/// first.
pub(super) fn round_trip<T, E: Display>(
    bytes: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, E>,
    encode: impl Fn(&T) -> Vec<u8>,
    kind: &str,
) -> Outcome {
    let read = match decode(bytes) {
        Ok(read) => read,
        Err(error) => return Outcome::Rejected(error.to_string()),
    };

    let written = encode(&read);
    match decode(&written) {
        Ok(again) => assert!(encode(&again) == written, "{kind}: round trip changed the encoding"),
        Err(error) => panic!("{kind}: the re-encoded value is rejected: {error}"),
    }
    Outcome::Read(format!("{kind} of {}", written.len()))
}
