//! Tests that each need their own process, which `scripts/test` provides: the fuzzer counts allocations and replaces
//! the panic hook.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod fuzz;
