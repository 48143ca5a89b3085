//! Feeds every decoder of stored, sent or configured bytes with changed copies of valid inputs.
//!
//! A [`Target`] names the files whose decoders it feeds, has valid inputs to start from, and runs one input. [`fuzz`]
//! changes these inputs: it flips bits, changes lengths and numbers, cuts, and splices. A checksum would hide most
//! changes from the decoder behind it, so targets can correct their checksums afterwards ([`Target::repair`]). An input
//! that shows new behaviour, such as another error or outcome, is kept and changed further. This guides the search
//! without an instrumented build.
//!
//! **Invariants** of each input
//! 1. It causes no panic.
//! 2. It allocates at most [`BYTES_PER_BYTE`] times its own length and [`Target::extra_bytes`]. This counts everything
//!    that is allocated, even if it is freed at once, so it also bounds the work. A large length in a short input must
//!    not cost more than the input itself.
//! 3. Reading it, writing the result and reading that again gives the same (`reread`).
//!
//! The same seed makes the same inputs in the same order. The clock only decides when to stop. An input that fails is
//! made smaller and printed as hex. Once the fault is fixed, add it as a line to `tests/corpus/TARGET.txt`. Every run
//! begins with the inputs in that file.
#![allow(clippy::expect_used, clippy::panic, reason = "this is a test: it fails where it stands, and says so")]

mod audits;
mod backups;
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
mod vault;

pub use corpus::{committed, file as corpus_file, hex};
pub use engine::{Plan, Report, fuzz};
pub use protocol::{descriptors, messages};
pub use rest::end_node;
use target::reread;
pub use target::{BYTES_PER_BYTE, Seen, Target};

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
        vault::TARGETS,
    ];
    all.into_iter().flatten().collect()
}

pub fn target(name: &str) -> Option<&'static Target> {
    targets().into_iter().find(|target| target.name == name)
}
