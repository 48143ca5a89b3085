//! Tests of whole processes, clusters and foreign clients, and the fuzz targets. They share a binary, because every
//! further one would link the whole product again.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    reason = "this is a test: it fails where it stands, and says so"
)]

#[path = "clients/main.rs"]
mod clients;
#[path = "cluster/main.rs"]
mod cluster;
mod fuzz;
#[path = "process/main.rs"]
mod process;

use process::first_minutes;
