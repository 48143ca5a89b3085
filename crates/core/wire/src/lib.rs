//! The wire protocol for nodes and clients: code generated from `proto`, validated conversions to `types`, and the
//! public error type.
//!
//! [`v1`] is the public API, and [`internal`] is the protocol between nodes. Messages are untrusted, so services
//! validate them with [`parse`], whose errors name the invalid field. Nodes return errors as [`PublicError`], and one
//! table maps each [`ErrorKind`] to its gRPC code, HTTP status, exit code and advice.
//!
//! **Invariants**
//! 1. `Debug` output shows the length of a plaintext value or token, never its content.
//! 2. The table lists each error kind once. Every kind survives a round trip through a gRPC status.
//! 3. No error message from this crate echoes a field that holds a value or token.
//!
//! Records, change sets and statements are opaque bytes here. The `state` crate defines their formats.

#[cfg(test)]
mod carriers;
mod codec;
pub mod defaults;
mod edits;
mod error;
pub mod frames;
mod generated;
mod holders;
mod kind;
mod limits;
pub mod local;
pub mod parse;
mod places;
mod reader;
pub mod reason;
mod redact;
mod reply;
#[doc(hidden)]
pub mod requirement;
#[doc(hidden)]
pub mod rpc;
mod timeout;

pub use error::{
    ACCEPTED_WARNINGS_METADATA, ERROR_METADATA, EXPECT_EFFECTS_METADATA, MEMBERS_METADATA, PROPOSE_METADATA,
    PublicError, REQUEST_ID_METADATA, TOKEN_EXPIRY_METADATA, TRUST_METADATA, WARNING_METADATA, add_error_details,
};
pub use generated::{Change, DESCRIPTORS, describe_public_api, internal, v1};
pub use holders::DENIALS_KEPT;
pub use kind::ErrorKind;
pub use limits::{
    FEED_MESSAGE_BYTES_MAX, GET_MANY_MAX, LOOKUP_REPLY_BYTES_MAX, PAGE_MAX, PAGE_USUAL, REQUEST_BYTES_MAX,
};
pub use reader::{INSTANCE_METADATA, READER_METADATA, ReaderKind};
pub use timeout::read_grpc_timeout;
