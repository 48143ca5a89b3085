//! gRPC and REST requests arrive here. Each call is identified, counted and limited before an operation sees it.
//!
//! A gRPC call passes `door.rs`, which reads its [`call::Call`] and finds its [`caller::Caller`]. The tables in `services.rs` name its
//! operation, and `run.rs` runs that. REST has its own routes between the same two ends.

pub(crate) mod call;
pub(crate) mod caller;
pub(crate) mod door;
pub(crate) mod handed_over;
pub(crate) mod large;
pub(crate) mod limits;
pub(crate) mod permissions;
pub(crate) mod rest;
pub(crate) mod run;
pub(crate) mod serve;
pub(crate) mod services;
