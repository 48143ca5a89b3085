//! Tests whole control nodes on real sockets, TLS and disks, through the public API.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "helpers of tests fail as tests do")]
mod again;
mod audit;
mod browse;
mod cluster;
mod deleted;
mod departures;
mod description;
mod doctor;
mod enrolment;
#[path = "../harness/mod.rs"]
mod harness;
mod health;
mod http;
mod issuers;
mod levels;
mod life;
mod listeners;
mod lookups;
mod members;
mod mutations;
mod pages;
mod requests;
mod rest;
mod rest_bindings;
mod retries;
mod rollouts;
mod rotation;
mod search;
mod snapshots;
mod together;
mod tokens;
mod usage;
mod workers;
mod writes;
