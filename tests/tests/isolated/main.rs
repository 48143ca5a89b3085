//! Tests that each need their own process, which `scripts/test` provides: they count allocations or read records, or
//! replace the panic hook.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod fuzz;
mod read_counts;
