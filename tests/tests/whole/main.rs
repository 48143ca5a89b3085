//! Quick tests of real processes and clusters. `cargo test` runs them as threads of one process, so they need no
//! third-party programs and change no process-wide state.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod api;
mod cluster;
mod fuzz_coverage;
mod guarantees;
mod process;
mod released;
