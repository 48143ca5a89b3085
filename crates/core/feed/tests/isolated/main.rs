//! Tests that each need their own process, which `scripts/test` provides: they measure the process's resident memory.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

#[allow(dead_code, unused_imports, unreachable_pub, reason = "shared with the `feed` test target, which uses the rest")]
#[path = "../feed/harness/mod.rs"]
mod harness;
mod memory;

/// A node's allocator. That of the C library would keep freed memory for each of sled's threads.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
