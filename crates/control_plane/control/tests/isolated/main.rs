//! Tests that each need their own process, which `scripts/test` provides: they read the global allocator or metrics
//! recorder.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod allocations;
#[allow(dead_code, unused_imports, reason = "the other test targets use the rest")]
#[path = "../harness/mod.rs"]
mod harness;
mod rates;
mod reminders;
