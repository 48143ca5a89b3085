//! Tests of real processes and clusters that belong to the full tier. `scripts/test --full` and `scripts/drill` run
//! them.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod api;
mod cluster;
mod process;
