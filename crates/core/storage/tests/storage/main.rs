//! Tests the log and snapshot files on a real file system.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "test helpers panic on failure")]

mod files;
