//! The gRPC and REST front ends. Each call is authenticated, counted and rate-limited before an operation sees it.
//!
//! A gRPC call passes through `admission.rs`, which parses the call and identifies its caller. Then `services.rs` runs
//! its operation. REST has its own routes, but shares admission and the operations.

pub(crate) mod admission;
pub(crate) mod handed_over;
mod json;
pub(crate) mod large;
mod reflection;
pub(crate) mod rest;
pub(crate) mod serve;
pub(crate) mod services;
