//! Tests an in-process gateway between a mock edge and an upstream that each test scripts byte by byte.
//! Tests that need a real edge or a separate process are in `tests/tests/whole/process/gateway.rs`.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

mod callers;
mod fixture;
mod pitfalls;
