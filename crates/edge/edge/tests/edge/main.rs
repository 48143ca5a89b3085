//! Tests whole edges on real sockets, TLS and disks. Their control plane runs in the same process.

#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests fail as tests do")]

mod cluster;
mod generations;
mod large;
mod restart;
mod serve;
mod trouble;
