//! A mutation fuzzer for every decoder of files, messages and configuration.
//!
//! A [`Target`] provides valid seeds for a decoder, and runs one input through it. [`fuzz`] mutates the
//! seeds by flipping bits, changing lengths and numbers, truncating and splicing. Checksums would stop most mutations
//! before the decoder, so a target can recompute them ([`Target::repair`]). An input that triggers new behaviour, such
//! as a different error, is kept for further mutation. This guides the search without coverage instrumentation.
//!
//! **Invariants** for every input
//! 1. The decoder does not panic.
//! 2. It allocates at most [`BYTES_PER_BYTE`] times the input length, plus [`Target::extra_bytes`]. Freed allocations
//!    count too, so this also bounds the work. A large length field in a short input must stay cheap.
//! 3. The decoded value survives encoding and decoding again (`round_trip`).
//!
//! The random seed determines the inputs and their order; the clock only decides when to stop. A failing input is
//! minimised and printed as hex. After fixing the bug, add that line to `tests/corpus/TARGET.txt`, which every run
//! replays first.
#![allow(clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod audits;
mod backups;
mod connections;
mod corpus;
mod engine;
mod feeds;
mod identity;
mod issuers;
mod logs;
mod mutate;
mod peers;
mod protocol;
mod random;
mod replicated;
mod rest;
mod sealed;
mod settings;
mod target;
mod texts;
mod vault;

pub use corpus::{file as corpus_file, hex, load_corpus};
pub use engine::{Plan, Report, fuzz, run_input};
pub use protocol::{descriptors, messages};
pub use rest::stop_node;
use target::round_trip;
pub use target::{BYTES_PER_BYTE, Outcome, Target};

pub fn targets() -> Vec<&'static Target> {
    let all = [
        replicated::TARGETS,
        sealed::TARGETS,
        logs::TARGETS,
        peers::TARGETS,
        feeds::TARGETS,
        backups::TARGETS,
        audits::TARGETS,
        protocol::TARGETS,
        rest::TARGETS,
        identity::TARGETS,
        issuers::TARGETS,
        settings::TARGETS,
        connections::TARGETS,
        vault::TARGETS,
        texts::TARGETS,
    ];
    all.into_iter().flatten().collect()
}

pub fn target(name: &str) -> Option<&'static Target> {
    targets().into_iter().find(|target| target.name == name)
}
