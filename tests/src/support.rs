//! Fixtures and scenarios that several test targets share, by topic.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a test fails by panicking"
)]

pub mod access_log;
pub mod api;
pub mod applications;
pub mod apps;
pub mod at_rest;
pub mod canary;
pub mod clocks;
pub mod dashboard;
pub mod dev;
pub mod domains;
pub mod fleet;
pub mod holders;
pub mod manual;
pub mod matrix;
pub mod private_keys;
pub mod remote;
pub mod rendering;
pub mod repair;
pub mod restarts;
pub mod restores;
pub mod rollouts;
pub mod services;
pub mod shell;
pub mod stalls;
pub mod supervisor;
pub mod workers;
