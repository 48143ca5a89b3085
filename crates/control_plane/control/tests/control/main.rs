//! Tests whole control nodes on real sockets, TLS and disks, through the public API.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "helpers of tests fail as tests do")]
mod audit;
mod backups;
mod browse;
mod cached_lists;
mod cluster;
mod deleted;
mod departures;
mod doctor;
mod enrolment;
mod etags;
#[path = "../harness/mod.rs"]
mod harness;
mod health;
mod http;
mod issuers;
mod levels;
mod lifecycle;
mod listeners;
mod lookups;
mod members;
mod mutations;
mod openapi;
mod pages;
mod requests;
mod rest;
mod rest_bindings;
mod rest_retries;
mod retries;
mod rollouts;
mod rotation;
mod search;
mod set_values;
mod store_watches;
mod store_writes;
mod tokens;
mod usage;
mod workers;
mod writes;
