//! Tests the log, tables and snapshot files on a real file system.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "the helpers of tests fail as tests do")]

mod files;
