//! The gRPC and REST front ends. Each call is authenticated, counted and rate-limited before an operation sees it.
//!
//! A gRPC call passes through `admission.rs`, which parses its [`call::Call`] and identifies its [`caller::Caller`].
//! Then `services.rs` runs its [`operation::Operation`]. REST has its own routes, but shares admission and the
//! operations.

pub(crate) mod admission;
pub(crate) mod call;
pub(crate) mod caller;
pub(crate) mod handed_over;
pub(crate) mod large;
pub(crate) mod limits;
pub(crate) mod need;
pub(crate) mod operation;
mod reflection;
pub(crate) mod rest;
pub(crate) mod rpcs;
pub(crate) mod serve;
pub(crate) mod services;
mod supervise;
