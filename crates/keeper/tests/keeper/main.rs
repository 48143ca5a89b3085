//! Tests of the locked file and its keepers. Real HSMs and TPMs need whole processes, and are in
//! `tests/tests/cluster/keepers.rs`.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    reason = "this is a test: it fails where it stands, and says so"
)]

mod crashes;
mod fixture;
mod programs;
mod slots;
