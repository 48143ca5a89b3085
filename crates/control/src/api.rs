//! gRPC and REST requests arrive here. Each call is identified, counted and limited before an operation sees it.
//!
//! A gRPC call passes `admission.rs`, which reads its [`call::Call`] and finds its [`caller::Caller`]. Then
//! `services.rs` runs its [`operation::Operation`]. REST has its own routes between the same two ends.

pub(crate) mod admission;
pub(crate) mod call;
pub(crate) mod caller;
pub(crate) mod handed_over;
pub(crate) mod large;
pub(crate) mod limits;
pub(crate) mod need;
pub(crate) mod operation;
pub(crate) mod rest;
pub(crate) mod rpcs;
pub(crate) mod serve;
pub(crate) mod services;
