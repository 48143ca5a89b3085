//! Tests of the locked file and its keepers. Real HSMs and TPMs need whole processes, and are in
//! `tests/tests/clients/keepers.rs`.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

mod crashes;
mod fixture;
mod programs;
mod slots;
