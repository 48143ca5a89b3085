//! A gateway in this process, between a stand-in for the edge and an upstream that each test plays byte by byte.
//! `tests/tests/process/gateway.rs` has what needs a real edge or a process.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    reason = "this is a test: it fails where it stands, and says so"
)]

mod callers;
mod fixture;
mod sharp_edges;
