//! Quick and heavy tests that need third-party programs, such as wrangler, curl or Python. `scripts/test --extra`
//! installs the programs and runs the quick tests.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod access_from_git;
mod access_log;
mod alerts;
mod applications;
mod clocks;
mod command_line;
mod dashboard;
mod examples;
mod filters;
mod gateway;
mod gateway_page;
mod https;
mod imports;
mod json;
mod keepers;
mod kubernetes;
mod libraries;
mod miniflare;
mod mixed_fleet;
mod openapi;
mod people;
mod power;
mod proxies;
mod recipes;
mod remote;
mod rollouts;
mod rotator;
mod runner;
mod runtime;
mod sdks;
mod seeds;
mod socket;
mod supervisor;
mod vault;
mod worker_guide;
mod workers;
mod wrangler;
mod writers;
