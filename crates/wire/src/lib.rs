//! This crate defines what nodes and clients send each other: the code generated from `proto`, checked conversions to `types`, and the
//! public error.
//!
//! [`v1`] is the public API, and [`internal`] is the protocol between nodes. A message may come from anyone, so a service first parses it
//! with the functions of [`parse`]. Each refusal names the field. Errors leave a node as [`PublicError`], and one table gives each
//! [`ErrorKind`] its gRPC code, HTTP status, exit code and advice.
//!
//! **Invariants**
//! 1. The `Debug` output of a message that carries a plaintext or a token shows its length and never its content.
//! 2. The table has each error kind once. A kind that is sent through a gRPC status arrives as the same kind.
//! 3. No text that is made here repeats what a caller sent in a field for values or tokens.
//!
//! Records, change sets and statements travel here as opaque bytes. The crate `state` defines their formats.

#[cfg(test)]
mod carriers;
mod codec;
mod edits;
mod error;
pub mod frames;
mod generated;
mod kind;
mod limits;
pub mod parse;
pub mod reason;
mod redact;
mod reply;
mod timeout;

pub use error::{ERROR_METADATA, PublicError, REQUEST_ID_METADATA, TOKEN_EXPIRY_METADATA, TRUST_METADATA};
pub use generated::{Change, DESCRIPTORS, internal, v1};
pub use kind::ErrorKind;
pub use limits::{FEED_MESSAGE_BYTES_MAX, GET_MANY_MAX, LOOKUP_REPLY_BYTES_MAX, PAGE_MAX, PAGE_USUAL, REQUEST_BYTES_MAX};
pub use timeout::read_grpc_timeout;
