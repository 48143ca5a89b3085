//! gRPC and REST requests arrive here. Each call is identified, counted and limited before an operation sees it.

pub(crate) mod call;
pub(crate) mod caller;
pub(crate) mod door;
pub(crate) mod handed_over;
pub(crate) mod limits;
pub(crate) mod permissions;
pub(crate) mod rest;
pub(crate) mod run;
pub(crate) mod serve;
pub(crate) mod services;
